"""Runs a load generator, and reads its lines within a time limit."""

import contextlib
import os
import queue
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence


class Generator:
    def __init__(self, command: Sequence[str]) -> None:
        # A backtrace would push the reason out of the last lines.
        pipe, variables = subprocess.PIPE, os.environ | {"RUST_BACKTRACE": "0"}
        self.process = subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True, env=variables
        )
        # Generators print a few lines a second, unless they fail.
        self.output: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self.last_lines: deque[str] = deque(maxlen=3)
        # Also if `lines` has not yielded it yet.
        self.newest_line = ""
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        for line in self.process.stdout or []:
            self.newest_line = line.strip()
            self.output.put(self.newest_line)
        self.output.put(None)

    def send(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def lines(self, limit_s: float) -> Iterator[str]:
        """Yields lines up to `done`, or until the program ends."""
        deadline = time.monotonic() + limit_s
        with contextlib.suppress(queue.Empty):
            while (left := deadline - time.monotonic()) > 0:
                line = self.output.get(timeout=left)
                if line == "done":
                    return
                if line is None:
                    if self.process.wait() != 0:
                        raise RuntimeError(" / ".join(self.last_lines))
                    return
                self.last_lines.append(line)
                yield line
        raise TimeoutError(f"not finished after {limit_s:.0f} s")

    def is_running(self) -> bool:
        return self.process.poll() is None

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
