"""Knows which deliveries the `for` loops over a consumer are working on, so that closing can wait for their acks."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Generic, Self, TypeVar
from weakref import WeakKeyDictionary

from ._inbox import Received
from ._router import log
from ._thread import caller

T = TypeVar("T")

# Below the 30 s that Kubernetes allows after SIGTERM.
STOP_TIMEOUT = 25.0
_POLL_INTERVAL = 0.01


class Loop:
    """An iterator. Not a generator, which a timeout or an interruption would end for good."""

    def __init__(self, owner: object) -> None:
        # The thread or task that iterates.
        self.owner = owner


class BlockingLoop(Loop, Generic[T]):
    def __init__(self, owner: object, advance: Callable[[Loop], T]) -> None:
        super().__init__(owner)
        self._advance = advance

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self._advance(self)


class AsyncLoop(Loop, Generic[T]):
    def __init__(self, owner: object, advance: Callable[[Loop], Awaitable[T]]) -> None:
        super().__init__(owner)
        self._advance = advance

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        return await self._advance(self)


class Loops:
    def __init__(self) -> None:
        # Weak, because all that shows of a `break` is that the iterator is dropped.
        self.current: WeakKeyDictionary[Loop, Received] = WeakKeyDictionary()

    def of_caller(self) -> list[Loop]:
        return [loop for loop in self._busy() if loop.owner is caller()]

    async def until_settled(self) -> None:
        deadline = time.monotonic() + STOP_TIMEOUT
        try:
            while self._busy():
                if time.monotonic() >= deadline:
                    log.warning("a consumer is closed, although its loop has not settled the current message")
                    return
                await asyncio.sleep(_POLL_INTERVAL)
        finally:
            self.current.clear()

    def _busy(self) -> list[Loop]:
        return [loop for loop, received in self.current.items() if not received.is_settled]
