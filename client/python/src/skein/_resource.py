"""What has to be closed, and is closed with its client at the latest."""

import asyncio
from abc import ABC, abstractmethod
from typing import Self

from ._errors import SkeinError
from ._router import log
from ._thread import caller

# What a client has open, oldest first.
Resources = dict["Resource", None]


class Resource(ABC):
    def __init__(self, owner: Resources) -> None:
        self._owner = owner
        self._closing = asyncio.Lock()
        self._deferred_close: asyncio.Task[None] | None = None
        owner[self] = None

    @abstractmethod
    async def _close(self) -> None: ...

    def _stop_taking(self) -> None:
        """Hands no more messages to the application."""
        return

    def _waits_for_caller(self) -> bool:
        """Whether `_close` would wait for a handler or a loop that the caller is in, or has interrupted."""
        return False

    def _forget_caller(self) -> None:
        """The caller has left its loops, even if it keeps their iterators."""
        return

    async def close(self) -> None:
        """Finishes what is on its way, and ends. A producer raises the first failure since its last flush.

        Running handlers, and loops over a consumer, first finish their messages. Called from a handler, this
        returns at once, and closing goes on in the background. It does not wait for the calling task's own loop.
        """
        if isinstance(caller(), asyncio.Task):
            # The event loop may end right after this call, which would cancel a close in the background.
            self._forget_caller()
        self._stop_taking()
        if not self._waits_for_caller():
            await self._close_once()
        elif self._deferred_close is None:
            self._deferred_close = asyncio.create_task(self._close_and_log())

    async def _close_and_log(self) -> None:
        try:
            await self._close_once()
        except SkeinError as error:
            log.error("while closing: %r", str(error))

    async def _close_once(self) -> None:
        async with self._closing:
            if self in self._owner:
                try:
                    await self._close()
                finally:
                    del self._owner[self]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._forget_caller()
        try:
            await self.close()
        except SkeinError as error:
            if kind is None:
                raise
            # The exception that ends the block says more.
            log.warning("while closing: %r", str(error))
