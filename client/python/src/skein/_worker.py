"""Runs a handler for each message of a consumer, and stops gracefully: the core of `process` and `serve`."""

import asyncio
import traceback
from contextvars import ContextVar
from typing import Generic, Protocol, TypeVar

from . import _tracing
from ._consumer import Consumer, Delivery
from ._handlers import HandlerTypeError, Reject, RetryAfter
from ._outcome import Opening, Signal
from ._router import log

T = TypeVar("T")

# How long cancelled handlers may take to clean up.
_CLEANUP_TIMEOUT = 1.0

# The worker whose handler is running. Handler threads inherit it.
current_worker: ContextVar[object] = ContextVar("skein.worker", default=None)


class Job(Protocol[T]):
    async def handle(self, delivery: Delivery) -> T:
        """Runs the application's handler."""

    async def finish(self, delivery: Delivery, result: T) -> None:
        """Stores the result, and settles the message."""


class Worker(Generic[T]):
    def __init__(self, job: Job[T], concurrency: int, stop_timeout: float) -> None:
        self.ended = asyncio.Event()
        self._job = job
        self._concurrency = concurrency
        self._stop_timeout = stop_timeout
        self._consumer: Consumer | None = None
        self._running: set[asyncio.Task[None]] = set()
        self._changed = Signal()
        self._failure: HandlerTypeError | None = None
        self._is_stopping = False
        self._has_given_up = False

    async def run(self, opening: Opening[Consumer]) -> None:
        """Runs until `stop`, a failure or a cancellation. A cancellation during the stop abandons the handlers."""
        try:
            async with opening as self._consumer:
                try:
                    await self._dispatch(self._consumer)
                finally:
                    self.stop()
                    await self._drain()
        finally:
            self.ended.set()
        if self._failure:
            raise self._failure

    def stop(self) -> None:
        """Begins no more handlers."""
        self._is_stopping = True
        self._changed.notify()
        if self._consumer:
            self._consumer._stop_taking()

    async def _dispatch(self, consumer: Consumer) -> None:
        """The credit alone would not bound the handlers: each partition has some, and a lost lease frees it."""
        while not self._is_stopping and (delivery := await consumer.receive()):
            task = asyncio.create_task(self._handle(delivery))
            self._running.add(task)
            task.add_done_callback(self._on_done)
            while len(self._running) >= self._concurrency and not self._is_stopping:
                await self._changed.wait()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self._changed.notify()

    async def _handle(self, delivery: Delivery) -> None:
        current_worker.set(self)
        with _tracing.context_of(delivery.message.headers):
            try:
                result = await self._job.handle(delivery)
                # A handler may have swallowed its cancellation.
                if not self._has_given_up:
                    await self._job.finish(delivery, result)
            except HandlerTypeError as error:
                self._failure = self._failure or error
                self.stop()
            # A handler that awaits a cancelled task has failed. Without a nack, its lease would be renewed for ever.
            except (Exception, asyncio.CancelledError) as error:
                if not self._has_given_up:
                    _give_back(delivery, error)

    async def _drain(self) -> None:
        try:
            if self._running:
                await asyncio.wait(self._running, timeout=self._stop_timeout)
        finally:
            self._has_given_up = True
            if late := [task for task in self._running if task.cancel()]:
                log.warning("the stop abandons %d running handler(s); their messages are delivered again", len(late))
                await asyncio.wait(late, timeout=_CLEANUP_TIMEOUT)


def _give_back(delivery: Delivery, error: BaseException) -> None:
    if isinstance(error, Reject):
        log.info("the handler rejects %r: %r", delivery, error.text)
        delivery.reject(error=error.text)
    elif isinstance(error, RetryAfter):
        delivery.nack(error.delay, error=error.text)
    else:
        log.error("processing failed for %r", delivery, exc_info=error)
        delivery.nack(error="".join(traceback.format_exception_only(error)).strip())
