// Stores one batch at a time in a queue or topic, once.

package skein

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"skein/internal/pb"
)

// Publish stores messages in a queue or topic, up to 4 MiB, and waits for the confirm. A queue takes all or none. For a
// steady flow of messages, a [Producer] is faster.
func (c *Client) Publish(ctx context.Context, destination string, messages ...Message) error {
	batches, err := encodeBatches(messages)
	if len(batches) == 0 {
		return err
	}
	if len(batches) > 1 {
		return &Error{Reason: "BATCH_TOO_LARGE", Text: "Publish takes 4 MiB and 16,384 messages; use a Producer"}
	}
	s := sender{client: c, destination: destination, timeout: c.cluster.config.Timeout}
	return s.send(ctx, batches[0])
}

// identity lets the cluster recognise a request that is sent again. It allows one call at a time.
type identity struct{ id, sequence uint64 }

func (i *identity) next() (id, sequence uint64) {
	for i.id == 0 {
		i.id = rand.Uint64()
	}
	i.sequence++
	return i.id, i.sequence
}

type sender struct {
	client      *Client
	destination string
	timeout     time.Duration
	identity    identity
	// Whether the destination has proved to be partitioned or a topic. Batches are then transactions: the node routes
	// each message, and no refusal leaves a batch partly stored.
	fansOut bool
}

func (s *sender) send(ctx context.Context, batch *pb.MessageBatch) error {
	if s.fansOut {
		request := &pb.CommitRequest{Batches: []*pb.TransactionBatch{{Queue: s.destination, Batch: batch}}}
		return s.client.committer.commit(ctx, s.timeout, request)
	}
	request, response := &pb.SendRequest{Queue: s.destination, Batch: batch}, &pb.SendResponse{}
	request.ProducerId, request.Sequence = s.identity.next()
	err := s.client.cluster.callWithin(ctx, s.timeout, "Broker/Send", request, response)
	if err == nil {
		s.fansOut = response.Confirm.GetRoutedCopies()+response.Confirm.GetUnroutedMessages() > 0
		return nil
	}
	s.identity = identity{}
	switch {
	case hasReason(err, "PARTITIONED"): // Unanswered attempts were refused in the same way.
		s.fansOut = true
		return s.send(ctx, batch)
	case errors.Is(err, ErrOutcomeUnknown), details(err).transient:
		return unknown(err)
	case hasReason(err, "PRODUCER_FORGOTTEN", "SEQUENCE_GAP") && request.Sequence > 1:
		return s.send(ctx, batch)
	case isFull(err):
		if _, lookup := s.client.queue(ctx, s.destination); lookup != nil {
			s.fansOut = errors.Is(lookup, ErrQueueNotFound)
			return unknown(err) // A topic's other queues may have stored the batch.
		}
	}
	return err
}
