"""Runs the event loop behind all blocking clients of a process, on a thread of its own."""

import asyncio
import functools
import os
import threading
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from queue import SimpleQueue
from typing import Generic, TypeVar

T = TypeVar("T")

# Reentrant, for signal handlers.
_starting = threading.RLock()
_calling_thread: ContextVar[threading.Thread | None] = ContextVar("skein.thread", default=None)


class _OwnThread(threading.Thread):
    """Tells the loop of the blocking API from those of the application."""


class LoopThread:
    def __init__(self) -> None:
        self._pid = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._thread = _OwnThread(target=self._loop.run_forever, name="skein", daemon=True)
        self._thread.start()

    def run(self, awaitable: Awaitable[T], *, waits_for_cleanup: bool = False) -> T:
        """Waits for the result. An interruption, such as Ctrl-C, cancels the work, and a second one its cleanup."""
        self._check()
        call = _Call(awaitable)
        try:
            self._loop.call_soon_threadsafe(call.start)
            task = call.ended.get()
        except BaseException:
            self._loop.call_soon_threadsafe(call.cancel)
            if waits_for_cleanup:
                self.run(call.join())
            raise
        return task.result()

    def post(self, function: Callable[[T], None], argument: T) -> None:
        """Calls a function on the loop, before anything that this thread runs or posts later."""
        self._check()
        self._loop.call_soon_threadsafe(function, argument)

    def is_of_this_process(self) -> bool:
        return self._pid == os.getpid()

    def _check(self) -> None:
        if not self.is_of_this_process():
            raise RuntimeError("gRPC does not survive a fork; connect only after it, or use the 'spawn' start method")
        if threading.current_thread() is self._thread:
            raise RuntimeError("the blocking API cannot be used on the client's own thread")


class _Call(Generic[T]):
    """Unlike a concurrent Future, this has no lock that a thread could hold while its signal handler makes a call."""

    def __init__(self, awaitable: Awaitable[T]) -> None:
        self.ended: SimpleQueue[asyncio.Task[T]] = SimpleQueue()
        self._awaitable = awaitable
        self._thread = threading.current_thread()
        self._task: asyncio.Task[T] | None = None

    def start(self) -> None:
        _calling_thread.set(self._thread)
        self._task = asyncio.create_task(_wait(self._awaitable))
        self._task.add_done_callback(self.ended.put)

    def cancel(self) -> None:
        if self._task:
            self._task.cancel()

    async def join(self) -> None:
        if self._task:
            # Unlike `wait`, this passes a cancellation on.
            await asyncio.gather(self._task, return_exceptions=True)


def caller() -> object:
    """The thread that has made the current blocking call, or else the current task."""
    is_blocking = isinstance(threading.current_thread(), _OwnThread)
    return _calling_thread.get() if is_blocking else asyncio.current_task()


def loop_thread() -> LoopThread:
    with _starting:
        return _started()


@functools.cache
def _started() -> LoopThread:
    return LoopThread()


async def _wait(awaitable: Awaitable[T]) -> T:
    return await awaitable
