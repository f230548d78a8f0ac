"""Runs the handlers of `process` and `serve`, and notices those that return before they have done their work."""

import concurrent.futures
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ._outcome import Pending

T = TypeVar("T")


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
    parts = result if isinstance(result, list | tuple | set) else [result]
    if deferred := [part for part in parts if _is_deferred(part)]:
        for coroutine in filter(inspect.iscoroutine, deferred):
            coroutine.close()
        raise HandlerTypeError(
            f"the handler returned work that may not have run ({type(deferred[0]).__name__}), so its message is not "
            "acked; finish the work in the handler, or await it with a client of skein.aio"
        )
    return result


def _is_deferred(value: object) -> bool:
    # A publish or a settlement has been made, whether anyone awaits its outcome or not.
    if isinstance(value, Pending):
        return False
    is_lazy = isinstance(value, concurrent.futures.Future | functools.partial | map | filter)
    return is_lazy or any(
        is_kind(value) for is_kind in (inspect.isawaitable, inspect.isgenerator, inspect.isasyncgen, inspect.isroutine)
    )
