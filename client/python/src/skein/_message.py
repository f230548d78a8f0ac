"""Messages, and their conversion to and from the schema's."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from . import _tracing
from .broker.v1 import message_pb2

# A number is a number of seconds.
Duration = float | timedelta

# The longest delay and time to live that nodes take.
_DELAY_MS_MAX = 366 * 24 * 60 * 60 * 1_000
_PRIORITY_MAX = 255
_EPOCH = datetime.fromtimestamp(0, UTC)


@dataclass(init=False, slots=True)
class Message:
    """A message. Text is stored as UTF-8; `ttl` and `delay` are seconds or a `timedelta`."""

    body: bytes
    key: bytes
    headers: dict[str, bytes]
    message_id: str
    correlation_id: str
    reply_to: str
    content_type: str
    priority: int
    ttl: Duration | None
    delay: Duration | None
    deliver_at: datetime | None
    tombstone: bool

    def __init__(
        self,
        body: str | bytes = b"",
        *,
        key: str | bytes = b"",
        headers: Mapping[str, str | bytes] | None = None,
        message_id: str = "",
        correlation_id: str = "",
        reply_to: str = "",
        content_type: str = "",
        priority: int = 0,
        ttl: Duration | None = None,
        delay: Duration | None = None,
        deliver_at: datetime | None = None,
        tombstone: bool = False,
        traceparent: str | None = None,
    ) -> None:
        self.body = as_bytes(body, "a body")
        self.key = as_bytes(key, "a key")
        self.headers = _as_headers(headers) if headers else {}
        self.message_id = message_id
        self.correlation_id = correlation_id
        self.reply_to = reply_to
        self.content_type = content_type
        self.priority = priority
        self.ttl = ttl
        self.delay = delay
        self.deliver_at = deliver_at
        self.tombstone = tombstone
        if traceparent:
            self.headers["traceparent"] = traceparent.encode()

    @property
    def text(self) -> str:
        """The body, decoded as UTF-8."""
        return self.body.decode()

    @property
    def traceparent(self) -> str | None:
        """The publisher's W3C trace context, which is the header of that name."""
        value = self.headers.get("traceparent")
        return None if value is None else value.decode(errors="replace")


@dataclass(frozen=True, slots=True)
class Stored:
    """Where a message is stored. The offset means nothing for a topic; `partition` is `None` without partitions."""

    offset: int
    partition: int | None


# A body alone stands for a message.
Sendable = Message | str | bytes


def as_bytes(value: object, what: str) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"{what} must be str or bytes, not {type(value).__name__}")


def _as_headers(headers: Mapping[str, str | bytes]) -> dict[str, bytes]:
    if not hasattr(headers, "items"):
        raise TypeError(f"headers must be a dict of names and values, not {type(headers).__name__}")
    return {name: as_bytes(value, "a header") for name, value in headers.items()}


def check_many(messages: Iterable[Sendable]) -> None:
    """Text and dicts are iterable too, and would become a message for each character or key."""
    if isinstance(messages, Message | str | bytes | bytearray | memoryview | Mapping):
        raise TypeError(f"send_many takes an iterable of messages, not one {type(messages).__name__}; use send for one")


def as_message(message: Sendable) -> Message:
    return message if isinstance(message, Message) else Message(message)


def seconds(duration: Duration, what: str) -> float:
    value = duration.total_seconds() if isinstance(duration, timedelta) else duration
    try:
        is_in_range = 0 <= value < math.inf
    except TypeError:
        raise TypeError(f"{what} must be a number of seconds or a timedelta, not {type(duration).__name__}") from None
    if not is_in_range:
        raise ValueError(f"{what} must be a finite time that is not negative, not {duration!r}")
    return value


def whole_ms(duration: Duration, what: str, ms_max: int) -> int:
    """Never rounds down to 0, which on the wire means that there is no such time."""
    value = seconds(duration, what)
    ms = max(round(value * 1_000), int(value > 0))
    if ms > ms_max:
        raise ValueError(f"{what} may be at most {ms_max // 1_000} s, not {duration!r}")
    return ms


def epoch_ms(time: datetime, what: str) -> int:
    if not isinstance(time, datetime):
        examples = "datetime.now(UTC) + timedelta(hours=1) or datetime.fromtimestamp(seconds, UTC)"
        raise TypeError(f"{what} must be a datetime, not {type(time).__name__}; for example, {examples}")
    if time.utcoffset() is None:
        raise ValueError(f"{what} needs a time zone, as in datetime.now(UTC)")
    return max((time - _EPOCH) // timedelta(milliseconds=1), 0)


def wall_time(ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=ms)


def to_wire(sendable: Sendable, handled: message_pb2.Message | None = None) -> message_pb2.Message:
    """Encodes a message for publishing, with a trace context. `handled` is the message that it results from."""
    wire = encode(sendable)
    _tracing.inject(wire, handled)
    return wire


def encode(sendable: Sendable) -> message_pb2.Message:
    if not isinstance(sendable, Message):
        return message_pb2.Message(body=as_bytes(sendable, "a body"))
    message = sendable
    if not 0 <= message.priority <= _PRIORITY_MAX:
        raise ValueError(f"priority must be from 0 to {_PRIORITY_MAX}, not {message.priority}")
    return message_pb2.Message(
        body=message.body,
        key=message.key,
        headers=message.headers,
        message_id=message.message_id,
        correlation_id=message.correlation_id,
        reply_to=message.reply_to,
        content_type=message.content_type,
        priority=message.priority,
        ttl_ms=None if message.ttl is None else max(whole_ms(message.ttl, "ttl", _DELAY_MS_MAX), 1),
        delay_ms=None if message.delay is None else whole_ms(message.delay, "delay", _DELAY_MS_MAX),
        deliver_at_ms=None if message.deliver_at is None else epoch_ms(message.deliver_at, "deliver_at"),
        tombstone=message.tombstone,
    )


def from_wire(wire: message_pb2.Message) -> Message:
    return Message(
        wire.body,
        key=wire.key,
        headers=wire.headers,
        message_id=wire.message_id,
        correlation_id=wire.correlation_id,
        reply_to=wire.reply_to,
        content_type=wire.content_type,
        priority=wire.priority,
        ttl=wire.ttl_ms / 1_000 or None,
        delay=wire.delay_ms / 1_000 or None,
        deliver_at=wall_time(wire.deliver_at_ms) if wire.deliver_at_ms else None,
        tombstone=wire.tombstone,
    )
