package main

import (
	"context"
	"errors"
	"math/rand/v2"

	pb "example/gen/skein/broker/v1"
)

// Ids beyond this many are dropped after their call.
const idleMax = 1000

type identity struct{ id, sequence uint64 }

// Producer publishes to one queue or topic. It is safe for concurrent use.
//
// A producer_id allows one Send at a time, since concurrent calls overtake each other. So each call borrows an id.
type Producer struct {
	cluster *Cluster
	queue   string
	idle    chan identity
}

// NewProducer returns a producer for all handlers to share.
func NewProducer(cluster *Cluster, queue string) *Producer {
	return &Producer{cluster, queue, make(chan identity, idleMax)}
}

// Send returns once the message is stored. After an error, it may or may not be stored.
func (p *Producer) Send(ctx context.Context, message *pb.Message) error {
	select {
	case next := <-p.idle:
		err := p.sendAs(ctx, next, message)
		// Queues forget idle ids, and a partitioned queue takes each id once. Both need a new id.
		var refusal *Refusal
		if !errors.As(err, &refusal) || (refusal.Reason != "PRODUCER_FORGOTTEN" && refusal.Reason != "PARTITIONED") {
			return err
		}
	default:
	}
	return p.sendAs(ctx, identity{rand.Uint64() | 1, 1}, message) // The id 0 would turn deduplication off.
}

func (p *Producer) sendAs(ctx context.Context, as identity, message *pb.Message) error {
	batch := &pb.MessageBatch{Messages: []*pb.Message{message}}
	request := &pb.SendRequest{Queue: p.queue, ProducerId: as.id, Sequence: as.sequence, Batch: batch}
	if _, err := call(ctx, p.cluster, pb.BrokerClient.Send, request); err != nil {
		return err // The id is dropped, because its next sequence is unknown.
	}
	select {
	case p.idle <- identity{as.id, as.sequence + 1}:
	default:
	}
	return nil
}
