"""Transactions, and the job that commits one for each message."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Self

from ._batcher import random_producer_id
from ._consumer import Delivery, DeliveryBase
from ._consuming import ConsumeStream
from ._errors import AlreadyProcessed, Cause, OutcomeUnknown, Refused, SkeinError
from ._handlers import completed
from ._inbox import Received, ranges_of
from ._lookup import Lookup
from ._message import Message, Sendable, to_wire
from ._router import backoff, log
from .broker.v1 import message_pb2
from .broker.v1.transactions_pb2 import CommitRequest, CommitResponse

_LEVEL = 8
# The nodes' limits for a transaction, and for each of its batches.
_BYTES_MAX, _BATCH_BYTES_MAX, _BATCH_MESSAGES_MAX = 16 << 20, 4 << 20, 16_384
# The most bytes that a batch adds to a message.
_FRAMING_BYTES = 5
# A transaction with an unknown outcome is resent for this long. Nodes remember outcomes for at least 5 minutes.
_RESEND_FOR = 60.0
# The pause before a transaction is repeated that found a queue full or unavailable.
_RETRY_PAUSE = 1.0


class Committer:
    """Sends a client's transactions until their outcomes are known."""

    def __init__(self, lookup: Lookup) -> None:
        self._lookup = lookup
        # The ids and last sequences of idle producers. They are reused because a shard remembers a limited number.
        self._idle: list[tuple[int, int]] = []

    def require_level(self) -> None:
        if self._lookup.router.feature_level < _LEVEL:
            sentence = f"transactions need feature level {_LEVEL}; upgrade every node"
            raise Refused(Cause("FAILED_PRECONDITION", "FEATURE_LEVEL_TOO_LOW", sentence))

    async def commit(self, request: CommitRequest, shard: int) -> None:
        self.require_level()
        request.producer_id, request.sequence = self._idle.pop() if self._idle else (random_producer_id(), 0)
        try:
            await self._decide(request, shard or self._lookup.shard(request.batches[0].queue))
        except SkeinError as error:
            # The id selects the shard that decides. If that may be unavailable, the next transaction tries another.
            if not error.is_retryable:
                self._idle.append((request.producer_id, request.sequence))
            raise
        self._idle.append((request.producer_id, request.sequence))

    async def _decide(self, request: CommitRequest, shard: int) -> None:
        """Uses the next sequence, and another after a refusal that is transient or whose reason was lost."""
        deadline, attempt = time.monotonic() + self._lookup.router.config.timeout, 0
        while True:
            request.sequence += 1
            if (refusal := await self._resend(request, shard)) is None:
                return
            if not refusal.is_retryable or time.monotonic() >= deadline:
                raise AlreadyProcessed(refusal) if refusal.reason == "LEASE_LOST" else Refused(refusal)
            await asyncio.sleep(backoff(attempt))
            attempt += 1

    async def _resend(self, request: CommitRequest, shard: int) -> Cause | None:
        """Returns a final refusal, or `None` for a commit. Once a call is unanswered, only these tell the outcome."""
        deadline, is_unknown = time.monotonic() + _RESEND_FOR, False
        while True:
            try:
                await self._lookup.router.call(request, CommitResponse, shard)
                return None
            except SkeinError as error:
                if error.code == "ABORTED":
                    return error.cause
                is_unknown |= isinstance(error, OutcomeUnknown)
                if not is_unknown:
                    raise
                if not error.is_retryable or time.monotonic() >= deadline:
                    raise OutcomeUnknown(error.cause) from None
            await asyncio.sleep(_RETRY_PAUSE)


class TransactionBase:
    """What the blocking and the asyncio transaction tell a handler of `process` about its message."""

    _handled: DeliveryBase | None

    @property
    def attempt(self) -> int:
        """1 for the first delivery of the handled message to this group."""
        return self._delivery().attempt

    @property
    def offset(self) -> int:
        """The offset of the handled message."""
        return self._delivery().offset

    @property
    def partition(self) -> int | None:
        """The partition of the handled message; `None` without partitions."""
        return self._delivery().partition

    def _delivery(self) -> DeliveryBase:
        if self._handled is None:
            raise AttributeError("only a transaction of `process` has an attempt, an offset and a partition")
        return self._handled


class Transaction(TransactionBase):
    """Acks and messages that take effect together. Made by `Client.transaction`.

    Nothing is sent before `commit`. As a context manager, it commits at the end unless the block raises.
    """

    def __init__(self, committer: Committer, handled: DeliveryBase | None = None) -> None:
        self._handled = handled
        self._committer = committer
        self._deliveries: list[DeliveryBase] = [handled] if handled else []
        self._messages: dict[str, list[message_pb2.Message]] = {}

    def ack(self, *deliveries: DeliveryBase) -> Self:
        """Acks messages. Only one transaction can ever ack a message for a group, regardless of leases."""
        if not all(isinstance(delivery, DeliveryBase) for delivery in deliveries):
            raise TypeError("ack takes deliveries, as in ack(delivery) or ack(*deliveries)")
        self._deliveries.extend(deliveries)
        return self

    def publish(self, queue: str, *messages: Sendable) -> Self:
        """Publishes to a queue or a topic. Messages with the same destination keep their order."""
        handled = self._handled._received.message if self._handled else None
        if encoded := [to_wire(message, handled) for message in messages]:
            self._messages.setdefault(queue, []).extend(encoded)
        return self

    async def commit(self) -> None:
        """Commits, which leaves the transaction empty. While the outcome is unknown, it is resent for about a minute.

        After `Refused`, `AlreadyProcessed` or `OutcomeUnknown`, the consumer still holds the deliveries.
        """
        # Anything that is added meanwhile must not pass for committed.
        deliveries, messages = self._deliveries, self._messages
        self._deliveries, self._messages = [], {}
        if not deliveries and not messages:
            return
        try:
            request = CommitRequest()
            _add_acks(request, deliveries)
            _add_batches(request, messages)
            await self._committer.commit(request, deliveries[0]._stream.shard if deliveries else 0)
        except BaseException:
            self._deliveries[:0] = deliveries
            for queue, unsent in messages.items():
                self._messages.setdefault(queue, [])[:0] = unsent
            raise
        # A commit leaves leases alone. These acks free the credit, and it does no harm if they fail.
        for delivery in deliveries:
            if not delivery._stream.is_closed:
                delivery._stream.settle(delivery._settlement("ack", None))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.commit()


def _add_acks(request: CommitRequest, deliveries: list[DeliveryBase]) -> None:
    by_stream: dict[ConsumeStream, list[Received]] = {}
    for delivery in deliveries:
        by_stream.setdefault(delivery._stream, []).append(delivery._received)
    for stream, received in by_stream.items():
        ranges = ranges_of(each.offset for each in received)
        request.acks.add(queue=stream.name, group=stream.group, run=stream.inbox.run_of(received), ranges=ranges)


def _add_batches(request: CommitRequest, messages: dict[str, list[message_pb2.Message]]) -> None:
    total = 0
    for queue, of_queue in messages.items():
        batch, room = request.batches.add(queue=queue).batch.messages, _BATCH_BYTES_MAX
        for message in of_queue:
            size = message.ByteSize() + _FRAMING_BYTES
            if (total := total + size) > _BYTES_MAX:
                sentence = f"a transaction may publish {_BYTES_MAX} bytes; split it"
                raise Refused(Cause("INVALID_ARGUMENT", "BATCH_TOO_LARGE", sentence))
            if len(batch) == _BATCH_MESSAGES_MAX or batch and size > room:
                batch, room = request.batches.add(queue=queue).batch.messages, _BATCH_BYTES_MAX
            batch.append(message)
            room -= size


Processor = Callable[[Message, Transaction], Awaitable[object]]


@dataclass(frozen=True)
class Processing:
    committer: Committer
    handler: Processor

    async def handle(self, delivery: Delivery) -> Transaction:
        transaction = Transaction(self.committer, delivery)
        await completed(self.handler(delivery.message, transaction))
        return transaction

    async def finish(self, delivery: Delivery, result: Transaction) -> None:
        try:
            await _commit_patiently(result)
        except AlreadyProcessed:
            delivery.nack()


async def _commit_patiently(transaction: Transaction) -> None:
    """A nack would spend the attempts of a message that is not at fault. The ack makes repeating safe."""
    while True:
        try:
            return await transaction.commit()
        except SkeinError as error:
            if not error.is_retryable and error.reason not in ("QUEUE_FULL", "QUOTA_EXCEEDED", "TOO_MANY"):
                raise
            log.warning("a transaction waits: %r", str(error))
        await asyncio.sleep(_RETRY_PAUSE)
