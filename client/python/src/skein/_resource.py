"""What has to be closed, and is closed with its client at the latest."""

import asyncio
from abc import ABC, abstractmethod
from typing import Self

from ._errors import SkeinError
from ._router import log

# What a client has open, oldest first.
Resources = dict["Resource", None]


class Resource(ABC):
    def __init__(self, owner: Resources) -> None:
        self._owner = owner
        self._closing = asyncio.Lock()
        owner[self] = None

    @abstractmethod
    async def _close(self) -> None: ...

    async def close(self) -> None:
        """Finishes what is on its way, and ends. A producer raises the first failure since its last flush."""
        async with self._closing:
            if self in self._owner:
                try:
                    await self._close()
                finally:
                    del self._owner[self]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            await self.close()
        except SkeinError as error:
            if kind is None:
                raise
            # The exception that ends the block says more.
            log.warning("while closing: %r", str(error))
