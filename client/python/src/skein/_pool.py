"""Runs blocking handlers on threads that do not keep the program alive, as those of ThreadPoolExecutor would."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import TypeVar

T = TypeVar("T")


class HandlerThreads:
    """Has as many threads as calls have run at once, which the worker bounds. For use on one event loop."""

    def __init__(self) -> None:
        # None ends all threads.
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._idle_count = 0

    async def run(self, handler: Callable[..., T], *arguments: object) -> T:
        future: Future[T] = Future()
        context = contextvars.copy_context()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(context.run(handler, *arguments))
                except BaseException as error:
                    future.set_exception(_fit_for_asyncio(error))

        if self._idle_count:
            self._idle_count -= 1
        else:
            threading.Thread(target=self._serve, name="skein-handler", daemon=True).start()
        self._calls.put(call)
        try:
            return await asyncio.wrap_future(future)
        finally:
            self._idle_count += future.done()

    def close(self) -> None:
        self._calls.put(None)

    def _serve(self) -> None:
        while call := self._calls.get():
            call()
        self._calls.put(None)


def _fit_for_asyncio(error: BaseException) -> Exception:
    """SystemExit would end the event loop of all clients, and a future refuses StopIteration."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    wrapped = RuntimeError(f"the handler raised {error!r}")
    wrapped.__cause__ = error
    return wrapped
