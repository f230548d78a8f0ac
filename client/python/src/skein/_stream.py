"""Runs one Publish or Consume stream after the other, each to the best node for its shard."""

import asyncio
from abc import ABC, abstractmethod
from typing import Generic, TypeVar

import grpc
from google.protobuf.message import Message as Proto

from ._connection import Connection
from ._errors import Cause, unavailable
from ._outcome import Signal, stop
from ._router import Router, backoff, log
from ._wire import cause_of, cause_of_status, method_of, serialize

Request = TypeVar("Request", bound=Proto)
Response = TypeVar("Response", bound=Proto)

# A node that forwards a stream and is silent for this long may have lost the leader, so another one is tried.
_FORWARDED_WITHIN = 1.0
# How often a forwarded stream looks whether it may move to the leader.
_MOVE_CHECK_INTERVAL = 0.1
# How long, and how often, to look for the node's status after a write has failed.
_STATUS_CHECK_INTERVAL, _STATUS_CHECKS = 0.002, 50

MOVED = unavailable("there is a better route to the queue's leader")


class Stream(ABC, Generic[Request, Response]):
    """The part that producers and consumers share. Subclasses say what to send, and take the responses."""

    # After this many failures, nodes other than the leader are tried.
    forward_from: int

    def __init__(self, router: Router, name: str, shard: int, response: type[Response]) -> None:
        self.router = router
        self.name = name
        self.shard = shard
        self.sendable = Signal()
        # The number of failures since the last success.
        self.attempt = 0
        # Whether the node has answered the first request of the current, or last, stream.
        self.is_open = False
        self._response = response
        self._leadership = router.leadership(shard)

    @abstractmethod
    def first_request(self) -> Request: ...

    @abstractmethod
    def next_request(self) -> Request | None:
        """Called only when the connection can take more, so that requests grow while it cannot."""

    @abstractmethod
    def on_response(self, response: Response) -> Cause | None:
        """Returns a cause in order to end the stream."""

    @abstractmethod
    def is_over(self) -> bool:
        """Whether nothing will be sent any more."""

    @abstractmethod
    def prepare_move(self) -> bool:
        """Called while a stream that works could be given up for a direct one. Returns whether to end it at once."""

    def is_waiting(self) -> bool:
        """Whether the node's silence would hold anything up."""
        return True

    def sendable_in(self) -> float | None:
        """The time after which there will be a request even if nothing else happens."""
        return None

    async def run_once(self) -> Cause:
        """Runs one stream, from connecting to its end, and returns why it ended."""
        self.is_open = False
        self._leadership = self.router.leadership(self.shard)
        route = self.router.route(self.shard, self.attempt, self.forward_from)
        if isinstance(route, Cause):
            return route
        first, authorization = self.first_request(), self.router.authorization()
        method: grpc.aio.StreamStreamMultiCallable[Request, Response] = route.channel.stream_stream(
            method_of(first)[0], serialize, self._response.FromString
        )
        call = method(metadata=self.router.config.metadata(self.router.cluster_id, authorization))
        writer = asyncio.create_task(self._write(call, first, route))

        def stop_writing(_: object) -> None:
            # gRPC would replace the node's status by INTERNAL when a write that is under way fails.
            writer.cancel()

        call.add_done_callback(stop_writing)
        ends = [asyncio.create_task(self._read(call, route)), asyncio.create_task(self._better_route(route))]
        route.users.add(self.is_waiting)
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            end = next(end for end in ends if end.done())
            cause = unavailable("the connection was closed") if end.cancelled() else end.result()
        finally:
            route.users.discard(self.is_waiting)
            call.cancel()
            await stop(writer, *ends)
        if cause.is_retryable and cause is not MOVED:
            route.note_failed()
        log.debug("the stream of %r ended: %r", self.name, str(cause))
        return unavailable("the token was replaced") if self.router.is_renewed(cause, authorization) else cause

    async def pause(self, cause: Cause) -> None:
        """Backs off, unless there is news of a leader, which is then tried first."""
        if cause is MOVED:
            self.attempt = 0
            return
        if self._leadership == self.router.leadership(self.shard):
            await self.router.changed.wait(backoff(self.attempt))
        self.attempt = self.attempt + 1 if self._leadership == self.router.leadership(self.shard) else 0

    async def _write(
        self, call: grpc.aio.StreamStreamCall[Request, Response], first: Request, route: Connection
    ) -> None:
        """A failure ends only this task: the reader gets the status."""
        route.note_sent()
        await call.write(first)
        while not call.done():
            if self.is_open and (request := self.next_request()) is not None:
                route.note_sent()
                await call.write(request)
            elif self.is_over():
                return await call.done_writing()
            else:
                await self.sendable.wait(self.sendable_in() if self.is_open else None)

    async def _read(self, call: grpc.aio.StreamStreamCall[Request, Response], route: Connection) -> Cause:
        address = route.address
        try:
            # Unlike read(), iteration yields the responses that came before a failure.
            async for response in call:
                self.is_open = True
                route.note_received()
                self.router.note_accepted()
                if cause := self.on_response(response):
                    return cause
                self.sendable.notify()
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.INTERNAL:
                return cause_of(error, address)
            return await _true_status(call, address)
        return unavailable(f"{address} ended the stream")

    async def _better_route(self, route: Connection) -> Cause:
        """Returns when the node is silent or another one leads, even if a node that forwards has not heard of that."""
        leader, loop = self._leadership[0], asyncio.get_running_loop()
        node_id, overdue = route.node_id, loop.time() + _FORWARDED_WITHIN * (1 + self.attempt // 4)
        while True:
            now = self.router.leader(self.shard)
            if route.should_be_left() or leader and now and now != leader:
                return MOVED
            # A node that was tried during the election may be the one that is cut off.
            if not leader and not self.is_open and now != node_id and self.router.to_leader(self.shard):
                return MOVED
            leader = now or leader
            is_forwarded = node_id != leader
            if is_forwarded and not self.is_open and loop.time() >= overdue:
                return unavailable(f"{route.address} should forward the stream, and says nothing")
            # A leader that has just failed is tried again only once this stream has shown that it lives.
            is_direct_possible = is_forwarded and self.router.to_leader(self.shard) is not None
            if is_direct_possible and self.is_open and self.attempt == 0 and self.prepare_move():
                return MOVED
            polls = is_direct_possible or is_forwarded and not self.is_open
            await self.router.changed.wait(_MOVE_CHECK_INTERVAL if polls else None)


async def _true_status(call: grpc.aio.Call, address: str) -> Cause:
    """A write that fails just before the node's status arrives gives the call the status INTERNAL until then."""
    for _ in range(_STATUS_CHECKS):
        if await call.code() != grpc.StatusCode.INTERNAL:
            break
        await asyncio.sleep(_STATUS_CHECK_INTERVAL)
    return cause_of_status(await call.code(), await call.details(), await call.trailing_metadata(), address)
