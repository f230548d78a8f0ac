// Runs handlers for a queue's messages, and stops them gracefully.

package skein

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"
)

// The pause before another try at a destination that is full or unavailable.
const fullPause = time.Second

// Handler processes one message. If it returns nil, tx is committed with the message's ack. After an error or a panic,
// the message comes again after the queue's backoff; see also [Reject] and [RetryAfter]. The error's text goes into the
// dead letter.
type Handler func(ctx context.Context, delivery *Delivery, tx *Tx) error

// WorkerOptions are the settings of [Client.Process] and [Client.Serve].
type WorkerOptions struct {
	Concurrency int           // The most handlers at a time. The default is 64.
	Prefetch    int           // As in [ConsumerOptions]. The default is Concurrency.
	StopTimeout time.Duration // How long handlers may run after the context has ended. The default is 25 s.
}

// Process runs a handler for each message of a group. It may run more than once for a message, but only one run's
// transaction is committed. While a destination is full or unavailable, the commit waits and the message stays leased.
//
// When ctx ends, Process begins no more handlers, commits the running ones as they finish, and returns nil. The
// handlers' context has the values of ctx, but ends only at the stop timeout; they are then abandoned.
func (c *Client) Process(ctx context.Context, queue, group string, handler Handler, options WorkerOptions) error {
	if handler == nil {
		return invalid("the handler is nil")
	}
	if c.cluster.topology.Load().GetFeatureLevel() < transactionLevel {
		return &Error{Reason: "FEATURE_LEVEL_TOO_LOW", Text: "Process needs feature level 8; upgrade every node"}
	}
	return c.work(ctx, queue, group, options, func(ctx context.Context, delivery *Delivery) error {
		tx := &Tx{trace: traceOf(delivery.Message), inHandler: true}
		tx.Ack(delivery)
		if err := handler(ctx, delivery, tx); err != nil {
			return err
		}
		tx.inHandler = false
		// A nack would spend the attempts of a message that is not at fault. The ack makes repeating safe.
		for {
			err := c.Commit(ctx, tx)
			if !isFull(err) && !details(err).transient || ctx.Err() != nil {
				return err
			}
			c.log.WarnContext(ctx, "skein: a transaction waits", "queue", queue, "error", err)
			sleep(ctx, fullPause)
		}
	})
}

// task handles a delivery and acks it, or returns the cause for a nack.
type task func(context.Context, *Delivery) error

func (c *Client) work(ctx context.Context, queue, group string, options WorkerOptions, handle task) error {
	concurrency := cmp.Or(options.Concurrency, 64)
	if concurrency < 0 || concurrency > prefetchMax || options.StopTimeout < 0 {
		return invalid("Concurrency must be from 1 to %d, and StopTimeout must not be negative", prefetchMax)
	}
	consumer, err := c.Consume(ctx, queue, group, ConsumerOptions{Prefetch: cmp.Or(options.Prefetch, concurrency)})
	if err != nil {
		return unlessStopped(ctx, err)
	}
	handling, abandon := context.WithCancel(context.WithoutCancel(ctx))
	defer context.AfterFunc(c.cluster.open, abandon)()
	// The credit alone would not bound the handlers: each partition has some, and a lost lease frees it.
	slots := make(chan struct{}, concurrency)
	for err == nil {
		select {
		case <-ctx.Done():
			err = ctx.Err()
		case <-handling.Done():
			err = ErrClosed
		case slots <- struct{}{}:
			var delivery *Delivery
			if delivery, err = consumer.Receive(ctx); err != nil {
				<-slots
				break
			}
			go func() {
				defer func() { <-slots }()
				c.runTask(handling, handle, delivery)
			}()
		}
	}
	consumer.enter(cancelled)
	defer time.AfterFunc(cmp.Or(options.StopTimeout, 25*time.Second), abandon).Stop()
	idle := 0
	for idle < concurrency && handling.Err() == nil {
		select {
		case slots <- struct{}{}:
			idle++
		case <-handling.Done():
		}
	}
	if abandon(); len(slots) > idle {
		c.log.WarnContext(ctx, "skein: stopping without unfinished handlers; their messages come again", "queue", queue)
	}
	return errors.Join(unlessStopped(ctx, err), consumer.Close())
}

func (c *Client) runTask(ctx context.Context, handle task, delivery *Delivery) {
	l, err := delivery.lease, errors.New("the handler has exited its goroutine")
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("panic: %v", value)
			c.log.ErrorContext(ctx, "skein: a handler panicked", "error", err, "stack", string(debug.Stack()))
		}
		if err != nil && ctx.Err() == nil {
			c.log.WarnContext(ctx, "skein: an attempt failed",
				"queue", l.subscription.queue, "offset", l.offset, "attempt", l.attempt, "error", err)
			l.settle(err)
		}
	}()
	err = handle(ctx, delivery)
}

func unlessStopped(ctx context.Context, err error) error {
	if errors.Is(err, ctx.Err()) {
		return nil
	}
	return err
}
