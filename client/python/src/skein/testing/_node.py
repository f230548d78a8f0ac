"""Runs a cluster of one real node. `skein-node dev` would take the default ports, where other programs look."""

import http.client
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Self

# A node is ready within a second on an idle machine.
_START_TIMEOUT = 60.0
_POLL_INTERVAL = 0.02
# Another program may take a free port before the node does.
_START_ATTEMPTS = 3
_HOST = "127.0.0.1"


class Node:
    """In `with`, runs a node on free ports without TLS or logins, and deletes its data at the end.

    `program` defaults to SKEIN_NODE_BIN, or else `skein-node` on the PATH.
    """

    # The host and port for `connect`.
    address: str

    def __init__(self, program: str | os.PathLike[str] | None = None) -> None:
        name = os.fspath(program or os.environ.get("SKEIN_NODE_BIN") or "skein-node")
        if (found := shutil.which(name)) is None:
            raise FileNotFoundError(f"there is no program {name!r}; put skein-node on the PATH, or set SKEIN_NODE_BIN")
        self._program = found

    def __enter__(self) -> Self:
        for _ in range(_START_ATTEMPTS):
            with ExitStack() as stack:
                directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="skein-")))
                if self._start(directory, stack):
                    self._cleanup = stack.pop_all()
                    return self
                output = (directory / "node.log").read_text("utf-8", "replace")
            if "in use" not in output:
                break
        raise RuntimeError(f"{self._program} did not become ready; its output:\n{output}")

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def _start(self, directory: Path, stack: ExitStack) -> bool:
        with socket.create_server((_HOST, 0)) as first, socket.create_server((_HOST, 0)) as second:
            self.address, http_address = (f"{_HOST}:{each.getsockname()[1]}" for each in (first, second))
        config = directory / "node.toml"
        config.write_text(
            f"node_id = 1\ndata_dir = {json.dumps(str(directory / 'data'), ensure_ascii=False)}\n"
            f'[listen]\ngrpc = "{self.address}"\nhttp = "{http_address}"\n'
            f'[cluster]\nmembers = [{{ node_id = 1, grpc = "{self.address}", http = "{http_address}" }}]\n',
            "utf-8",
        )
        # These would override the configuration.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("SKEIN_")}
        with open(directory / "node.log", "wb") as log:
            command = [self._program, "run", "--config", str(config)]
            process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        stack.callback(process.wait)
        stack.callback(process.kill)
        deadline = time.monotonic() + _START_TIMEOUT
        while process.poll() is None and time.monotonic() < deadline:
            if _is_ready(http_address):
                return True
            time.sleep(_POLL_INTERVAL)
        return False


def _is_ready(address: str) -> bool:
    try:
        with closing(http.client.HTTPConnection(address, timeout=5)) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == http.HTTPStatus.OK
    except (OSError, http.client.HTTPException):
        return False
