"""Keeps the stream of a producer to one queue, partition or topic open, and times its messages out."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from ._batcher import Batcher, Entry
from ._errors import Cause, SkeinError
from ._outcome import Signal, stop
from ._router import Router
from ._stream import Stream
from .broker.v1 import access_pb2, broker_pb2

# Expired messages are looked for this many times per timeout, and at least this often.
_EXPIRY_CHECKS, _EXPIRY_CHECK_INTERVAL_MAX = 20, 1.0
# Quotas are asked for after this part of the timeout, which leaves time for the answer.
_QUOTA_CHECKS = 4
# The largest message that any node takes. It applies until one tells its limit.
_MESSAGE_BYTES_MAX = 17 << 20


class PublishStream(Stream[broker_pb2.PublishRequest, broker_pb2.PublishResponse]):
    # Moving a producer costs nothing.
    forward_from = 1

    def __init__(
        self,
        router: Router,
        opening: broker_pb2.PublishOpen,
        shard: int,
        partition: int | None,
        timeout: float,
        progress: Signal,
        repartition: Callable[["PublishStream"], Awaitable[bool]],
    ) -> None:
        super().__init__(router, opening.queue, shard, broker_pb2.PublishResponse)
        self.opening = opening
        self.batcher = Batcher(partition)
        self.message_bytes_max = _MESSAGE_BYTES_MAX
        self.has_limits = False
        # Why the cluster has ended this producer.
        self.denial: Cause | None = None
        self.last_failure: Cause | None = None
        self._timeout = timeout
        self._progress = progress
        self._repartition = repartition
        self._task = asyncio.create_task(self._run())

    def add(self, entry: Entry) -> None:
        self.batcher.add(entry)
        # The first message of a batch starts the writer's timer.
        if len(self.batcher.batches[-1].entries) == 1 or self.batcher.sendable_in(entry.created) == 0:
            self.sendable.notify()

    async def close(self, cause: Cause) -> None:
        """Ends the stream, and fails what is still unconfirmed."""
        try:
            await stop(self._task)
        finally:
            self.batcher.expire(float("inf"), cause)

    def first_request(self) -> broker_pb2.PublishRequest:
        self.opening.producer_id = self.batcher.producer_id
        return broker_pb2.PublishRequest(open=self.opening)

    def next_request(self) -> broker_pb2.PublishRequest | None:
        return self.batcher.next_to_send(time.monotonic())

    def sendable_in(self) -> float | None:
        return self.batcher.sendable_in(time.monotonic())

    def is_waiting(self) -> bool:
        return not self.is_open or bool(self.batcher.batches)

    def is_over(self) -> bool:
        return False

    def prepare_move(self) -> bool:
        return True

    def on_response(self, response: broker_pb2.PublishResponse) -> Cause | None:
        self._progress.notify()
        if response.HasField("opened"):
            self.shard = response.opened.shard_id
            self.message_bytes_max = response.opened.message_bytes_max or self.message_bytes_max
            self.has_limits = True
            self.batcher.opened(response.opened)
        # A stream that opens proves little: its first batch may be refused again.
        if response.confirms or not self.batcher.batches:
            self.attempt, self.last_failure = 0, None
        for confirm in response.confirms:
            if not self.batcher.confirm(confirm, time.monotonic()):
                return Cause("INTERNAL", "", f"the node confirmed batch {confirm.sequence} out of order")
        return None

    async def _run(self) -> None:
        """Alternates between publishing and failing the messages that have waited too long."""
        while not self.denial:
            tasks = [asyncio.create_task(self._publish()), asyncio.create_task(self._until_expiry())]
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                await stop(*tasks)
            last = self.last_failure or Cause("", "", "the node did not answer")
            sentence = f"not confirmed within {self._timeout:g} s; last: {last.message}"
            self.batcher.expire(time.monotonic() - self._timeout, Cause("DEADLINE_EXCEEDED", last.reason, sentence))
            self._progress.notify()
            if not tasks[0].cancelled():
                tasks[0].result()

    async def _publish(self) -> None:
        while True:
            cause = await self.run_once()
            self.last_failure = cause.or_rather(self.last_failure)
            if cause.reason == "PARTITIONS_CHANGED":
                if await self._repartition(self):
                    continue
            elif not cause.is_retryable:
                was_waiting = bool(self.batcher.batches)
                self.batcher.refuse(cause)
                self._progress.notify()
                if cause.is_denial:
                    self.denial = cause
                    return
                if was_waiting and self.is_open:
                    # Each refusal fails or splits a batch, so this cannot spin.
                    continue
                while not self.batcher.batches:
                    await self.sendable.wait()
            self.batcher.suspend()
            await self.pause(cause)

    async def _until_expiry(self) -> None:
        asked_at = 0.0
        while True:
            await asyncio.sleep(min(self._timeout / _EXPIRY_CHECKS, _EXPIRY_CHECK_INTERVAL_MAX))
            since, now = self.batcher.waiting_since(), time.monotonic()
            if since is None:
                continue
            if now - since >= self._timeout:
                return
            if self.is_open and now - max(since, asked_at) >= self._timeout / _QUOTA_CHECKS:
                asked_at = now
                with suppress(SkeinError, TimeoutError):
                    async with asyncio.timeout(self._timeout / _QUOTA_CHECKS):
                        if await _has_rate_quota(self.router):
                            # At a low rate, a single batch may take longer than the timeout.
                            self.batcher.progress_at = now


async def _has_rate_quota(router: Router) -> bool:
    me = await router.call(access_pb2.WhoAmIRequest(), access_pb2.WhoAmIResponse, reads=True)
    listed = await router.call(access_pb2.ListNamespacesRequest(), access_pb2.ListNamespacesResponse, reads=True)
    quotas = [me.user.quota, *(each.quota for each in listed.namespaces if each.name == router.config.namespace)]
    return any(quota.publish_messages_per_s or quota.publish_bytes_per_s for quota in quotas)
