"""Looks up queues and topics, and publishes single batches to them."""

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass

from . import _partitions
from ._batcher import random_producer_id
from ._errors import Cause, OutcomeUnknown, Refused
from ._message import Stored
from ._router import Router, backoff
from .broker.v1 import broker_pb2, message_pb2, queues_pb2, topics_pb2

# The most destinations that are remembered. Beyond that all are forgotten; a lookup costs one round trip.
_REMEMBERED_MAX = 4_096
# The largest batch that any node takes: one with a large message.
_BATCH_BYTES_MAX = 18 << 20

# Thousands of calls at once would time out together.
_PARTITION_LOOKUPS_MAX = 64


@dataclass(frozen=True, slots=True)
class Destination:
    shard: int
    partitions: int = 0
    partitioner: int = 0
    is_topic: bool = False


class Lookup:
    def __init__(self, router: Router) -> None:
        self.router = router
        self._remembered: dict[str, Destination] = {}
        self._slots = asyncio.Semaphore(_PARTITION_LOOKUPS_MAX)

    async def queue(self, name: str) -> queues_pb2.Queue:
        request = queues_pb2.GetQueueRequest(name=name)
        return (await self.router.call(request, queues_pb2.GetQueueResponse, self.shard(name), reads=True)).queue

    async def partition(self, name: str) -> queues_pb2.Queue:
        async with self._slots:
            return await self.queue(name)

    async def destination(self, name: str) -> Destination:
        """Asks the cluster for the queue of this name, or else the topic."""
        self._remembered.pop(name, None)
        try:
            queue = await self.queue(name)
            found = Destination(queue.shard_id, _partitions.count_of(queue), queue.settings.partitioner)
        except Refused as no_queue:
            if no_queue.reason != "QUEUE_NOT_FOUND":
                raise
            try:
                request = topics_pb2.GetTopicRequest(name=name)
                topic = (await self.router.call(request, topics_pb2.GetTopicResponse, reads=True)).topic
            except Refused as no_topic:
                raise (no_queue if no_topic.reason == "TOPIC_NOT_FOUND" else no_topic) from None
            found = Destination(topic.shard_id, is_topic=True)
        if len(self._remembered) >= _REMEMBERED_MAX:
            self._remembered.clear()
        self._remembered[name] = found
        return found

    def shard(self, name: str) -> int:
        """The shard that is remembered, or the catalog. Any node forwards a call, so a wrong one costs only a hop."""
        return self._remembered[name].shard if name in self._remembered else 0

    async def send(self, name: str, messages: Sequence[message_pb2.Message], mandatory: bool = False) -> Stored:
        batch = message_pb2.MessageBatch(messages=messages)
        if batch.ByteSize() > _BATCH_BYTES_MAX:
            reason = "MESSAGE_TOO_LARGE" if len(messages) == 1 else "BATCH_TOO_LARGE"
            raise Refused(Cause("INVALID_ARGUMENT", reason, f"no node takes {batch.ByteSize()} bytes at once"))
        deadline, attempt = time.monotonic() + self.router.config.timeout, 0
        while True:
            remembered = self._remembered.get(name)
            try:
                return await self._send_to(name, remembered or await self.destination(name), batch, mandatory)
            except Refused as error:
                # The queue has grown, or was created again with or without partitions.
                is_stale = remembered and error.reason in ("PARTITIONED", "QUEUE_NOT_FOUND")
                if not (is_stale or error.reason == "PARTITIONS_CHANGED") or time.monotonic() >= deadline:
                    raise
            self._remembered.pop(name, None)
            await asyncio.sleep(backoff(attempt))
            attempt += 1

    async def _send_to(self, name: str, to: Destination, batch: message_pb2.MessageBatch, mandatory: bool) -> Stored:
        partition, shard = None, to.shard
        if to.partitions:
            partition = _common_partition(batch, to)
            name = f"{name}/{partition}"
            shard = self.shard(name) or (await self.destination(name)).shard
        request = broker_pb2.SendRequest(
            queue=name,
            producer_id=random_producer_id(),
            sequence=1,
            batch=batch,
            mandatory=mandatory,
            partitions=to.partitions,
        )
        try:
            response = await self.router.call(request, broker_pb2.SendResponse, shard)
        except Refused as error:
            if to.is_topic and error.reason in ("QUEUE_FULL", "QUOTA_EXCEEDED") and not error.cause.never_sent:
                # Other queues of the topic may have stored the batch.
                raise OutcomeUnknown(error.cause) from None
            raise
        return Stored(response.confirm.first_offset, partition)


def _common_partition(batch: message_pb2.MessageBatch, to: Destination) -> int:
    keys = filter(None, map(_partitions.key_of, batch.messages))
    wanted = {_partitions.partition_of(key, to.partitioner, to.partitions) for key in keys}
    if len(wanted) > 1:
        sentence = "the messages belong to several partitions; send those with one key together, or use a producer"
        raise Refused(Cause("INVALID_ARGUMENT", "PARTITIONED", sentence))
    return wanted.pop() if wanted else random.randrange(to.partitions)
