"""Publishes a stream of messages: many in flight, each to the partition of its key, even while partitions are added.

After partitions were added, an old partition refuses everything from some batch on. Those messages are distributed
again, in order, before any later one of their keys.
"""

import asyncio
import bisect
import random
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from . import _partitions
from ._batcher import Entry
from ._errors import Cause, Refused, SkeinError, closed
from ._lookup import Destination, Lookup
from ._message import Sendable, Stored, check_many, to_wire
from ._outcome import Pending, Signal
from ._publishing import PublishStream
from ._resource import Resource, Resources
from .broker.v1 import broker_pb2

# This many messages without a key go to one partition before it is the next one's turn, so that they form batches.
_TURN_MESSAGES = 256
# The most that a message adds to a batch beside itself: its field's key and length.
_FRAMING_BYTES = 5
# A sender that never has to wait lets other tasks run after this many messages, the stream's among them.
_YIELD_EVERY = 256


@dataclass(frozen=True)
class ProducerSettings:
    mandatory: bool
    window_messages: int
    window_bytes: int
    timeout: float

    def __post_init__(self) -> None:
        if min(self.window_messages, self.window_bytes, self.timeout) <= 0:
            raise ValueError("window_messages, window_bytes and timeout must be more than 0")


class Producer(Resource):
    """Publishes to a queue or a topic, in order and once each, across failovers. Made by `Client.producer`."""

    def __init__(self, lookup: Lookup, owner: Resources, name: str, to: Destination, settings: ProducerSettings):
        super().__init__(owner)
        self._lookup = lookup
        self._name = name
        self._partitioner = to.partitioner
        self._settings = settings
        # The number of partitions at the start, and the numbers that partitions have reported since, in rising order.
        self._counts = [to.partitions] if to.partitions else []
        self._streams: list[PublishStream] = []
        self._progress = Signal()
        self._turn = random.randrange(to.partitions or 1)
        self._turn_left = _TURN_MESSAGES
        self._sent_count = 0
        self._repartition_count = 0
        self._is_closed = False

    @classmethod
    async def _open(cls, lookup: Lookup, owner: Resources, name: str, settings: ProducerSettings) -> Self:
        to = await lookup.destination(name)
        producer = cls(lookup, owner, name, to, settings)
        try:
            if to.partitions:
                await producer._add_partitions(to.partitions)
            else:
                producer._add_stream(name, to.shard, None, 0)
            await producer._until_open()
        except BaseException:
            await producer.close()
            raise
        return producer

    @property
    def unrouted_count(self) -> int:
        """How many confirmed messages were dropped because no queue of the topic wanted them."""
        return sum(stream.batcher.unrouted_count for stream in self._streams)

    async def send(self, message: Sendable) -> Pending[Stored]:
        """Takes a message, waiting for room in the window. Await the result for its confirm, or `flush` later."""
        wire = to_wire(message)
        entry = Entry(wire, wire.ByteSize() + _FRAMING_BYTES, 0.0, Pending())
        self._sent_count += 1
        if self._sent_count % _YIELD_EVERY == 0:
            await asyncio.sleep(0)
        while True:
            stream = self._stream_for(entry)
            if self._is_closed or stream.denial:
                raise Refused(stream.denial or closed("producer"))
            if entry.size - _FRAMING_BYTES > stream.message_bytes_max:
                sentence = f"the message has {wire.ByteSize()} bytes, and the node takes {stream.message_bytes_max}"
                raise Refused(Cause("INVALID_ARGUMENT", "MESSAGE_TOO_LARGE", sentence))
            if self._has_room(stream, entry):
                entry.created = time.monotonic()
                stream.add(entry)
                return entry.outcome
            await self._progress.wait()

    async def send_many(self, messages: Iterable[Sendable]) -> list[Pending[Stored]]:
        """Calls `send` for each message. If one is refused, those before it are on their way."""
        check_many(messages)
        return [await self.send(message) for message in messages]

    async def flush(self) -> None:
        """Waits for the outcome of all messages taken so far. Raises the first failure since the last flush."""
        repartition_count = None
        # Messages that were distributed again meanwhile may be in any stream.
        while repartition_count != self._repartition_count:
            repartition_count = self._repartition_count
            batchers = [stream.batcher for stream in self._streams]
            for last in [batcher.batches[-1].entries[-1].outcome for batcher in batchers if batcher.batches]:
                await last._known()
        failures = [stream.batcher.first_failure for stream in self._streams]
        for stream in self._streams:
            stream.batcher.first_failure = None
        if failure := next(filter(None, failures), None):
            raise failure

    async def _close(self) -> None:
        self._is_closed = True
        self._progress.notify()
        try:
            await self.flush()
        finally:
            await asyncio.gather(*(stream.close(closed("producer")) for stream in self._streams))

    async def _until_open(self) -> None:
        """Learns the limits, and reports a denial. A shard without a leader is no reason to fail."""
        deadline = time.monotonic() + self._lookup.router.config.timeout
        while not any(stream.has_limits for stream in self._streams) and (left := deadline - time.monotonic()) > 0:
            for stream in self._streams:
                if stream.last_failure and not stream.last_failure.is_retryable:
                    if stream.last_failure.reason != "PARTITIONS_CHANGED":
                        raise Refused(stream.last_failure)
            await self._progress.wait(left)

    def _has_room(self, stream: PublishStream, entry: Entry) -> bool:
        batcher, settings = stream.batcher, self._settings
        return batcher.messages_used == 0 or (
            batcher.messages_used < settings.window_messages
            and batcher.bytes_used + entry.size <= settings.window_bytes
        )

    def _stream_for(self, entry: Entry) -> PublishStream:
        if not self._counts:
            return self._streams[0]
        key = _partitions.key_of(entry.message)
        if not key:
            return self._stream_in_turn(entry)
        # A key stays in its partition until that reports more partitions: it may have messages on their way there.
        stream = self._streams[_partitions.partition_of(key, self._partitioner, self._counts[0])]
        for count in self._counts[1:]:
            if stream.opening.partitions < count:
                break
            stream = self._streams[_partitions.partition_of(key, self._partitioner, count)]
        return stream

    def _stream_in_turn(self, entry: Entry) -> PublishStream:
        """Chooses one partition after the other, and skips one without room."""
        for later in range(int(self._turn_left <= 0), len(self._streams) + 1):
            turn = (self._turn + later) % len(self._streams)
            if self._has_room(self._streams[turn], entry):
                self._turn, self._turn_left = turn, (_TURN_MESSAGES if later else self._turn_left) - 1
                break
        return self._streams[self._turn]

    def _add_stream(self, name: str, shard: int, partition: int | None, partitions: int) -> None:
        opening = broker_pb2.PublishOpen(queue=name, mandatory=self._settings.mandatory, partitions=partitions)
        router, timeout = self._lookup.router, self._settings.timeout
        stream = PublishStream(router, opening, shard, partition, timeout, self._progress, self._repartition)
        self._streams.append(stream)

    async def _add_partitions(self, count: int) -> None:
        missing = range(len(self._streams), count)
        queues = await asyncio.gather(*(self._lookup.partition(f"{self._name}/{partition}") for partition in missing))
        for partition, queue in zip(missing, queues, strict=True):
            # Another partition may have reported the same new ones meanwhile.
            if partition == len(self._streams):
                self._add_stream(f"{self._name}/{partition}", queue.shard_id, partition, count)

    async def _repartition(self, refusing: PublishStream) -> bool:
        """Distributes what a partition has refused over all current ones. False if no new ones are known yet."""
        try:
            count = (await self._lookup.queue(refusing.name)).settings.partitions
            await self._add_partitions(count)
        except SkeinError:
            return False
        if count <= refusing.opening.partitions:
            return False
        refusing.opening.partitions = count
        if count not in self._counts:
            bisect.insort(self._counts, count)
        self._repartition_count += 1
        for entry in refusing.batcher.take_unstored():
            self._stream_for(entry).add(entry)
        self._progress.notify()
        return True
