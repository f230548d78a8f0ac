// Consumes a queue, with all its partitions, as a member of a group.

package skein

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
	"unicode/utf8"

	"skein/internal/pb"
)

const (
	prefetchMax   = 10_000  // So that one request, of at most 16,384 ranges, renews all leases.
	prefetchBytes = 8 << 20 // The nodes' default.
)

var errNotReceived = invalid("the delivery does not come from a consumer")

// ConsumerOptions are the settings of a [Consumer].
type ConsumerOptions struct {
	// Prefetch limits the unsettled messages, and is divided among the partitions. The default is 100.
	Prefetch int
}

// Consumer receives messages at least once, and renews their leases until they are settled or it is closed. It is safe
// for concurrent use.
type Consumer struct {
	cluster      *cluster
	queue, group string
	prefetch     int
	open         context.Context
	abort        context.CancelFunc
	running      sync.WaitGroup

	mu              monitor
	subscriptions   []*subscription
	prefetched      list.List
	phase           phase
	failure         error
	lostSettlements bool
}

type phase int

const (
	consuming phase = iota
	cancelled       // Gets no more deliveries, but keeps its leases.
	leaving
)

// Consume joins a group, which is created if it is missing. The context limits only this call.
func (c *Client) Consume(ctx context.Context, queue, group string, options ConsumerOptions) (*Consumer, error) {
	if options.Prefetch < 0 || options.Prefetch > prefetchMax {
		return nil, invalid("Prefetch must be from 1 to %d", prefetchMax)
	}
	if !utf8.ValidString(group) {
		return nil, invalid("the group %q is not valid UTF-8", group)
	}
	found, err := c.queue(ctx, queue)
	partitions := 0
	if err == nil && found.GetShardId() == 0 {
		partitions = int(found.GetSettings().GetPartitions())
		// A newer partition waits for the older ones, so the group must be in all before any delivers.
		err = c.cluster.call(ctx, "Queues/CreateGroup", &pb.CreateGroupRequest{Queue: queue, Group: group}, nil)
	}
	if err != nil {
		return nil, err
	}
	consumer := &Consumer{cluster: c.cluster, queue: queue, group: group, prefetch: cmp.Or(options.Prefetch, 100)}
	consumer.open, consumer.abort = context.WithCancel(c.cluster.open)
	if err := consumer.start(ctx, partitions); err != nil {
		consumer.Close()
		return nil, err
	}
	return consumer, nil
}

// Receive waits for the next message. Apart from the context's, its errors are final: close the consumer.
func (c *Consumer) Receive(ctx context.Context) (*Delivery, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	err := c.mu.await(ctx, func() bool { return c.failure != nil || c.prefetched.Len() > 0 })
	if err = cmp.Or(err, c.failure); err != nil {
		return nil, err
	}
	delivery := c.prefetched.Remove(c.prefetched.Front()).(*Delivery)
	delivery.lease.unseen = nil
	return delivery, nil
}

// Ack marks messages as handled, and waits until that is replicated. The acks are sent even if ctx has ended.
func (c *Consumer) Ack(ctx context.Context, deliveries ...*Delivery) (err error) {
	var outcomes []*Pending
	for _, delivery := range deliveries {
		outcomes = append(outcomes, delivery.lease.ackAwaited())
	}
	for _, outcome := range outcomes {
		err = cmp.Or(err, outcome.Wait(ctx))
	}
	return err
}

// Nack returns a message, and waits like Ack. The cause, which may be nil, is treated like the error of a [Handler].
func (c *Consumer) Nack(ctx context.Context, delivery *Delivery, cause error) error {
	return delivery.lease.settle(cmp.Or(cause, errors.New(""))).Wait(ctx)
}

// Close waits up to 4 s for unanswered acks and nacks, and returns all other messages to the queue. That costs an
// attempt only for those that Receive has returned.
func (c *Consumer) Close() error {
	c.enter(leaving)
	defer c.abort()
	defer time.AfterFunc(closeTimeout, c.abort).Stop()
	c.running.Wait()
	if c.lostSettlements {
		return unknown(errors.New("skein: the consumer ended before all its acks and nacks were answered"))
	}
	return nil
}

// start subscribes, and reports a refusal. A shard without a leader is no reason to fail.
func (c *Consumer) start(ctx context.Context, partitions int) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.addPartitions(partitions); partitions == 0 {
		c.subscribe(c.queue)
	}
	limited, cancel := context.WithTimeout(ctx, c.cluster.config.Timeout)
	defer cancel()
	c.mu.await(limited, func() bool { return c.failure != nil || c.subscriptions[0].answered })
	return cmp.Or(c.failure, ctx.Err())
}

func (c *Consumer) enter(next phase) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.phase, c.failure = max(c.phase, next), cmp.Or(c.failure, ErrClosed)
	c.mu.broadcast()
	for _, s := range c.subscriptions {
		s.wake.notify()
	}
}

// addPartitions and the methods below need the lock.
func (c *Consumer) addPartitions(count int) {
	for c.phase == consuming && len(c.subscriptions) < count {
		c.subscribe(fmt.Sprintf("%s/%d", c.queue, len(c.subscriptions)))
	}
}

func (c *Consumer) subscribe(queue string) {
	s := &subscription{
		consumer: c, queue: queue, partition: len(c.subscriptions), wake: make(wakeup, 1),
		renewal: time.NewTicker(time.Hour), // Until the node tells the lease.
		ledger:  ledger{prefetched: &c.prefetched, leases: map[uint64]*lease{}},
	}
	c.subscriptions = append(c.subscriptions, s)
	c.running.Go(func() { s.run(c.open) })
}

func (c *Consumer) credit() *pb.Credit {
	shares := len(c.subscriptions)
	return &pb.Credit{Messages: uint32((c.prefetch + shares - 1) / shares), Bytes: uint64(prefetchBytes / shares)}
}
