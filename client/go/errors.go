// Says why an operation failed, and whether it may have taken effect.

package skein

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Errors to test for with [errors.Is].
var (
	// ErrOutcomeUnknown accompanies the error of an operation that may have taken effect all the same.
	ErrOutcomeUnknown = errors.New("the outcome is unknown")

	ErrQueueNotFound error = &Error{Reason: "QUEUE_NOT_FOUND", Text: "the queue does not exist"}
	ErrQueueFull     error = &Error{Reason: "QUEUE_FULL", Text: "the queue is full"}
	ErrLeaseLost     error = &Error{Reason: "LEASE_LOST", Text: "the consumer no longer holds the message"}
	ErrClosed        error = &Error{Reason: "CLOSED", Text: "the client, producer or consumer is closed"}
)

// Error is a failed operation. [errors.Is] matches two of them by their reason.
type Error struct {
	Reason string // For programs, such as "ACCESS_DENIED". Empty if no node gave one.
	Text   string // For people.

	code      codes.Code
	transient bool
}

func (e *Error) Error() string {
	return fmt.Sprintf("skein: %s (%s)", e.Text, cmp.Or(e.Reason, e.code.String()))
}

// Is reports whether target has the same reason.
func (e *Error) Is(target error) bool {
	other, ok := target.(*Error)
	return ok && e.Reason != "" && e.Reason == other.Reason
}

func fromStatus(err error, trailer metadata.MD) *Error {
	failure := status.Convert(err)
	e := &Error{Reason: strings.Join(trailer.Get("skein-reason"), ""), Text: failure.Message(), code: failure.Code()}
	switch {
	case e.Reason != "":
		e.transient = hasReason(e, "OVER_BUDGET", "DISK_FULL", "NO_LEADER", "OUTCOME_UNKNOWN", "SHUTTING_DOWN",
			"NOT_LEADER", "CONSUMER_STALLED", "BUSY", "LOGIN_THROTTLED")
	case strings.Contains(e.Text, "error while marshaling"): // gRPC has no code of its own for this.
		e.Reason = "INVALID_NAME"
	default:
		e.transient = slices.Contains([]codes.Code{codes.Unavailable, codes.ResourceExhausted, codes.Aborted,
			codes.DeadlineExceeded, codes.Canceled, codes.Unknown, codes.Internal}, e.code)
	}
	return e
}

func unavailable(text string) error {
	return &Error{Text: text, code: codes.Unavailable, transient: true}
}

func invalid(format string, arguments ...any) error {
	return &Error{Reason: "INVALID_SETTING", Text: fmt.Sprintf(format, arguments...)}
}

func unknown(err error) error {
	if errors.Is(err, ErrOutcomeUnknown) {
		return err
	}
	return fmt.Errorf("%w; %w", err, ErrOutcomeUnknown)
}

// details returns the [Error] within err, or an empty one.
func details(err error) *Error {
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	return &Error{}
}

func hasReason(err error, reasons ...string) bool {
	return slices.Contains(reasons, details(err).Reason)
}

func isFull(err error) bool { return hasReason(err, "QUEUE_FULL", "QUOTA_EXCEEDED", "TOO_MANY") }
