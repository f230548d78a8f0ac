"""Runs the event loop behind all blocking clients of a process, on a thread of its own."""

import asyncio
import functools
import os
import threading
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")

_starting = threading.Lock()


class LoopThread:
    def __init__(self) -> None:
        self._pid = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="skein", daemon=True)
        self._thread.start()

    def run(self, awaitable: Awaitable[T]) -> T:
        """Waits for the result. An interruption, such as Ctrl-C, cancels the work."""
        self._check()
        future = asyncio.run_coroutine_threadsafe(_wait(awaitable), self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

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


def loop_thread() -> LoopThread:
    with _starting:
        return _started()


@functools.cache
def _started() -> LoopThread:
    return LoopThread()


async def _wait(awaitable: Awaitable[T]) -> T:
    return await awaitable
