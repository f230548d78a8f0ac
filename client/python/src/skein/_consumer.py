"""Consumes a queue, with all its partitions, as a member of a group."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Self

from . import _partitions
from ._config import process_name
from ._consuming import ConsumeStream
from ._errors import Cause, Refused
from ._inbox import SETTLE_MS_MAX, Action, Received, Settlement, shortened
from ._lookup import Lookup
from ._loops import AsyncLoop, Loop, Loops
from ._message import Duration, from_wire, seconds, wall_time, whole_ms
from ._outcome import Pending, Signal
from ._resource import Resource, Resources
from ._thread import caller
from .broker.v1 import broker_pb2, message_pb2, queues_pb2

_CREDIT_MAX = 1 << 17
_EXCLUSIVE_LEVEL = _CANCEL_LEVEL = 4
# A caller that never has to wait lets other tasks run after this many seconds, so that its acks are sent.
_YIELD_AFTER = 0.001


@dataclass(frozen=True)
class ConsumerSettings:
    credit_messages: int
    credit_bytes: int = 8 << 20
    priority: int = 0
    auto_extend: bool = False
    exclusive: bool = False
    name: str | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.credit_messages <= _CREDIT_MAX or self.credit_bytes < 1:
            raise ValueError(f"credit_messages must be from 1 to {_CREDIT_MAX}, and credit_bytes at least 1")


class DeliveryBase:
    """What the blocking and the asyncio delivery share."""

    __slots__ = ("_received", "_stream", "attempt", "message", "offset", "partition")

    def __init__(self, stream: ConsumeStream, received: Received) -> None:
        self._stream = stream
        self._received = received
        self.message = from_wire(received.message)
        self.offset = received.offset
        self.partition = stream.partition
        # 1 for the first delivery to this group.
        self.attempt = received.attempt

    @property
    def published_at(self) -> datetime:
        """When the message was published, by the clock of the leader at that time."""
        return wall_time(self._received.published_at_ms)

    @property
    def deaths(self) -> Sequence[message_pb2.Death]:
        """The dead-letter routes that the message came through, newest first."""
        return self._received.message.deaths

    def _settlement(self, action: Action, duration: Duration | None, error: str = "") -> Settlement:
        what = "delay" if action == "nack" else "lease"
        ms = None if duration is None else whole_ms(duration, what, SETTLE_MS_MAX)
        return Settlement(action, self._received, ms, Pending(), shortened(error))

    def __repr__(self) -> str:
        return f"Delivery(offset={self.offset}, partition={self.partition}, attempt={self.attempt})"


class Delivery(DeliveryBase):
    """A message that is leased to this consumer. Await a settlement to know that it is replicated."""

    __slots__ = ()

    def ack(self) -> Pending[None]:
        """The message is done with."""
        return self._settle("ack", None)

    def nack(self, delay: Duration | None = None, *, error: str = "") -> Pending[None]:
        """Returns the message, to be delivered again after `delay` or the queue's backoff. `error` says why."""
        return self._settle("nack", delay, error)

    def reject(self, *, error: str = "") -> Pending[None]:
        """Gives the message up: it goes to the dead-letter queue, if there is one. `error` says why."""
        return self._settle("reject", None, error)

    def extend(self, lease: Duration | None = None) -> Pending[None]:
        """Makes the lease end after `lease`, or the queue's lease, from now."""
        return self._settle("extend", lease)

    def _settle(self, action: Action, duration: Duration | None, error: str = "") -> Pending[None]:
        settlement = self._settlement(action, duration, error)
        self._stream.settle(settlement)
        return settlement.outcome


class Consumer(Resource):
    """Takes messages for one group, and keeps them across failovers. Made by `Client.consumer`."""

    def __init__(self, lookup: Lookup, owner: Resources, subscribe: broker_pb2.Subscribe, auto_extend: bool) -> None:
        super().__init__(owner)
        self._lookup = lookup
        self._subscribe = subscribe
        self._auto_extend = auto_extend
        self._streams: list[ConsumeStream] = []
        self._news = Signal()
        self._turn = 0
        self._yielded_at = 0.0
        self._failure: Cause | None = None
        self._is_partitioned = False
        self._is_alone = False
        self._is_stopped = False
        self._loops = Loops()

    @classmethod
    async def _open(cls, lookup: Lookup, owner: Resources, queue: str, group: str, settings: ConsumerSettings) -> Self:
        if settings.exclusive and lookup.router.feature_level < _EXCLUSIVE_LEVEL:
            sentence = f"exclusive consumers need feature level {_EXCLUSIVE_LEVEL}; upgrade every node"
            raise Refused(Cause("FAILED_PRECONDITION", "FEATURE_LEVEL_TOO_LOW", sentence))
        found = await lookup.queue(queue)
        partitions = _partitions.count_of(found)
        if partitions:
            # A newer partition waits for the older ones, so the group must be in all before any delivers.
            creation = queues_pb2.CreateGroupRequest(queue=queue, group=group)
            await lookup.router.call(creation, queues_pb2.CreateGroupResponse)
        shares = partitions or 1
        credit = broker_pb2.Credit(
            messages=max(settings.credit_messages // shares, 1), bytes=max(settings.credit_bytes // shares, 1)
        )
        subscribe = broker_pb2.Subscribe(
            queue=queue,
            group=group,
            credit=credit,
            priority=settings.priority,
            exclusive=settings.exclusive,
            name=process_name() if settings.name is None else settings.name,
        )
        consumer = cls(lookup, owner, subscribe, settings.auto_extend)
        consumer._is_alone = settings.exclusive or found.settings.single_active_consumer
        try:
            await consumer._start(found.shard_id, partitions)
        except BaseException:
            await consumer.close()
            raise
        return consumer

    def __aiter__(self) -> AsyncIterator[Delivery]:
        return AsyncLoop(caller(), self._next)

    async def __anext__(self) -> Delivery:
        return await self._next(None)

    async def receive(self, timeout: Duration | None = None) -> Delivery | None:
        """Returns the next message; `None` after `timeout`, or once closed. Cancelling this loses no message."""
        return next(iter(await self.receive_many(1, timeout)), None)

    async def receive_many(self, count_max: int, timeout: Duration | None = None) -> list[Delivery]:
        """Waits for one message like `receive`, and adds those that have arrived, up to `count_max` in all."""
        return [Delivery(*taken) for taken in await self._take(count_max, timeout)]

    async def _next(self, loop: Loop | None) -> Delivery:
        if taken := await self._take_for(loop):
            return Delivery(*taken)
        raise StopAsyncIteration

    async def _take_for(self, loop: Loop | None) -> tuple[ConsumeStream, Received] | None:
        if loop:
            self._loops.current.pop(loop, None)
        taken = next(iter(await self._take(1, None)), None)
        if loop and taken:
            self._loops.current[loop] = taken[1]
        return taken

    async def _take(self, count_max: int, timeout: Duration | None) -> list[tuple[ConsumeStream, Received]]:
        if count_max < 1:
            raise ValueError("count_max must be at least 1")
        now = time.monotonic()
        deadline = None if timeout is None else now + seconds(timeout, "timeout")
        if now - self._yielded_at >= _YIELD_AFTER:
            await asyncio.sleep(0)
            self._yielded_at = time.monotonic()
        while not self._is_stopped:
            if self._failure:
                raise Refused(self._failure)
            if taken := self._take_waiting(count_max):
                return taken
            left = None if deadline is None else deadline - time.monotonic()
            if left is not None and left <= 0:
                break
            await self._news.wait(left)
        return []

    def _take_waiting(self, count_max: int) -> list[tuple[ConsumeStream, Received]]:
        """Begins with another partition each time, so that all have their turn."""
        taken: list[tuple[ConsumeStream, Received]] = []
        for _ in self._streams:
            self._turn = (self._turn + 1) % len(self._streams)
            stream = self._streams[self._turn]
            while stream.inbox.waiting and len(taken) < count_max:
                taken.append((stream, stream.inbox.waiting.popitem(last=False)[1]))
            if len(taken) == count_max:
                break
        return taken

    def _stop_taking(self) -> None:
        if not self._is_stopped:
            self._is_stopped = True
            self._news.notify()
            # After Cancel, the successor of a group's only consumer would overtake the messages that are held here.
            cancels = not self._is_alone and self._lookup.router.feature_level >= _CANCEL_LEVEL
            for stream in self._streams:
                stream.stop_deliveries(cancels)

    def _waits_for_caller(self) -> bool:
        return bool(self._loops.of_caller())

    def _forget_caller(self) -> None:
        for loop in self._loops.of_caller():
            del self._loops.current[loop]

    async def _close(self) -> None:
        try:
            await self._loops.until_settled()
        finally:
            await asyncio.gather(*(stream.close() for stream in self._streams))

    async def _start(self, shard: int, partitions: int) -> None:
        """Subscribes, and reports a refusal. A shard without a leader is no reason to fail."""
        self._is_partitioned = partitions > 0
        if partitions:
            self._add_partitions(partitions)
        else:
            stream = ConsumeStream(self._lookup, self._subscribe, shard, None, self._auto_extend, self._on_news)
            self._streams.append(stream)
        deadline = time.monotonic() + self._lookup.router.config.timeout
        while not all(stream.has_subscribed for stream in self._streams) and (left := deadline - time.monotonic()) > 0:
            await self._news.wait(left)
            if self._failure:
                raise Refused(self._failure)

    def _add_partitions(self, count: int) -> None:
        for partition in range(len(self._streams), count):
            subscribe = broker_pb2.Subscribe()
            subscribe.CopyFrom(self._subscribe)
            subscribe.queue += f"/{partition}"
            self._streams.append(ConsumeStream(self._lookup, subscribe, 0, partition, self._auto_extend, self._on_news))

    def _on_news(self, stream: ConsumeStream) -> None:
        self._failure = self._failure or stream.failure
        if self._is_partitioned and not self._is_stopped:
            self._add_partitions(stream.partitions)
        self._news.notify()
