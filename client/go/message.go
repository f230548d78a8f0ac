// Defines messages, and converts them to and from the schema's.

package skein

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"skein/internal/pb"
)

// The nodes' limits for a batch. They can be configured to take a larger message, which is then alone in its batch.
const batchBytesMax, batchMessagesMax, messageBytesMax = 4 << 20, 16_384, 17 << 20

// Message is what a publisher writes. All fields are optional. The key and the headers' values may be any bytes.
type Message struct {
	Body          []byte
	Key           string // Chooses the partition, and which messages stay in order.
	Headers       map[string]string
	ID            string // A queue with a dedup window stores each ID once.
	ContentType   string
	CorrelationID string
	ReplyTo       string
	Priority      uint8         // From 0 to 9, unless the queue allows more. Higher ones are delivered first.
	TTL           time.Duration // How long the message may wait for a consumer.
	Delay         time.Duration // Postpones the delivery.
	DeliverAt     time.Time     // The earliest time of delivery.
	Tombstone     bool          // Deletes the key from a queue with compaction.
}

// Delivery is a message that a consumer has received. A unit test can make one with a struct literal.
type Delivery struct {
	Message
	Attempt     int // From 1. Even the first can be a repeat.
	Offset      uint64
	Partition   int // 0 in a queue without partitions.
	PublishedAt time.Time

	lease *lease
}

// encode checks and copies a message, so that the caller may reuse its buffers.
func (m Message) encode() (*pb.Message, error) {
	texts := slices.AppendSeq([]string{m.ID, m.ContentType, m.CorrelationID, m.ReplyTo}, maps.Keys(m.Headers))
	for _, text := range texts {
		if !utf8.ValidString(text) {
			return nil, &Error{Reason: "INVALID_PROPERTY", Text: fmt.Sprintf("%.100q is not valid UTF-8", text)}
		}
	}
	if m.TTL < 0 || m.Delay < 0 {
		return nil, &Error{Reason: "INVALID_PROPERTY", Text: "a message's TTL and Delay must not be negative"}
	}
	wire := &pb.Message{
		Body: bytes.Clone(m.Body), Key: []byte(m.Key), Headers: map[string][]byte{}, MessageId: m.ID,
		ContentType: m.ContentType, CorrelationId: m.CorrelationID, ReplyTo: m.ReplyTo, Priority: uint32(m.Priority),
		TtlMs: millis(m.TTL), DelayMs: millis(m.Delay), DeliverAtMs: uint64(max(m.DeliverAt.UnixMilli(), 0)),
		Tombstone: m.Tombstone,
	}
	for name, value := range m.Headers {
		wire.Headers[name] = []byte(value)
	}
	if size := proto.Size(wire); size > messageBytesMax {
		return nil, &Error{Reason: "MESSAGE_TOO_LARGE", Text: fmt.Sprintf("no node takes a message of %d bytes", size)}
	}
	return wire, nil
}

// encodeBatches divides messages into batches within the nodes' limits.
func encodeBatches(messages []Message) (batches []*pb.MessageBatch, _ error) {
	var batch *pb.MessageBatch
	free := 0
	for _, message := range messages {
		wire, err := message.encode()
		if err != nil {
			return nil, err
		}
		size := sizeInBatch(wire)
		if size > free || len(batch.Messages) == batchMessagesMax {
			batch, free = &pb.MessageBatch{}, batchBytesMax
			batches = append(batches, batch)
		}
		batch.Messages, free = append(batch.Messages, wire), free-size
	}
	return batches, nil
}

func decode(wire *pb.Message) Message {
	m := Message{
		Body: wire.Body, Key: string(wire.Key), Headers: map[string]string{}, ID: wire.MessageId,
		ContentType: wire.ContentType, CorrelationID: wire.CorrelationId, ReplyTo: wire.ReplyTo,
		Priority: uint8(wire.Priority), Tombstone: wire.Tombstone,
		TTL: time.Duration(wire.TtlMs) * time.Millisecond, Delay: time.Duration(wire.DelayMs) * time.Millisecond,
	}
	if wire.DeliverAtMs != 0 {
		m.DeliverAt = time.UnixMilli(int64(wire.DeliverAtMs))
	}
	for name, value := range wire.Headers {
		m.Headers[name] = string(value)
	}
	return m
}

// sizeInBatch includes the field's tag and length.
func sizeInBatch(wire *pb.Message) int { return proto.Size(wire) + 5 }

// millis rounds up, because 0 often means "no limit".
func millis(d time.Duration) uint64 { return (uint64(d) + 999_999) / 1_000_000 }

// trace is a W3C trace context.
type trace struct{ parent, state string }

func traceOf(m Message) trace { return trace{m.Headers["traceparent"], m.Headers["tracestate"]} }

// passTo returns the message with this context, unless it has its own.
func (t trace) passTo(m Message) Message {
	if t.parent == "" || m.Headers["traceparent"] != "" {
		return m
	}
	headers := map[string]string{"traceparent": t.parent}
	if t.state != "" {
		headers["tracestate"] = t.state
	}
	maps.Copy(headers, m.Headers)
	m.Headers = headers
	return m
}
