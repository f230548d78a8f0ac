// Turns a handler's result into an ack or a nack.

package skein

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"skein/internal/pb"
)

// The nodes' limits for a nack.
const errorBytesMax, delayMax = 1024, 24 * time.Hour

// RejectError is the error that [Reject] returns.
type RejectError struct{ Text string }

// Reject returns an error that dead-letters the message at once, or drops it if there is no dead-letter queue.
func Reject(text string) error { return &RejectError{text} }

func (e *RejectError) Error() string { return e.Text }

// RetryError is the error that [RetryAfter] returns.
type RetryError struct {
	Delay time.Duration
	Text  string
}

// RetryAfter returns an error that asks for another attempt after a delay, which is capped at a day.
func RetryAfter(delay time.Duration, text string) error { return &RetryError{delay, text} }

func (e *RetryError) Error() string { return e.Text }

// ackAwaited acks the message for a caller that waits for the outcome.
func (l *lease) ackAwaited() *Pending {
	if l == nil {
		return newPending().finish(errNotReceived)
	}
	return l.subscription.settle(&settlement{lease: l, awaited: true})
}

// settle acks the message if result is nil, and otherwise nacks it. The node may defer the ack.
func (l *lease) settle(result error) *Pending {
	if l == nil {
		return newPending().finish(errNotReceived)
	}
	if result == nil {
		return l.subscription.settle(&settlement{lease: l})
	}
	text := strings.ToValidUTF8(fmt.Sprint(result), "\uFFFD") // Sprint survives an error that is a nil pointer.
	text = strings.ToValidUTF8(text[:min(len(text), errorBytesMax)], "")
	nack := &pb.StreamNack{Offsets: &pb.OffsetRange{First: l.offset, Count: 1}, Error: text}
	if reject, _ := errors.AsType[*RejectError](result); reject != nil {
		nack.Reject = true
	} else if retry, _ := errors.AsType[*RetryError](result); retry != nil {
		nack.DelayMs = new(uint32(millis(min(max(retry.Delay, 0), delayMax))))
	}
	return l.subscription.settle(&settlement{lease: l, nack: nack})
}
