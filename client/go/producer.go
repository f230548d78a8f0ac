// Buffers messages, and publishes them in batches.

package skein

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"skein/internal/pb"
)

// A producer's batch and a transaction are resent for at least this long. Nodes remember outcomes for 5 minutes.
const resendTime = time.Minute

// Producer publishes to one queue or topic, in order, and stores each message once. While one batch awaits its confirm,
// the next one gathers. It is safe for concurrent use.
type Producer struct {
	sender sender

	mu                 monitor
	next               []outgoing
	nextBytes          int
	accepted, finished uint64 // Counts of messages. A goroutine publishes while they differ.
	failure            error  // The first since the last Flush.
	closed             bool
}

type outgoing struct {
	message *pb.Message
	outcome *Pending
}

// NewProducer returns a producer for a queue or topic. If there is none of that name, its messages fail.
func (c *Client) NewProducer(destination string) *Producer {
	timeout := max(c.cluster.config.Timeout, resendTime)
	return &Producer{sender: sender{client: c, destination: destination, timeout: timeout}}
}

// Send buffers a copy of the message, and blocks only while the buffer is full. After an error, nothing is buffered.
// Later failures are reported by the [Pending], which may be ignored, and by Flush or Close.
func (p *Producer) Send(ctx context.Context, message Message) (*Pending, error) {
	wire, err := message.encode()
	if err != nil {
		return nil, err
	}
	size := sizeInBatch(wire)
	p.mu.Lock()
	defer p.mu.Unlock()
	fits := func() bool {
		return p.closed || len(p.next) == 0 || len(p.next) < batchMessagesMax && p.nextBytes+size <= batchBytesMax
	}
	if err := p.mu.await(ctx, fits); err != nil {
		return nil, err
	}
	if p.closed || p.sender.client.cluster.open.Err() != nil {
		return nil, ErrClosed
	}
	if p.accepted == p.finished {
		go p.drain()
	}
	outcome := newPending()
	p.next, p.nextBytes, p.accepted = append(p.next, outgoing{wire, outcome}), p.nextBytes+size, p.accepted+1
	return outcome, nil
}

// Flush waits for the messages sent so far, and returns the first failure since the last Flush.
func (p *Producer) Flush(ctx context.Context) (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	accepted := p.accepted
	if err := p.mu.await(ctx, func() bool { return p.finished >= accepted }); err != nil && p.finished < accepted {
		return unknown(err)
	}
	err, p.failure = p.failure, nil
	return err
}

// Close refuses further messages, and flushes.
func (p *Producer) Close(ctx context.Context) error {
	p.mu.Lock()
	p.closed = true
	p.mu.broadcast()
	p.mu.Unlock()
	return p.Flush(ctx)
}

func (p *Producer) drain() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(p.next) > 0 {
		batch := p.next
		p.next, p.nextBytes = nil, 0
		p.mu.broadcast()
		p.mu.Unlock()
		p.store(batch)
		p.mu.Lock()
		p.finished += uint64(len(batch))
		for _, each := range batch {
			p.failure = cmp.Or(p.failure, each.outcome.err)
		}
	}
	p.mu.broadcast()
}

// store halves a refused batch, so that an invalid message fails alone, and a full queue takes what fits. Any failure
// but an invalid message also fails the rest of the batch, which would otherwise overtake.
func (p *Producer) store(batch []outgoing) {
	var err error
	for parts := [][]outgoing{batch}; len(parts) > 0; parts = parts[1:] {
		part := parts[0]
		if err == nil || isInvalid(err) {
			wire := &pb.MessageBatch{}
			for _, each := range part {
				wire.Messages = append(wire.Messages, each.message)
			}
			err = p.sender.send(p.sender.client.cluster.open, wire)
			half := len(part) / 2
			if half > 0 && (isInvalid(err) || isFull(err) && !errors.Is(err, ErrOutcomeUnknown)) {
				parts, err = slices.Insert(parts, 1, part[:half], part[half:]), nil
				continue
			}
		}
		for _, each := range part {
			each.outcome.finish(err)
		}
	}
}

func isInvalid(err error) bool {
	return hasReason(err, "MESSAGE_TOO_LARGE", "BATCH_TOO_LARGE", "INVALID_PROPERTY", "MALFORMED_MESSAGE") &&
		!errors.Is(err, ErrOutcomeUnknown)
}
