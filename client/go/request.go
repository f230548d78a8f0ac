// Sends requests, and gets their replies through a private queue.

package skein

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"sync"
	"time"

	"skein/internal/pb"
)

// Request publishes a message, and returns the reply or a [ReplyError]. It waits until the context's deadline or,
// without one, for the client's timeout. The request expires then, unless it has a TTL of its own.
func (c *Client) Request(ctx context.Context, queue string, request Message) (Message, error) {
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(c.cluster.config.Timeout)
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	box, err := c.replies.open(ctx, c)
	if err != nil {
		return Message{}, err
	}
	request.ReplyTo, request.CorrelationID = box.consumer.queue, cmp.Or(request.CorrelationID, randomName())
	request.TTL = cmp.Or(request.TTL, max(time.Until(deadline), time.Millisecond))
	answer := make(chan Message, 1)
	if _, taken := box.waiting.LoadOrStore(request.CorrelationID, answer); taken {
		return Message{}, invalid("another request with the CorrelationID %q is waiting", request.CorrelationID)
	}
	defer box.waiting.CompareAndDelete(request.CorrelationID, answer)
	if err := c.Publish(ctx, queue, request); err != nil {
		return Message{}, err
	}
	select {
	case reply := <-answer:
		if kind, ok := reply.Headers[errorHeader]; ok {
			return Message{}, &ReplyError{kind, string(reply.Body)}
		}
		return reply, nil
	case <-box.reading.Done():
		return Message{}, unknown(context.Cause(box.reading))
	case <-ctx.Done():
		return Message{}, unknown(fmt.Errorf("skein: no reply came: %w", ctx.Err()))
	}
}

// replies makes a mailbox for the first request, and another if that fails, as when its queue expires in an outage.
type replies struct {
	mu      monitor
	current *mailbox
	opening bool
}

func (r *replies) open(ctx context.Context, client *Client) (*mailbox, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	err := r.mu.await(ctx, func() bool { return !r.opening })
	if err != nil || r.current != nil && r.current.reading.Err() == nil {
		return r.current, err
	}
	r.opening = true
	r.mu.Unlock()
	box, err := openMailbox(ctx, client)
	r.mu.Lock()
	r.current, r.opening = box, false
	r.mu.broadcast()
	return box, err
}

func (r *replies) close(nodes *cluster) {
	r.mu.Lock()
	box := r.current
	r.mu.Unlock()
	if box != nil {
		box.consumer.abort()
		// If this fails, the queue expires.
		deletion := &pb.DeleteQueueRequest{Name: box.consumer.queue}
		nodes.callWithin(nodes.open, closeTimeout, "Queues/DeleteQueue", deletion, nil)
	}
}

type mailbox struct {
	consumer *Consumer
	waiting  sync.Map        // A chan Message for the correlation id of each running Request.
	reading  context.Context // Ends with the consumer's error.
}

func openMailbox(ctx context.Context, client *Client) (*mailbox, error) {
	name := "reply." + randomName()
	if err := client.EnsureQueue(ctx, name, QueueSettings{Expires: time.Minute}); err != nil {
		return nil, err
	}
	consumer, err := client.Consume(ctx, name, "requester", ConsumerOptions{Prefetch: 1000})
	if err != nil {
		return nil, err
	}
	reading, fail := context.WithCancelCause(context.Background())
	box := &mailbox{consumer: consumer, reading: reading}
	go func() { fail(box.read()) }()
	return box, nil
}

func (b *mailbox) read() error {
	defer b.consumer.Close()
	for {
		reply, err := b.consumer.Receive(b.reading)
		if err != nil {
			return err
		}
		reply.lease.settle(nil)
		if answer, ok := b.waiting.LoadAndDelete(reply.CorrelationID); ok {
			answer.(chan Message) <- reply.Message
		}
	}
}

func randomName() string {
	var name [16]byte
	rand.Read(name[:])
	return fmt.Sprintf("%x", name)
}
