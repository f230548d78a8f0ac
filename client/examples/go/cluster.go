package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	pb "example/gen/skein/broker/v1"
)

const (
	attemptTimeout = 5 * time.Second // A frozen node never answers.
	retryTimeout   = time.Minute
	retryPause     = 100 * time.Millisecond
	responseBytes  = 26 << 20 // Messages from AMQP can exceed gRPC's default of 4 MiB.
)

// A lost connection or a timeout has no reason.
var retryable = []string{
	"", "NO_LEADER", "NOT_LEADER", "OUTCOME_UNKNOWN", "SHUTTING_DOWN",
	"OVER_BUDGET", "DISK_FULL", "BUSY", "CONSUMER_STALLED",
}

// Refusal is an error that a retry would not mend.
type Refusal struct {
	Reason string
	Err    error
}

func (r *Refusal) Error() string { return r.Reason + ": " + r.Err.Error() }
func (r *Refusal) Unwrap() error { return r.Err }

// Cluster makes calls on whichever node answers. It is safe for concurrent use.
type Cluster struct {
	nodes     []pb.BrokerClient
	preferred atomic.Int32
}

// Connect takes the nodes as host:port. The connections last as long as the process.
func Connect(servers []string) (*Cluster, error) {
	cluster := &Cluster{}
	for _, server := range servers {
		conn, err := grpc.NewClient(server, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytes)))
		if err != nil {
			return nil, err
		}
		cluster.nodes = append(cluster.nodes, pb.NewBrokerClient(conn))
	}
	return cluster, nil
}

type method[In, Out any] func(pb.BrokerClient, context.Context, *In, ...grpc.CallOption) (*Out, error)

// call sends the same request to one node after another, until it succeeds, is refused or runs out of time.
func call[In, Out any](ctx context.Context, c *Cluster, rpc method[In, Out], request *In) (*Out, error) {
	ctx, cancel := context.WithTimeout(ctx, retryTimeout)
	defer cancel()
	for node := c.preferred.Load(); ; node = (node + 1) % int32(len(c.nodes)) {
		var trailer metadata.MD
		attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
		response, err := rpc(c.nodes[node], attempt, request, grpc.Trailer(&trailer))
		cancel()
		if err == nil {
			c.preferred.Store(node)
			return response, nil
		}
		if reason := strings.Join(trailer.Get("skein-reason"), ""); !slices.Contains(retryable, reason) {
			return nil, &Refusal{reason, err}
		}
		select {
		case <-ctx.Done():
			return nil, errors.Join(ctx.Err(), err)
		case <-time.After(retryPause):
		}
	}
}
