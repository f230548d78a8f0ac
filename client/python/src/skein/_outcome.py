"""What callers wait for: outcomes that come later, objects that are being opened, and changes of state."""

import asyncio
import copy
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Generic, TypeVar, cast

from ._errors import SkeinError

T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])


class Signal:
    """Wakes the tasks that wait at this moment."""

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], None] = {}

    def notify(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def wait(self, timeout: float | None = None) -> None:
        """Returns at the next notification, or after `timeout` seconds."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        try:
            if timeout is None:
                await waiter
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout):
                        await waiter
        finally:
            del self._waiters[waiter]


class Pending(Generic[T]):
    """The outcome of a publish or a settlement. The operation goes on whether this is awaited, cancelled or dropped."""

    __slots__ = ("_error", "_is_done", "_on_wait", "_signal", "_value")

    def __init__(self) -> None:
        self._value: T | None = None
        self._error: SkeinError | None = None
        self._is_done = False
        self._signal: Signal | None = None
        self._on_wait: Callable[[], None] | None = None

    def done(self) -> bool:
        """Whether the outcome is known."""
        return self._is_done

    def __await__(self) -> Generator[Any, None, T]:
        return self._wait().__await__()

    async def _wait(self) -> T:
        await self._known()
        return self._result()

    async def _known(self) -> None:
        if not self._is_done:
            if self._on_wait:
                self._on_wait()
            self._signal = self._signal or Signal()
            await self._signal.wait()

    def _result(self) -> T:
        if self._error:
            # A batch shares one error, whose traceback would grow with each raise.
            raise copy.copy(self._error)
        return cast(T, self._value)

    def _set(self, value: T | None = None, error: SkeinError | None = None) -> None:
        self._value, self._error = value, error
        self._is_done, self._on_wait = True, None
        if self._signal:
            self._signal.notify()


class Opening(Generic[Resource]):
    """Await this and close the result yourself, or use it in `async with`."""

    def __init__(self, open: Callable[[], Coroutine[Any, Any, Resource]]) -> None:
        self._open = open

    def __await__(self) -> Generator[Any, None, Resource]:
        return self._open().__await__()

    async def __aenter__(self) -> Resource:
        self._resource = await self._open()
        return self._resource

    async def __aexit__(self, *exception: Any) -> None:
        await self._resource.__aexit__(*exception)


async def stop(*tasks: asyncio.Task[Any]) -> None:
    """Cancels tasks, and waits until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
