"""Deliveries and transactions that record what is done with them, and check their arguments as real ones do."""

from datetime import UTC, datetime
from typing import Literal, Self

from .. import _blocking, aio
from .._consumer import DeliveryBase
from .._errors import AlreadyProcessed, LeaseLost, SkeinError
from .._inbox import NOT_HELD, Action, Received
from .._message import Duration, Message, Sendable, encode, epoch_ms, from_wire, to_wire
from .._transaction import TransactionBase


class _RecordingDelivery(DeliveryBase):
    def __init__(
        self,
        message: Sendable = b"",
        *,
        attempt: int = 1,
        offset: int = 0,
        partition: int | None = None,
        published_at: datetime | None = None,
    ) -> None:
        published_at_ms = epoch_ms(published_at or datetime.now(UTC), "published_at")
        self._received = Received(offset, attempt, published_at_ms, encode(message), epoch=0)
        self.message = from_wire(self._received.message)
        self.attempt, self.offset, self.partition = attempt, offset, partition
        self.settlement: Literal["ack", "nack", "reject"] | None = None
        self.delay: Duration | None = None
        self.error = ""
        self.extensions: list[Duration | None] = []

    def _record(self, action: Action, duration: Duration | None, error: str) -> aio.Pending[None]:
        checked = self._settlement(action, duration, error)
        if self.settlement:
            checked.outcome._set(error=LeaseLost(NOT_HELD))
            return checked.outcome
        if action == "extend":
            self.extensions.append(duration)
        else:
            self.settlement, self.delay, self.error = action, duration, checked.error
        checked.outcome._set()
        return checked.outcome


class FakeDelivery(_RecordingDelivery, _blocking.Delivery):
    """A `skein.Delivery` that records its `settlement`, with `delay` and `error`, and its lease's `extensions`."""

    def _settle(self, action: Action, duration: Duration | None, error: str = "") -> _blocking.Pending[None]:
        return _blocking.Pending(self._record(action, duration, error))


class AsyncFakeDelivery(_RecordingDelivery, aio.Delivery):
    """`FakeDelivery` for `skein.aio`."""

    def _settle(self, action: Action, duration: Duration | None, error: str = "") -> aio.Pending[None]:
        return self._record(action, duration, error)


class _RecordingTransaction(TransactionBase):
    def __init__(
        self, delivery: FakeDelivery | AsyncFakeDelivery | None = None, *, commit_error: SkeinError | None = None
    ) -> None:
        self._handled = delivery or FakeDelivery()
        self._cause = self._handled._received.message
        self._committed_count = 0
        self.commit_error = commit_error
        self.acked: list[_RecordingDelivery] = [delivery] if delivery else []
        self.published: dict[str, list[Message]] = {}
        self.is_committed = False

    def ack(self, *deliveries: DeliveryBase) -> Self:
        for delivery in deliveries:
            if not isinstance(delivery, _RecordingDelivery):
                raise TypeError(f"a fake transaction acks fake deliveries, not {type(delivery).__name__}")
            self.acked.append(delivery)
            self.is_committed = False
        return self

    def publish(self, queue: str, *messages: Sendable) -> Self:
        if copies := [from_wire(to_wire(message, self._cause)) for message in messages]:
            self.published.setdefault(queue, []).extend(copies)
            self.is_committed = False
        return self

    def _commit(self) -> None:
        if self.commit_error:
            raise self.commit_error
        deliveries = self.acked[self._committed_count :]
        if any(delivery.settlement in ("ack", "reject") for delivery in deliveries):
            raise AlreadyProcessed(NOT_HELD)
        for delivery in deliveries:
            delivery.settlement = "ack"
        self._committed_count, self.is_committed = len(self.acked), True


class FakeTransaction(_RecordingTransaction, _blocking.Transaction):
    """A `skein.Transaction` that records what is `published` and `acked`, and whether all of that `is_committed`.

    With a delivery, it is the one that `process` would pass to that message's handler.
    """

    def commit(self) -> None:
        """Raises `commit_error`, if that is set."""
        self._commit()


class AsyncFakeTransaction(_RecordingTransaction, aio.Transaction):
    """`FakeTransaction` for `skein.aio`."""

    async def commit(self) -> None:
        """Raises `commit_error`, if that is set."""
        self._commit()
