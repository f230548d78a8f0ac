"""Keeps the stream of a consumer of one queue or partition open, and extends its leases."""

import asyncio
from collections import deque
from collections.abc import Callable

from ._errors import Cause, LeaseLost, SkeinError, closed
from ._inbox import NOT_HELD, Inbox, Settlement
from ._lookup import Lookup
from ._outcome import Signal, stop
from ._router import backoff, log
from ._stream import MOVED, Stream
from .broker.v1 import broker_pb2

# How long a consumer that ends waits for the answers to its acks.
_CLOSE_TIMEOUT = 5.0
# How often leases are extended before they would run out. Two extensions may come too late.
_EXTENSIONS_PER_LEASE = 3
# The id of the empty settlement that drains a stream. Those of all others begin at 1.
_BARRIER_ID = 0


class ConsumeStream(Stream[broker_pb2.ConsumeRequest, broker_pb2.ConsumeResponse]):
    # Moving a consumer costs redelivery, so it waits for an election first: five pauses add up to 75-150 ms.
    forward_from = 5

    def __init__(
        self,
        lookup: Lookup,
        subscribe: broker_pb2.Subscribe,
        shard: int,
        partition: int | None,
        auto_extend: bool,
        on_news: Callable[["ConsumeStream"], None],
    ) -> None:
        """`shard` is 0 if it has to be looked up. `on_news` is called after each response, and after a failure."""
        super().__init__(lookup.router, subscribe.queue, shard, broker_pb2.ConsumeResponse)
        self.group = subscribe.group
        self.partition = partition
        self.inbox = Inbox()
        # The number of partitions of the queue, as last reported.
        self.partitions = 0
        self.has_subscribed = False
        # Why the consumer cannot go on.
        self.failure: Cause | None = None
        self._lookup = lookup
        self._subscribe = subscribe
        self._auto_extend = auto_extend
        self._on_news = on_news
        self._lease_ms = 0
        self._lease_changed = Signal()
        self.is_closed = False
        self._stop_request: broker_pb2.ConsumeRequest | None = None
        self._has_left = False
        self._is_subscribed = False
        self._is_draining = False
        self._control_requests: deque[broker_pb2.ConsumeRequest] = deque()
        self._task = asyncio.create_task(self._run())
        self._extender = asyncio.create_task(self._extend_leases())

    def settle(self, settlement: Settlement) -> None:
        if self.is_closed:
            # Few callers look at the outcome.
            if not settlement.received.is_settled:
                sentence = "the %s of offset %d in %r has no effect, because the consumer is closed"
                log.warning(sentence, settlement.action, settlement.received.offset, self.name)
            return settlement.outcome._set(error=LeaseLost(NOT_HELD))
        settlement.outcome._on_wait = self._hurry
        self.inbox.settle(settlement)
        self.sendable.notify()

    def stop_deliveries(self, cancels: bool) -> None:
        """Keeps the leases, also on later streams. With `cancels`, this no longer counts as a consumer."""
        if cancels:
            self._stop_request = broker_pb2.ConsumeRequest(cancel=broker_pb2.Cancel())
        else:
            self._stop_request = broker_pb2.ConsumeRequest(credit=broker_pb2.Credit(messages=0))
        self._control_requests.append(self._stop_request)
        self.sendable.notify()

    async def close(self) -> None:
        """Sends the settlements that wait, and returns all other messages."""
        self.is_closed = True
        self.inbox.may_defer = False
        self._extender.cancel()
        self.sendable.notify()
        try:
            if self.is_open or not self.inbox.is_idle():
                await asyncio.wait([self._task], timeout=_CLOSE_TIMEOUT)
        finally:
            if count := self.inbox.unconfirmed_count():
                log.warning("a consumer of %r is closed with %d settlement(s) unconfirmed", self.name, count)
            self.inbox.lose(closed("consumer"))
            await stop(self._task, self._extender)

    def first_request(self) -> broker_pb2.ConsumeRequest:
        self._has_left = self._is_subscribed = self._is_draining = False
        self.inbox.may_defer = not self.is_closed
        self._control_requests.clear()
        if self._stop_request:
            # The subscription itself keeps its credit, which bounds how many leases the node resumes.
            self._control_requests.append(self._stop_request)
        request = broker_pb2.ConsumeRequest(subscribe=self._subscribe)
        if (resume := self.inbox.to_resume()) is not None:
            request.subscribe.resume.CopyFrom(resume)
        return request

    def next_request(self) -> broker_pb2.ConsumeRequest | None:
        if self._has_left:
            return None
        if self._control_requests:
            return self._control_requests.popleft()
        if (settle := self.inbox.next_to_send()) is not None:
            return broker_pb2.ConsumeRequest(settle=settle)
        if self.is_closed and self.inbox.is_idle():
            self._has_left = True
            return broker_pb2.ConsumeRequest(leave=self.inbox.leave())
        return None

    def is_over(self) -> bool:
        return self._has_left

    def prepare_move(self) -> bool:
        """Drains the stream first, since a message that is in flight when it ends loses an attempt.

        The credit is withdrawn, and the answer to an empty settlement then shows whether a delivery was under way.
        """
        # With steady traffic, one deferred ack would always be unanswered.
        self.inbox.may_defer = False
        if self._is_subscribed and not self._is_draining and not self.is_closed and self.inbox.holds_nothing():
            self._is_draining = True
            no_credit = broker_pb2.Credit(messages=0, bytes=self._subscribe.credit.bytes)
            barrier = broker_pb2.StreamSettle(settle_id=_BARRIER_ID)
            self._control_requests.append(broker_pb2.ConsumeRequest(credit=no_credit))
            self._control_requests.append(broker_pb2.ConsumeRequest(settle=barrier))
        self.sendable.notify()
        return False

    def on_response(self, response: broker_pb2.ConsumeResponse) -> Cause | None:
        self.attempt = 0
        self.partitions = max(self.partitions, response.partitions)
        if response.HasField("subscribed"):
            self.shard, self.has_subscribed, self._is_subscribed = response.subscribed.shard_id, True, True
        lease_ms = response.lease_ms or response.subscribed.lease_ms
        if lease_ms not in (0, self._lease_ms):
            self._lease_ms = lease_ms
            self._lease_changed.notify()
        self.inbox.receive(response)
        self._on_news(self)
        if any(result.settle_id == _BARRIER_ID for result in response.settled):
            if self.inbox.holds_nothing():
                return MOVED
            self._is_draining = False
            self._control_requests.append(
                self._stop_request or broker_pb2.ConsumeRequest(credit=self._subscribe.credit)
            )
        return None

    def _hurry(self) -> None:
        self.inbox.is_awaited = True
        self.sendable.notify()

    async def _run(self) -> None:
        cause = await self._find_shard()
        while cause is None:
            ended = await self.run_once()
            self.is_open = False
            if ended.reason == "GROUP_MOVED":
                self.inbox.lose(ended)
            elif not ended.is_retryable:
                cause = ended
                break
            self.inbox.suspend()
            if self.is_closed and self.inbox.is_idle():
                return
            await self.pause(ended)
        self.inbox.lose(cause)
        self.failure = cause
        self._extender.cancel()
        self._on_news(self)

    async def _find_shard(self) -> Cause | None:
        """A partition that was just added may not be known to the node that is asked."""
        deadline, attempt = asyncio.get_running_loop().time() + self.router.config.timeout, 0
        while not self.shard:
            try:
                self.shard = (await self._lookup.partition(self.name)).shard_id
            except SkeinError as error:
                may_come = error.reason == "QUEUE_NOT_FOUND" and asyncio.get_running_loop().time() < deadline
                if not (error.is_retryable or may_come):
                    return error.cause
                await asyncio.sleep(backoff(attempt))
                attempt += 1
        return None

    async def _extend_leases(self) -> None:
        while not self._lease_ms:
            await self._lease_changed.wait()
        while True:
            # A change ends the wait: messages that came just before it may have the new lease already.
            await self._lease_changed.wait(self._lease_ms / 1_000 / _EXTENSIONS_PER_LEASE)
            if self.is_open:
                self.inbox.extend_leases(self._auto_extend)
                self.sendable.notify()
