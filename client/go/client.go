// Package skein is the client of Skein, a replicated message queue. Begin with [Connect] and [Client.Process].
//
// A client talks to one node at a time, which follows the queues' leaders for it. If that node fails, the client moves
// to another, and its producers and consumers carry on.
package skein

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"time"

	"skein/internal/pb"
)

// Closing waits this long for the cluster. With a worker's default stop timeout, it stays below Kubernetes' 30 s.
const closeTimeout = 4 * time.Second

// Client is a connection to a cluster. It is safe for concurrent use; a program needs only one.
type Client struct {
	cluster   *cluster
	committer committer
	replies   replies
	log       *slog.Logger
}

// Connect logs in at the first healthy one of the servers. The context limits only this call.
func Connect(ctx context.Context, config Config) (*Client, error) {
	if err := config.resolve(); err != nil {
		return nil, err
	}
	nodes := &cluster{config: config, suspect: make(wakeup, 1)}
	if err := nodes.connect(ctx); err != nil {
		return nil, err
	}
	idle := make(chan identity, idleIdentitiesMax)
	return &Client{cluster: nodes, committer: committer{nodes, idle}, log: config.Logger}, nil
}

// Close disconnects. Close producers and consumers first, and let workers return: what still runs fails with
// [ErrClosed].
func (c *Client) Close() error {
	c.replies.close(c.cluster)
	c.cluster.close(ErrClosed)
	c.cluster.node.Load().conn.Close() // Fails only if it is closed already.
	return nil
}

// QueueSettings are the common settings of a new queue. Zero means the cluster's default.
type QueueSettings struct {
	Partitions            uint32
	OrderByKey            bool          // Delivers the messages of a key one at a time.
	SingleActiveConsumer  bool          // Delivers to one consumer of each group at a time.
	Lease                 time.Duration // How long a silent consumer keeps its messages.
	RedeliveryDelay       time.Duration // The first delay after a nack. It doubles each time.
	MaxDeliveries         uint32        // The attempts after which a message is dead-lettered or parked.
	DeadLetterQueue       string        // The name of an existing queue.
	MaxMessages, MaxBytes uint64
	RetainAcked           bool // Stores messages, acked or not, up to MaxAge, MaxMessages or MaxBytes.
	MaxAge                time.Duration
	MessageTTL            time.Duration // How long a message may wait for a consumer.
	DedupWindow           time.Duration // How long the queue remembers each [Message.ID].
	Expires               time.Duration // Deletes the queue once it has been unused for this long.
}

// EnsureQueue creates a queue if it is missing. An existing queue stays as it is, whatever its settings.
func (c *Client) EnsureQueue(ctx context.Context, name string, s QueueSettings) error {
	if min(s.Lease, s.RedeliveryDelay, s.MaxAge, s.MessageTTL, s.DedupWindow, s.Expires) < 0 ||
		millis(max(s.Lease, s.RedeliveryDelay)) > math.MaxUint32 {
		return invalid("a duration in the settings of %q is negative or too long", name)
	}
	// Looking first serves users who may not create queues.
	if _, err := c.queue(ctx, name); !errors.Is(err, ErrQueueNotFound) {
		return err
	}
	settings := &pb.QueueSettings{
		Partitions: s.Partitions, OrderByKey: s.OrderByKey, SingleActiveConsumer: s.SingleActiveConsumer,
		LeaseMs: uint32(millis(s.Lease)), RedeliveryDelayMs: uint32(millis(s.RedeliveryDelay)),
		MaxDeliveries: s.MaxDeliveries, DeadLetterQueue: s.DeadLetterQueue,
		MaxMessages: s.MaxMessages, MaxBytes: s.MaxBytes, MaxAgeMs: millis(s.MaxAge),
		MessageTtlMs: millis(s.MessageTTL), DedupWindowMs: millis(s.DedupWindow), ExpiresMs: millis(s.Expires),
	}
	if s.RetainAcked {
		settings.Retention = pb.Retention_RETENTION_LIMITS
	}
	err := c.cluster.call(ctx, "Queues/CreateQueue", &pb.CreateQueueRequest{Name: name, Settings: settings}, nil)
	if hasReason(err, "QUEUE_EXISTS") {
		return nil
	}
	return err
}

func (c *Client) queue(ctx context.Context, name string) (*pb.Queue, error) {
	var response pb.GetQueueResponse
	err := c.cluster.call(ctx, "Queues/GetQueue", &pb.GetQueueRequest{Name: name}, &response)
	return response.Queue, err
}
