// Makes single calls on the connection to one node.

package skein

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

const (
	servicePrefix    = "/skein.broker.v1."
	responseBytesMax = 26 << 20 // The largest that nodes send: one large message from AMQP, and an ordinary batch.
)

// Operators find a connection or a consumer by this name.
var processName = fmt.Sprintf("%.50s:%d", url.PathEscape(filepath.Base(os.Args[0])), os.Getpid())

type node struct {
	config    *Config
	address   string
	clusterID string
	conn      *grpc.ClientConn
	inUse     context.Context // Ends when the client has moved on.
	retire    context.CancelFunc
}

func dial(config *Config, address, clusterID string) (*node, error) {
	security := insecure.NewCredentials()
	if config.TLS != nil {
		security = credentials.NewTLS(config.TLS)
	}
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(security),
		grpc.WithNoProxy(), grpc.WithUserAgent("skein-go ("+processName+")"),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytesMax)))
	if err != nil {
		return nil, err
	}
	n := &node{config: config, address: address, clusterID: clusterID, conn: conn}
	n.inUse, n.retire = context.WithCancel(context.Background())
	return n, nil
}

// probe checks the node's health, which needs no login.
func (n *node) probe(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(metadata.NewOutgoingContext(ctx, nil), timeout)
	defer cancel()
	var trailer metadata.MD
	response, err := health.NewHealthClient(n.conn).Check(ctx, &health.HealthCheckRequest{}, grpc.Trailer(&trailer))
	if err != nil {
		return fromStatus(err, trailer)
	}
	if response.Status != health.HealthCheckResponse_SERVING {
		return unavailable("the node does not serve clients at present")
	}
	return nil
}

func (n *node) invoke(ctx context.Context, method string, request, response proto.Message) error {
	ctx, err := n.authorize(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(n.inUse, cancel)()
	var trailer metadata.MD
	if err := n.conn.Invoke(ctx, servicePrefix+method, request, response, grpc.Trailer(&trailer)); err != nil {
		return n.explain(ctx, err, trailer)
	}
	return nil
}

// authorize replaces the context's metadata, which the application may have meant for other services.
func (n *node) authorize(ctx context.Context) (context.Context, error) {
	authorization, err := n.config.authorization(ctx)
	entries := metadata.Pairs("skein-failover", "node")
	for name, value := range map[string]string{"authorization": authorization, "skein-cluster-id": n.clusterID,
		"skein-namespace": url.PathEscape(n.config.Namespace)} {
		if value != "" {
			entries.Set(name, value)
		}
	}
	return metadata.NewOutgoingContext(ctx, entries), err
}

// explain converts the error of a call made with ctx. A refused token is worth a retry only if there is a newer one.
func (n *node) explain(ctx context.Context, err error, trailer metadata.MD) error {
	e := fromStatus(err, trailer)
	if e.Reason == "CREDENTIALS_INVALID" && n.config.TokenFunc != nil {
		sent, _ := metadata.FromOutgoingContext(ctx)
		current, _ := n.config.authorization(ctx)
		e.transient = current != sent.Get("authorization")[0]
	}
	return e
}
