// Chooses the node that a client talks to, replaces it when it fails, and retries calls.

package skein

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"skein/internal/pb"
)

const (
	probeInterval = 500 * time.Millisecond
	// The timeout doubles after a move for silence, so that a slow link or machine does not move for ever.
	probeTimeoutMin, probeTimeoutMax = 2 * time.Second, 16 * time.Second
	// How often the topology is read, and the probes' timeout halved. Replacing all nodes takes longer.
	refreshInterval = 20 * time.Second
	// The old connection outlives a move by this long, so that consumers resume before their messages are returned.
	handoverTime = 3 * time.Second
)

type cluster struct {
	config   Config
	open     context.Context // Ends with ErrClosed.
	close    context.CancelCauseFunc
	node     atomic.Pointer[node]
	topology atomic.Pointer[pb.Topology]
	suspect  wakeup // Asks for a probe at once.
}

func (c *cluster) connect(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, c.config.Timeout)
	defer cancel()
	for attempt := 0; ; attempt++ {
		var failures []error
		for _, address := range c.config.Servers {
			n, err := c.try(ctx, address, probeTimeoutMin)
			if err == nil {
				c.node.Store(n)
				c.open, c.close = context.WithCancelCause(context.Background())
				go c.watch()
				return nil
			}
			if e := details(err); e.code == codes.Unauthenticated && !e.transient {
				return err // Failed logins are throttled.
			} else if e.Reason == "" && strings.Contains(e.Text, "tls: ") { // gRPC keeps only the text.
				e.Reason, e.transient = "TLS_FAILED", false
			}
			failures = append(failures, fmt.Errorf("%s: %w", address, err))
		}
		mayRecover := slices.ContainsFunc(failures, func(err error) bool { return details(err).transient })
		if !mayRecover || !sleep(ctx, backoff(attempt)) {
			return errors.Join(append(failures, ctx.Err())...)
		}
	}
}

// call repeats a request through transient failures. A nil response discards the answer.
func (c *cluster) call(ctx context.Context, method string, request, response proto.Message) error {
	return c.callWithin(ctx, c.config.Timeout, method, request, response)
}

func (c *cluster) callWithin(
	ctx context.Context, timeout time.Duration, method string, request, response proto.Message,
) error {
	if err := cmp.Or(context.Cause(c.open), ctx.Err()); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for attempt, mayHaveEffect := 0, false; ; attempt++ {
		err := c.node.Load().invoke(ctx, method, request, cmp.Or[proto.Message](response, &emptypb.Empty{}))
		e := details(err)
		if err == nil || method == commitMethod && e.code == codes.Aborted {
			return err // Either answer also decides the earlier attempts.
		}
		mayHaveEffect = mayHaveEffect || e.transient && hasReason(e, "", "OUTCOME_UNKNOWN")
		if c.open.Err() != nil {
			err = ErrClosed
		} else if e.transient || e.Reason == "WRONG_CLUSTER" {
			c.suspect.notify()
			if sleep(ctx, backoff(attempt)) {
				continue
			}
			err = fmt.Errorf("%w: %w", err, ctx.Err())
		}
		if mayHaveEffect {
			return unknown(err)
		}
		return err
	}
}

func (c *cluster) watch() {
	defer func() { c.node.Load().conn.Close() }()
	timeout, refreshed := probeTimeoutMin, time.Now()
	for sleep(c.open, probeInterval/10) {
		select {
		case <-c.suspect:
		case <-time.After(probeInterval):
		}
		current := c.node.Load()
		err := current.probe(c.open, timeout)
		isSilent := details(err).code == codes.DeadlineExceeded
		if isSilent {
			err = current.probe(c.open, probeInterval) // It may be this process that has paused.
		}
		if err == nil && time.Since(refreshed) > refreshInterval {
			timeout, refreshed = max(timeout/2, probeTimeoutMin), time.Now()
			if failure := c.refresh(c.open, current, timeout); hasReason(failure, "WRONG_CLUSTER") {
				err = failure
			}
		}
		if err != nil && c.open.Err() == nil && c.move(current, timeout) {
			c.config.Logger.Info("skein: reconnected", "from", current.address, "to", c.node.Load().address, "why", err)
			if isSilent {
				timeout, refreshed = min(2*timeout, probeTimeoutMax), time.Now()
			}
		}
	}
}

// move leaves a node only for a healthy one. The same address comes last: it may be a load balancer's.
func (c *cluster) move(old *node, timeout time.Duration) bool {
	others := slices.Clone(c.config.Servers)
	for _, each := range c.topology.Load().GetNodes() {
		if !c.config.OnlyGivenServers && each.GrpcAddress != "" && !slices.Contains(others, each.GrpcAddress) {
			others = append(others, each.GrpcAddress)
		}
	}
	others = slices.DeleteFunc(others, func(address string) bool { return address == old.address })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	for _, address := range append(others, old.address) {
		if n, err := c.try(c.open, address, timeout); err == nil {
			c.node.Store(n)
			old.retire()
			time.AfterFunc(handoverTime, func() { old.conn.Close() })
			return true
		}
	}
	return false
}

// try connects to a node if it is healthy and belongs to the cluster.
func (c *cluster) try(ctx context.Context, address string, timeout time.Duration) (*node, error) {
	n, err := dial(&c.config, address, c.topology.Load().GetClusterId())
	if err != nil {
		return nil, err
	}
	if err = n.probe(ctx, timeout); err == nil {
		err = c.refresh(ctx, n, c.config.Timeout)
	}
	// In a move, a refused login is left for the application's calls to report.
	if err != nil && (n.clusterID == "" || details(err).code != codes.Unauthenticated) {
		n.conn.Close()
		return nil, err
	}
	n.clusterID = c.topology.Load().GetClusterId()
	return n, nil
}

func (c *cluster) refresh(ctx context.Context, n *node, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var response pb.GetClusterResponse
	err := n.invoke(ctx, "Cluster/GetCluster", &emptypb.Empty{}, &response)
	if err == nil {
		c.topology.Store(response.Topology)
	}
	return err
}
