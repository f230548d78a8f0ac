// Collects acks and messages, and commits them together.

package skein

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"skein/internal/pb"
)

const (
	commitMethod        = "Transactions/Commit"
	transactionLevel    = 8        // The feature level that has transactions.
	transactionBytesMax = 16 << 20 // The nodes' limit.
	idleIdentitiesMax   = 1024     // More than the concurrent commits of an ordinary program.
)

// Tx holds acks and messages that take effect together. The zero value is an empty transaction, and nothing is sent
// before its commit. It is not safe for concurrent use.
type Tx struct {
	messages  map[string][]Message
	acks      []*lease
	trace     trace
	inHandler bool
}

// Publish adds copies of messages for a queue or topic. Those with the same destination keep their order.
func (tx *Tx) Publish(destination string, messages ...Message) {
	if tx.messages == nil {
		tx.messages = map[string][]Message{}
	}
	for _, m := range messages {
		m.Body, m.Headers = bytes.Clone(m.Body), maps.Clone(m.Headers)
		tx.messages[destination] = append(tx.messages[destination], tx.trace.passTo(m))
	}
}

// Ack adds acks. Only one transaction can ever ack a message for a group; others fail with [ErrLeaseLost].
func (tx *Tx) Ack(deliveries ...*Delivery) {
	for _, delivery := range deliveries {
		tx.acks = append(tx.acks, delivery.lease)
	}
}

// Published returns what has been added for a destination, for a handler's unit tests.
func (tx *Tx) Published(destination string) []Message { return slices.Clone(tx.messages[destination]) }

// Commit makes all of a transaction take effect, and empties it. While the outcome is unknown, it resends for a minute.
// After an error the transaction is unchanged, and the consumers still hold their messages.
func (c *Client) Commit(ctx context.Context, tx *Tx) error {
	request, err := tx.encode()
	if err != nil || len(request.Batches)+len(request.Acks) == 0 {
		return err
	}
	if err := c.committer.commit(ctx, max(c.cluster.config.Timeout, resendTime), request); err != nil {
		return err
	}
	for _, l := range tx.acks {
		l.subscription.settle(&settlement{lease: l, committed: true})
	}
	*tx = Tx{}
	return nil
}

func (tx *Tx) encode() (*pb.CommitRequest, error) {
	if tx.inHandler {
		return nil, invalid("Process commits this transaction when the handler returns")
	}
	if slices.Contains(tx.acks, nil) {
		return nil, errNotReceived
	}
	request, offsets := &pb.CommitRequest{}, map[origin][]uint64{}
	for _, l := range tx.acks {
		offsets[l.origin] = append(offsets[l.origin], l.offset)
	}
	for from, offsets := range offsets {
		request.Acks = append(request.Acks, &pb.TransactionAcks{
			Queue: from.subscription.queue, Group: from.subscription.consumer.group,
			Run: from.run, Ranges: toRanges(offsets),
		})
	}
	for destination, messages := range tx.messages {
		batches, err := encodeBatches(messages)
		if err != nil {
			return nil, err
		}
		for _, batch := range batches {
			request.Batches = append(request.Batches, &pb.TransactionBatch{Queue: destination, Batch: batch})
		}
	}
	if proto.Size(request) > transactionBytesMax {
		return nil, &Error{Reason: "BATCH_TOO_LARGE", Text: "a transaction may publish 16 MiB; split it"}
	}
	return request, nil
}

type committer struct {
	cluster *cluster
	idle    chan identity // Reused, because a shard remembers a limited number.
}

func (c committer) commit(ctx context.Context, timeout time.Duration, request *pb.CommitRequest) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var as identity
	select {
	case as = <-c.idle:
	default:
	}
	for attempt := 0; ; attempt++ {
		request.ProducerId, request.Sequence = as.next()
		err := c.cluster.callWithin(ctx, timeout, commitMethod, request, nil)
		if !details(err).transient {
			select {
			case c.idle <- as:
			default:
			}
			return err
		}
		if details(err).code != codes.Aborted || !sleep(ctx, backoff(attempt)) {
			return err // The id is dropped: it selects the deciding shard, which may be unavailable.
		}
	}
}
