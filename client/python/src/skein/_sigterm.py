"""Delays SIGTERM's default action until all workers of the process have stopped."""

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ._router import log

# How long a program has to end by itself after its workers. With their 25 s, this makes Kubernetes' 30.
_EXIT_WITHIN = 5.0
_POLL_INTERVAL = 0.01


class Sigterm:
    """Takes no lock, since a signal handler may interrupt the lock's holder."""

    def __init__(self) -> None:
        self.is_received = False
        # How to stop each worker, and its event loop.
        self._workers: dict[Callable[[], None], asyncio.AbstractEventLoop] = {}
        self._catcher_count = 0

    @contextmanager
    def caught(self) -> Iterator[None]:
        """Catches the signal, if this is the main thread and the program neither handles nor ignores it."""
        is_main = threading.current_thread() is threading.main_thread()
        if not is_main or signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, self._on_signal):
            yield
            return
        if self.is_received and not self._catcher_count:
            # The program restarts its worker, so it will not end by itself.
            signal.raise_signal(signal.SIGTERM)
        self._catcher_count += 1
        signal.signal(signal.SIGTERM, self._on_signal)
        try:
            yield
        finally:
            self._catcher_count -= 1
            if not self._catcher_count:
                self._restore()
                if self.is_received:
                    timer = threading.Timer(_EXIT_WITHIN, _terminate)
                    timer.daemon = True
                    timer.start()

    @contextmanager
    def calling(self, stop: Callable[[], None]) -> Iterator[None]:
        """Registers a worker, of any thread."""
        self._workers[stop] = asyncio.get_running_loop()
        try:
            if self.is_received:
                stop()
            yield
        finally:
            del self._workers[stop]

    async def until_all_stopped(self) -> None:
        while any(loop.is_running() for loop in self._workers.copy().values()):
            await asyncio.sleep(_POLL_INTERVAL)

    def _on_signal(self, *_: object) -> None:
        if not self._catcher_count:
            # The program had saved this handler, and has put it back or called it after the last worker.
            if self._restore():
                signal.raise_signal(signal.SIGTERM)
            return
        self.is_received = True
        for stop, loop in self._workers.copy().items():
            # The loop may have been closed meanwhile.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(stop)

    def _restore(self) -> bool:
        if is_installed := signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        return is_installed


def _terminate() -> None:
    log.warning("the program still runs %g s after SIGTERM has stopped its workers, and is terminated", _EXIT_WITHIN)
    os.kill(os.getpid(), signal.SIGTERM)


sigterm = Sigterm()

if hasattr(os, "register_at_fork"):
    # multiprocessing ends its children with SIGTERM.
    os.register_at_fork(after_in_child=sigterm._restore)
