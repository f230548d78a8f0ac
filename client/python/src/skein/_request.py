"""Requests and replies over queues, by the same conventions as the Rust library."""

import asyncio
import copy
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

from ._consumer import Consumer, ConsumerSettings, Delivery
from ._errors import Cause, ErrorReply, OutcomeUnknown, Refused, RequestTimeout, SkeinError, closed
from ._handlers import completed
from ._lookup import Lookup
from ._message import Duration, Message, Sendable, as_message, from_wire, seconds, to_wire
from ._outcome import Pending
from ._resource import Resource, Resources
from ._router import log
from .broker.v1 import queues_pb2

# The most requests of one requester that may wait for their replies.
_WAITING_MAX = 10_000
# A reply queue is deleted after it has not been read for this long.
_REPLY_QUEUE_EXPIRES_MS = 60_000
_REPLY_CREDIT = 1_000
# A request whose reply found no room is handled again after this many seconds.
_FULL_PAUSE = 1.0
# Marks a reply as an error. Its value is the error's kind, and the body is its text.
_ERROR_HEADER = "skein-error"

SERVER_GROUP = "server"

Handler = Callable[[Message], Awaitable[Sendable]]


class Requester(Resource):
    """Sends requests, and gets their replies through a private queue. Made by `Client.requester`."""

    def __init__(self, lookup: Lookup, owner: Resources, reply_queue: str, replies: Consumer) -> None:
        super().__init__(owner)
        self.reply_queue = reply_queue
        self._lookup = lookup
        self._replies = replies
        self._waiting: dict[str, Pending[Message]] = {}
        self._failure: Cause | None = None
        self._reader = asyncio.create_task(self._read())

    @classmethod
    async def _open(cls, lookup: Lookup, owner: Resources) -> Self:
        name = f"reply.{secrets.token_hex(16)}"
        settings = queues_pb2.QueueSettings(expires_ms=_REPLY_QUEUE_EXPIRES_MS)
        creation = queues_pb2.CreateQueueRequest(name=name, settings=settings)
        await lookup.router.call(creation, queues_pb2.CreateQueueResponse)
        # Not among the client's consumers, which stop first: handlers need their replies until they have finished.
        replies = await Consumer._open(lookup, {}, name, "requester", ConsumerSettings(_REPLY_CREDIT))
        return cls(lookup, owner, name, replies)

    async def request(self, queue: str, message: Sendable, timeout: Duration = 10.0) -> Message:
        """Sends a request and returns its reply, or raises the handler's `ErrorReply`.

        Without a `ttl` of its own, the request expires after `timeout`.
        """
        limit, request = seconds(timeout, "timeout"), copy.copy(as_message(message))
        request.correlation_id = request.correlation_id or secrets.token_hex(16)
        request.reply_to = self.reply_queue
        request.ttl = limit if request.ttl is None else request.ttl
        if self._failure:
            raise Refused(self._failure)
        if len(self._waiting) >= _WAITING_MAX:
            raise Refused(Cause("RESOURCE_EXHAUSTED", "TOO_MANY", f"{_WAITING_MAX} requests wait for replies already"))
        if request.correlation_id in self._waiting:
            raise ValueError(f"another request with the correlation_id {request.correlation_id!r} is waiting")
        reply = self._waiting[request.correlation_id] = Pending[Message]()
        try:
            async with asyncio.timeout(limit):
                await self._lookup.send(queue, [to_wire(request)])
                return _checked(await reply)
        except TimeoutError:
            raise RequestTimeout(Cause("DEADLINE_EXCEEDED", "", f"no reply came within {limit:g} s")) from None
        finally:
            del self._waiting[request.correlation_id]

    async def _close(self) -> None:
        await self._replies.close()
        await self._reader
        # If this fails, the queue expires.
        with suppress(SkeinError):
            deletion = queues_pb2.DeleteQueueRequest(name=self.reply_queue)
            await self._lookup.router.call(deletion, queues_pb2.DeleteQueueResponse)

    async def _read(self) -> None:
        failure = closed("requester")
        try:
            async for delivery in self._replies:
                delivery.ack()
                reply = self._waiting.get(delivery.message.correlation_id)
                if reply and not reply.done():
                    reply._set(delivery.message)
        except SkeinError as error:
            failure = error.cause
        self._failure = failure
        for reply in self._waiting.values():
            if not reply.done():
                reply._set(error=OutcomeUnknown(failure))


def _checked(reply: Message) -> Message:
    if (kind := reply.headers.get(_ERROR_HEADER)) is not None:
        raise ErrorReply(kind.decode(errors="replace"), reply.body.decode(errors="replace"))
    return reply


@dataclass(frozen=True)
class Serving:
    lookup: Lookup
    handler: Handler

    async def handle(self, delivery: Delivery) -> Sendable:
        try:
            # The handler gets a copy, which it may change and return.
            return await completed(self.handler(from_wire(delivery._received.message)))
        except ErrorReply as error:
            return Message(error.text, headers={_ERROR_HEADER: error.kind})

    async def finish(self, delivery: Delivery, result: Sendable) -> None:
        request = delivery._received.message
        reply = to_wire(result, request)
        reply.correlation_id = request.correlation_id
        try:
            if request.reply_to:
                await self.lookup.send(request.reply_to, [reply])
        except SkeinError as error:
            if error.reason != "QUEUE_NOT_FOUND":
                log.warning("the reply to %r is not stored: %r", delivery, str(error))
                return _give_back(delivery, error)
        delivery.ack()


def _give_back(request: Delivery, error: SkeinError) -> None:
    text = f"the reply is not stored: {error}"
    is_server_at_fault = error.reason in ("CLOSED", "TLS_FAILED") or error.cause.is_denial
    if error.is_retryable:
        request.nack(error=text)
    elif error.reason in ("QUEUE_FULL", "QUOTA_EXCEEDED") or is_server_at_fault and error.reason != "ACCESS_DENIED":
        request.nack(_FULL_PAUSE, error=text)
    else:
        # Another attempt would fail in the same way.
        request.reject(error=text)
