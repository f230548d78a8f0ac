"""How a handler of `process` or `serve` may end: the errors that it can raise, and the results that are refused."""

import concurrent.futures
import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from typing import TypeGuard, TypeVar

from ._inbox import SETTLE_MS_MAX
from ._message import Duration, whole_ms
from ._outcome import Pending

T = TypeVar("T")

# How many levels of nested containers are searched in a result.
_DEPTH_MAX = 8


class Reject(Exception):
    """A handler raises this to give its message up without further attempts. `text` goes into the dead letter."""

    def __init__(self, text: str = "") -> None:
        super().__init__(text)
        self.text = str(text)


class RetryAfter(Exception):
    """A handler raises this to get its message again after `delay`, at most a day. The attempt counts as failed."""

    def __init__(self, delay: Duration, text: str = "") -> None:
        whole_ms(delay, "delay", SETTLE_MS_MAX)
        super().__init__(delay, text)
        self.delay = delay
        self.text = str(text)


class HandlerTypeError(TypeError):
    """Ends the worker. Every message would fail in the same way, and nacks would use up their attempts."""


def refuse_deferring(handler: Callable[..., object], *, is_blocking: bool) -> None:
    """Catches what the function itself shows, before any message is taken."""
    if is_blocking and inspect.iscoroutinefunction(handler):
        raise HandlerTypeError("an async handler needs a client of skein.aio")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise HandlerTypeError("a handler cannot be a generator, because nothing would iterate over it")


async def completed(call: Awaitable[T]) -> T:
    """Awaits the call of a handler, and returns its result unless that is work which has yet to run."""
    if not inspect.isawaitable(call):
        raise HandlerTypeError(f"a handler of skein.aio must be async, but this one returned {type(call).__name__}")
    result = await call
    if result is not None and (deferred := list(_deferred_in(result, {}, 0))):
        for coroutine in filter(inspect.iscoroutine, deferred):
            coroutine.close()
        raise HandlerTypeError(
            f"the handler returned work that may not have run ({type(deferred[0]).__name__}), so its message is not "
            "acked; finish the work in the handler, or await it with a client of skein.aio"
        )
    return result


def _deferred_in(value: object, seen: dict[int, object], depth: int) -> Iterator[object]:
    if _is_deferred(value):
        yield value
    elif depth < _DEPTH_MAX and _is_container(value) and id(value) not in seen:
        seen[id(value)] = value
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _deferred_in(part, seen, depth + 1)


def _is_container(value: object) -> TypeGuard[Iterable[object]]:
    is_flat = isinstance(value, str | bytes | bytearray | memoryview | range)
    return not is_flat and isinstance(value, Mapping | Sequence | Set | ValuesView)


def _is_deferred(value: object) -> bool:
    # A publish or a settlement has been made, whether anyone awaits its outcome or not.
    if isinstance(value, Pending):
        return False
    if isinstance(value, Iterator | AsyncIterator):
        # A database's cursor, which `execute` returns, and a file iterate over work that is done.
        return inspect.isawaitable(value) or not (hasattr(value, "fetchone") or hasattr(value, "readline"))
    is_lazy = isinstance(value, concurrent.futures.Future | functools.partial)
    return is_lazy or inspect.isawaitable(value) or inspect.isroutine(value)
