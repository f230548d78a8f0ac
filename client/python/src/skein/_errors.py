"""Why a call failed, and whether it may have taken effect."""

from dataclasses import dataclass, replace

_RETRYABLE_REASONS = frozenset(
    "OVER_BUDGET DISK_FULL NO_LEADER OUTCOME_UNKNOWN SHUTTING_DOWN NOT_LEADER CONSUMER_STALLED BUSY "
    "LOGIN_THROTTLED".split()
)
_RETRYABLE_CODES = frozenset(
    "UNAVAILABLE RESOURCE_EXHAUSTED ABORTED DEADLINE_EXCEEDED CANCELLED UNKNOWN INTERNAL".split()
)
_REFUSING_CODES = frozenset(
    "INVALID_ARGUMENT NOT_FOUND ALREADY_EXISTS PERMISSION_DENIED FAILED_PRECONDITION UNAUTHENTICATED "
    "UNIMPLEMENTED".split()
)
_DENIALS = frozenset("CREDENTIALS_MISSING CREDENTIALS_INVALID ACCESS_DENIED NAMESPACE_NOT_FOUND".split())


@dataclass(frozen=True, slots=True)
class Cause:
    """A gRPC code, the node's reason ("" if it gave none), and a sentence for people."""

    code: str
    reason: str
    message: str
    never_sent: bool = False

    @property
    def is_retryable(self) -> bool:
        return self.reason in _RETRYABLE_REASONS if self.reason else self.code in _RETRYABLE_CODES

    @property
    def is_denial(self) -> bool:
        """Whether the cluster refuses the client itself. Failed logins are throttled, so they are not repeated."""
        return self.reason in _DENIALS

    @property
    def had_no_effect(self) -> bool:
        if self.never_sent:
            return True
        return self.reason not in ("OUTCOME_UNKNOWN", "STILL_OPEN") if self.reason else self.code in _REFUSING_CODES

    def or_rather(self, earlier: "Cause | None") -> "Cause":
        """Prefers a node's reason to the later news that another node could not be asked."""
        return earlier if earlier and earlier.reason and not self.reason and self.is_retryable else self

    def after(self, earlier: "Cause") -> "Cause":
        return self if earlier == self else replace(self, message=f"{earlier.message}; then: {self.message}")

    def __str__(self) -> str:
        return f"{self.message} ({self.reason or self.code})"


def unavailable(message: str) -> Cause:
    return Cause("UNAVAILABLE", "", message)


def closed(what: str) -> Cause:
    return Cause("FAILED_PRECONDITION", "CLOSED", f"the {what} is closed")


class SkeinError(Exception):
    """A failed operation. `Refused` and `OutcomeUnknown` tell whether it may have taken effect."""

    def __init__(self, cause: Cause | str) -> None:
        """A test can make one from a reason, as in `Refused("QUEUE_FULL")`. Its code is "UNKNOWN"."""
        super().__init__(cause)
        self.cause = Cause("UNKNOWN", cause, cause) if isinstance(cause, str) else cause

    @property
    def reason(self) -> str:
        """The reason for programs, such as "QUEUE_NOT_FOUND". Empty if no node gave one."""
        return self.cause.reason

    @property
    def code(self) -> str:
        """The name of the gRPC status code."""
        return self.cause.code

    @property
    def is_retryable(self) -> bool:
        """Whether the same call may succeed later."""
        return self.cause.is_retryable


class Refused(SkeinError):
    """The operation certainly had no effect."""


class LeaseLost(Refused):
    """The consumer no longer holds the message."""


class AlreadyProcessed(Refused):
    """A message that the transaction acks is acked already, given up or deleted."""


class OutcomeUnknown(SkeinError):
    """The operation may or may not have taken effect."""


class ErrorReply(SkeinError):
    """A handler raises this to answer with an error, and `request` raises it in the requester.

    `kind` is a name of your choice for programs, such as "unknown-product"; `text` is for people.
    """

    def __init__(self, kind: str, text: str) -> None:
        if not (isinstance(kind, str) and isinstance(text, str)):
            raise TypeError("the kind and the text of an error reply must be str")
        super().__init__(Cause("FAILED_PRECONDITION", "ERROR_REPLY", text))
        self.kind = kind
        self.text = text
        # copy and pickle pass these to the constructor.
        self.args = (kind, text)

    def __str__(self) -> str:
        return f"{self.text} ({self.kind})"


class RequestTimeout(OutcomeUnknown):
    """No reply came in time. The request may have been handled all the same."""
