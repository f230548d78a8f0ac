"""Keeps track of what a consumer has received, holds and has settled in one queue or partition. No I/O."""

from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from ._errors import Cause, LeaseLost, OutcomeUnknown, Refused, SkeinError
from ._outcome import Pending
from .broker.v1 import broker_pb2, message_pb2

# With this many settlements unanswered, acks gather: each settlement costs the cluster a replicated command.
_IN_FLIGHT_MAX = 7
# Deferred settlements must leave places for others, or further acks, with their credit and keys, would wait.
_DEFERRED_MAX = 3
# The most ranges that a node takes in one settlement, and in a Resume.
_SETTLE_PARTS_MAX = 16_384
_RESUME_RANGES_MAX = 65_536
# The longest lease, and the longest delay of a nack.
SETTLE_MS_MAX = 24 * 60 * 60 * 1_000
# What a node keeps of a nack's error.
_ERROR_BYTES_MAX = 1_024
# The most errors in one settlement, which thus stays below 1 MiB.
_SETTLE_ERRORS_MAX = 256

Action = Literal["ack", "nack", "reject", "extend"]

NOT_HELD = Cause("ABORTED", "LEASE_LOST", "the message is not held any more: it was settled, given up or redelivered")


@dataclass(slots=True, eq=False)
class Received:
    offset: int
    attempt: int
    published_at_ms: int
    message: message_pb2.Message
    # Offsets of different epochs mean different messages: the group was moved in between.
    epoch: int
    is_settled: bool = False


@dataclass(slots=True)
class Settlement:
    action: Action
    received: Received
    # The delay of a nack, or the lease of an extension.
    ms: int | None
    outcome: Pending[None]
    # Why the attempt has failed.
    error: str = ""
    # Whether it was sent on a stream that was lost.
    was_sent: bool = False


class Inbox:
    """The credit bounds its size: only messages that are delivered and not settled are here."""

    def __init__(self) -> None:
        # Delivered, and not settled here since.
        self._held: dict[int, Received] = {}
        # Those of them that the application has not seen.
        self.waiting: OrderedDict[int, Received] = OrderedDict()
        self._unsent: deque[Settlement] = deque()
        self._unanswered: dict[int, list[Settlement]] = {}
        self._settle_id = 0
        # Whether the node may defer acks that nobody awaits, to share a write with the next message.
        self.may_defer = True
        # Whether a caller has begun to wait since the last settlement was sent.
        self.is_awaited = False
        self._is_last_deferrable = False
        self._epoch = 0
        self._last_extension: Pending[None] | None = None
        # The consumer's place in its group; None before the first stream.
        self._membership: broker_pb2.Resume | None = None

    def is_idle(self) -> bool:
        return not self._unsent and not self._unanswered

    def unconfirmed_count(self) -> int:
        """How many acks, nacks and rejects have no answer."""
        return sum(part.action != "extend" for parts in (self._unsent, *self._unanswered.values()) for part in parts)

    def holds_nothing(self) -> bool:
        return not self._held and self.is_idle()

    def receive(self, response: broker_pb2.ConsumeResponse) -> None:
        if response.HasField("subscribed"):
            self._resume(response.subscribed)
        if self._membership is not None and response.group_consumers:
            self._membership.group_consumers = response.group_consumers
        for result in response.settled:
            self._answer(result)
        for batch in response.deliveries:
            attempt, published_at_ms = batch.attempt, batch.published_at_ms
            for offset, message in enumerate(batch.batch.messages, batch.first_offset):
                self.waiting.pop(offset, None)
                received = Received(offset, attempt, published_at_ms, message, self._epoch)
                self._held[offset] = self.waiting[offset] = received
            if attempt > 1:
                self._drop_nacks(range(batch.first_offset, batch.first_offset + batch.count))

    def settle(self, settlement: Settlement) -> None:
        received = settlement.received
        if received.is_settled or received.epoch != self._epoch or received.offset not in self._held:
            return settlement.outcome._set(error=LeaseLost(NOT_HELD))
        if settlement.action != "extend":
            received.is_settled = True
            del self._held[received.offset]
            self.waiting.pop(received.offset, None)
        self._unsent.append(settlement)

    def run_of(self, messages: Iterable[Received]) -> broker_pb2.GroupRun:
        """The run of the group in which these were delivered."""
        if self._membership is None or any(received.epoch != self._epoch for received in messages):
            raise LeaseLost(Cause("ABORTED", "LEASE_LOST", "the message's consumer has ended, or its group was moved"))
        return self._membership.run

    def extend_leases(self, of_all: bool) -> None:
        """Extends the leases of the messages that the application has not seen, or of all."""
        if self._last_extension is None or self._last_extension.done():
            for received in (self._held if of_all else self.waiting).values():
                self._last_extension = Pending()
                self._unsent.append(Settlement("extend", received, 0, self._last_extension))

    def next_to_send(self) -> broker_pb2.StreamSettle | None:
        is_urgent = self.is_awaited or not self.may_defer
        # Any settlement that is not deferrable, even an empty one, ends the wait of those before it.
        must_hurry = is_urgent and self._is_last_deferrable and self._settle_id in self._unanswered
        if not (self._unsent or must_hurry) or len(self._unanswered) >= _IN_FLIGHT_MAX:
            return None
        parts: list[Settlement] = []
        error_count = 0
        while self._unsent and len(parts) < _SETTLE_PARTS_MAX and error_count < _SETTLE_ERRORS_MAX:
            parts.append(self._unsent.popleft())
            error_count += bool(parts[-1].error)
        self._settle_id += 1
        self._unanswered[self._settle_id] = parts
        alike: dict[tuple[Action, int | None, str], list[int]] = {}
        for part in parts:
            alike.setdefault((part.action, part.ms, part.error), []).append(part.received.offset)
        self._is_last_deferrable = (
            not is_urgent
            and len(self._unanswered) <= _DEFERRED_MAX
            and all(part.action in ("ack", "extend") and not part.was_sent for part in parts)
        )
        self.is_awaited = self.is_awaited and bool(self._unsent)
        request = broker_pb2.StreamSettle(settle_id=self._settle_id, deferrable=self._is_last_deferrable)
        for (action, ms, error), offsets in alike.items():
            for offset_range in ranges_of(offsets):
                if action == "ack":
                    request.acks.append(offset_range)
                elif action == "extend":
                    request.extends.add(offsets=offset_range, lease_ms=ms)
                else:
                    request.nacks.add(offsets=offset_range, delay_ms=ms, reject=action == "reject", error=error)
        return request

    def leave(self) -> broker_pb2.Leave:
        return broker_pb2.Leave(seen=ranges_of(self._held.keys() - self.waiting.keys()))

    def suspend(self) -> None:
        """Prepares for the stream that continues a lost one: what was not answered is sent again."""
        sent = [part for parts in self._unanswered.values() for part in parts]
        for part in sent:
            part.was_sent = True
        self._unsent.extendleft(reversed(sent))
        self._unanswered.clear()

    def to_resume(self) -> broker_pb2.Resume | None:
        if self._membership is None:
            return None
        resume = broker_pb2.Resume()
        resume.CopyFrom(self._membership)
        settling = [part.received.offset for part in self._unsent if part.action != "extend"]
        resume.held.extend(ranges_of([*self._held, *settling])[:_RESUME_RANGES_MAX])
        # A nack that took effect leaves its message open, so the node must tell it from a later delivery.
        returned = [part.received for part in self._unsent if part.action == "nack" and part.was_sent]
        for received in returned[:_RESUME_RANGES_MAX]:
            offsets = message_pb2.OffsetRange(first=received.offset, count=1)
            resume.returned.add(offsets=offsets, attempt=received.attempt)
        return resume

    def lose(self, cause: Cause) -> None:
        """Gives up all messages and settlements. The next stream starts afresh."""
        self.suspend()
        for part in self._unsent:
            part.outcome._set(error=OutcomeUnknown(cause) if part.was_sent else LeaseLost(cause))
        self._unsent.clear()
        self._held.clear()
        self.waiting.clear()
        self._membership = None
        self._epoch += 1

    def _resume(self, subscribed: broker_pb2.Subscribed) -> None:
        """Keeps what the new stream resumed. All else is done with, or delivered again to any consumer."""
        group_consumers = 0 if self._membership is None else self._membership.group_consumers
        run = subscribed.run if subscribed.HasField("run") else None
        self._membership = broker_pb2.Resume(
            consumer_id=subscribed.consumer_id, run=run, group_consumers=group_consumers
        )
        resumed, acked, given_up = map(offsets_of, (subscribed.resumed, subscribed.settled, subscribed.given_up))
        for offset in self._held.keys() - resumed:
            del self._held[offset]
            self.waiting.pop(offset, None)
        parts, self._unsent = self._unsent, deque()
        for part in parts:
            offset = part.received.offset
            is_over = part.action in ("nack", "reject") and offset in given_up or offset in acked
            if offset in resumed:
                self._unsent.append(part)
            elif is_over and part.action != "extend" or part.action == "nack" and part.was_sent:
                part.outcome._set()
            else:
                part.outcome._set(error=LeaseLost(NOT_HELD))

    def _answer(self, result: broker_pb2.SettleResult) -> None:
        # A failure without offsets says only that the node no longer leads. The next stream continues.
        if not all(failure.HasField("offsets") for failure in result.failures):
            return
        errors: dict[int, SkeinError] = {}
        for failure in result.failures:
            errors.update(dict.fromkeys(offsets_of([failure.offsets]), _error_of(failure)))
        for part in self._unanswered.pop(result.settle_id, ()):
            part.outcome._set(error=errors.get(part.received.offset))

    def _drop_nacks(self, again: range) -> None:
        """A message that comes again shows that its nack took effect. Sent again, that would end the new delivery."""
        for parts in self._unanswered.values():
            for part in parts:
                if part.action == "nack" and part.received.offset in again:
                    part.outcome._set()
            parts[:] = [part for part in parts if not part.outcome.done()]


def shortened(error: str) -> str:
    """Returns valid UTF-8, although a file name may bring surrogates, and the cut may split a character."""
    if not isinstance(error, str):
        raise TypeError(f"error must be str, not {type(error).__name__}")
    return error and error[:_ERROR_BYTES_MAX].encode(errors="replace")[:_ERROR_BYTES_MAX].decode(errors="ignore")


def ranges_of(offsets: Iterable[int]) -> list[message_pb2.OffsetRange]:
    spans: list[list[int]] = []
    for offset in sorted(set(offsets)):
        if spans and spans[-1][1] == offset:
            spans[-1][1] += 1
        else:
            spans.append([offset, offset + 1])
    return [message_pb2.OffsetRange(first=first, count=end - first) for first, end in spans]


def offsets_of(ranges: Iterable[message_pb2.OffsetRange]) -> set[int]:
    return {offset for each in ranges for offset in range(each.first, each.first + each.count)}


def _error_of(failure: broker_pb2.SettleFailure) -> SkeinError:
    # A newer node may give a reason that this schema lacks.
    reason = message_pb2.Reason.Name(failure.reason) if failure.reason in message_pb2.Reason.values() else ""
    kind = {"LEASE_LOST": LeaseLost, "OUTCOME_UNKNOWN": OutcomeUnknown}.get(reason, Refused)
    return kind(Cause("FAILED_PRECONDITION", reason, failure.message))
