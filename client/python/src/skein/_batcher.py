"""Gathers messages into batches, numbers them, and decides what became of each. No I/O; time is an argument."""

import secrets
from collections import deque
from dataclasses import dataclass, field

from ._errors import Cause, OutcomeUnknown, Refused, SkeinError
from ._message import Stored
from ._outcome import Pending
from .broker.v1 import broker_pb2, message_pb2

# Larger batches cost latency and save nothing.
_BATCH_BYTES_MAX = 256 << 10
_BATCH_MESSAGES_MAX = 4_096
# A node remembers the outcomes of this many batches of a producer.
_IN_FLIGHT_MAX = 64
# With this many batches in flight, messages gather until a confirm arrives or they are worth a batch of their own.
_EAGER_IN_FLIGHT = 2
_WORTH_BYTES = 32 << 10
# They gather for at most this part of the confirm time, but for as long as a confirm takes on a LAN.
_LINGER_PART, _LINGER_MIN = 1 / 16, 0.004
# That keeps about 16 batches in flight. Many more mean a stall, and the other places are left to full batches.
_LINGER_IN_FLIGHT_MAX = 24
# The weight of a sample in the smoothed confirm time, as in TCP's round-trip time.
_SAMPLE_WEIGHT = 1 / 8

_ABOUT_THE_BATCH = ("MESSAGE_TOO_LARGE", "BATCH_TOO_LARGE", "BATCH_EMPTY", "MALFORMED_MESSAGE", "INVALID_PROPERTY")
_ABOUT_SEQUENCES = ("SEQUENCE_GAP", "SEQUENCE_TOO_OLD", "PRODUCER_FORGOTTEN")


def random_producer_id() -> int:
    """Never 0, which would turn deduplication off."""
    return 1 + secrets.randbelow(2**64 - 1)


@dataclass(slots=True)
class Entry:
    message: message_pb2.Message
    size: int
    created: float
    outcome: Pending[Stored]


@dataclass(slots=True)
class Batch:
    entries: list[Entry] = field(default_factory=list)
    size: int = 0
    # Whether it takes no more messages.
    is_sealed: bool = False
    # Whether an earlier stream carried it, which may have stored it.
    was_sent: bool = False
    # Whether it is a part of a refused batch. Parts go one at a time, since one of them will be refused too.
    is_part: bool = False
    sent_at: float = 0.0


class Batcher:
    """The unconfirmed messages for one queue, partition or topic, in order."""

    def __init__(self, partition: int | None) -> None:
        self.producer_id = random_producer_id()
        self.batches: deque[Batch] = deque()
        self.bytes_used = 0
        self.messages_used = 0
        self.is_topic = False
        self.unrouted_count = 0
        self.first_failure: SkeinError | None = None
        # When the timeout of all messages started again.
        self.progress_at = 0.0
        self._partition = partition
        self._first_sequence = 1
        self._confirm_time = 0.0
        # How many of the first batches were sent on the current stream.
        self._in_flight = 0
        self._batch_bytes_max, self._batch_messages_max = _BATCH_BYTES_MAX, _BATCH_MESSAGES_MAX

    def add(self, entry: Entry) -> None:
        last = self.batches[-1] if self.batches else None
        if last and (last.size + entry.size > self._batch_bytes_max or len(last.entries) >= self._batch_messages_max):
            last.is_sealed = True
        if last is None or last.is_sealed:
            self.batches.append(last := Batch())
        last.entries.append(entry)
        last.size += entry.size
        self.bytes_used += entry.size
        self.messages_used += 1

    def opened(self, opened: broker_pb2.PublishOpened) -> None:
        self.is_topic = opened.is_topic
        self._batch_bytes_max = min(_BATCH_BYTES_MAX, opened.batch_bytes_max or _BATCH_BYTES_MAX)
        self._batch_messages_max = min(_BATCH_MESSAGES_MAX, opened.batch_messages_max or _BATCH_MESSAGES_MAX)

    def sendable_in(self, now: float) -> float | None:
        """How long the next batch still gathers. `None` if there is none, or it waits for a confirm."""
        if self._in_flight >= min(len(self.batches), 1 if self.batches and self.batches[0].is_part else _IN_FLIGHT_MAX):
            return None
        batch = self.batches[self._in_flight]
        if batch.is_sealed or batch.size >= _WORTH_BYTES or self._in_flight < _EAGER_IN_FLIGHT:
            return 0
        if self._in_flight >= _LINGER_IN_FLIGHT_MAX:
            return None
        linger = max(self._confirm_time * _LINGER_PART, _LINGER_MIN)
        return max(self.batches[self._in_flight - 1].sent_at + linger - now, 0)

    def next_to_send(self, now: float) -> broker_pb2.PublishRequest | None:
        if self.sendable_in(now) != 0:
            return None
        batch, request = self.batches[self._in_flight], broker_pb2.PublishRequest()
        batch.is_sealed, batch.sent_at = True, now
        request.batch.sequence = self._first_sequence + self._in_flight
        request.batch.batch.messages.extend(entry.message for entry in batch.entries)
        self._in_flight += 1
        return request

    def confirm(self, confirm: broker_pb2.Confirm, now: float) -> bool:
        """Returns whether the confirm agrees with what was sent."""
        if confirm.sequence < self._first_sequence:
            return True
        is_next = confirm.sequence == self._first_sequence and self._in_flight > 0
        if not is_next or confirm.count != len(self.batches[0].entries):
            return False
        self.progress_at = now
        self._confirm_time += (now - self.batches[0].sent_at - self._confirm_time) * _SAMPLE_WEIGHT
        self.unrouted_count += confirm.unrouted_messages
        self._first_sequence += 1
        for index, entry in enumerate(self._take_first().entries):
            entry.outcome._set(Stored(0 if self.is_topic else confirm.first_offset + index, self._partition))
        return True

    def suspend(self) -> None:
        """Prepares for the next stream, on which all that is unconfirmed is sent again under the same sequences."""
        for index in range(self._in_flight):
            self.batches[index].was_sent = True
        self._in_flight = 0

    def refuse(self, cause: Cause) -> None:
        """Fails what a final refusal affects. The rest goes on as another producer, whose sequences have no gap."""
        first = self.batches[0] if self._in_flight else None
        is_for_batch = cause.reason in _ABOUT_THE_BATCH
        is_exact = is_for_batch or cause.reason in ("QUEUE_FULL", "NOT_ROUTED")
        # Other queues of a topic may have stored what one refused, and a revocation ends a stream at any point.
        may_be_stored = cause.is_denial or self.is_topic and not is_for_batch and cause.reason != "NOT_ROUTED"
        if first and is_exact and not may_be_stored and not first.was_sent and len(first.entries) > 1:
            self._split_first()
        elif is_for_batch or cause.reason == "NOT_ROUTED" and not (first and first.was_sent):
            if first:
                self._fail_first(Refused(cause))
        else:
            if may_be_stored:
                self.suspend()
            self._fail_sent_before(cause)
            while self.batches and cause.reason not in (*_ABOUT_SEQUENCES, "NOT_ROUTED"):
                self._fail_first(Refused(cause))
        self._become_another_producer()

    def waiting_since(self) -> float | None:
        """When the timeout of the oldest message began."""
        return max(self.batches[0].entries[0].created, self.progress_at) if self.batches else None

    def expire(self, begun_by: float, cause: Cause) -> None:
        """Fails the batches that have waited since `begun_by`, and all that were sent. The stream must have ended."""
        self.suspend()
        self._fail_sent_before(cause)
        while (since := self.waiting_since()) is not None and since <= begun_by:
            self._fail_first(Refused(cause))
        self._become_another_producer()

    def take_unstored(self) -> list[Entry]:
        """Takes out all messages, after a refusal of the first batch that shows that none of them is stored."""
        entries = [entry for batch in self.batches for entry in batch.entries]
        self.batches.clear()
        self.bytes_used = self.messages_used = 0
        self._become_another_producer()
        return entries

    def _split_first(self) -> None:
        """Bisects towards the culprit: the publisher did not ask for these messages to go together."""
        entries = self.batches.popleft().entries
        for part in entries[len(entries) // 2 :], entries[: len(entries) // 2]:
            self.batches.appendleft(Batch(part, sum(entry.size for entry in part), is_sealed=True, is_part=True))

    def _take_first(self) -> Batch:
        batch = self.batches.popleft()
        self._in_flight = max(self._in_flight - 1, 0)
        self.bytes_used -= batch.size
        self.messages_used -= len(batch.entries)
        return batch

    def _fail_first(self, error: SkeinError) -> None:
        self.first_failure = self.first_failure or error
        for entry in self._take_first().entries:
            entry.outcome._set(error=error)

    def _fail_sent_before(self, cause: Cause) -> None:
        while self.batches and self.batches[0].was_sent:
            self._fail_first(OutcomeUnknown(cause))

    def _become_another_producer(self) -> None:
        self.producer_id, self._first_sequence, self._in_flight = random_producer_id(), 1, 0
        for batch in self.batches:
            batch.was_sent = False
