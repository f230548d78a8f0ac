// Answers requests, by the same conventions as the other libraries.

package skein

import (
	"context"
	"errors"
)

// Marks a reply as an error. Its value is the error's kind, and the body is its text.
const errorHeader = "skein-error"

// ReplyError is an error that a [Responder] returns to the caller of [Client.Request].
type ReplyError struct {
	Kind string // A name of your choice for programs, such as "unknown-product".
	Text string // For people.
}

func (e *ReplyError) Error() string { return e.Text + " (" + e.Kind + ")" }

// Responder answers a request with a message or a [ReplyError]. Other errors are treated like those of a [Handler].
type Responder func(ctx context.Context, request *Delivery) (Message, error)

// Serve answers the requests in a queue, each at least once. When ctx ends, it stops like [Client.Process].
func (c *Client) Serve(ctx context.Context, queue string, respond Responder, options WorkerOptions) error {
	if respond == nil {
		return invalid("the responder is nil")
	}
	return c.work(ctx, queue, "server", options, func(ctx context.Context, request *Delivery) error {
		original, trace := *request, traceOf(request.Message) // The responder may change the request.
		reply, err := respond(ctx, request)
		if failure, ok := errors.AsType[*ReplyError](err); ok {
			reply, err = Message{Body: []byte(failure.Text), Headers: map[string]string{errorHeader: failure.Kind}}, nil
		}
		if err == nil && original.ReplyTo != "" {
			reply.CorrelationID = original.CorrelationID
			err = afterReply(c.Publish(ctx, original.ReplyTo, trace.passTo(reply)))
		}
		if err == nil && ctx.Err() == nil {
			original.lease.settle(nil)
		}
		return err
	})
}

// afterReply decides what becomes of a request, from the result of publishing its reply.
func afterReply(err error) error {
	switch {
	case err == nil, errors.Is(err, ErrQueueNotFound): // The requester is gone.
		return nil
	case isInvalid(err), hasReason(err, "ACCESS_DENIED", "INVALID_NAME", "RESERVED"):
		return Reject(err.Error()) // Another attempt would fail in the same way.
	}
	return RetryAfter(fullPause, err.Error())
}
