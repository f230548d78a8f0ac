"""Installs NATS and its load generator with Go, and starts a cluster with JetStream."""

import json
import os
import subprocess
from pathlib import Path
from typing import Self

from harness import Processes, answers, wait_until

SERVER = "github.com/nats-io/nats-server/v2@v2.15.3"
SERVERS = ",".join(f"127.0.0.1:{4220 + node}" for node in (1, 2, 3))


def program(tools: Path, name: str) -> Path:
    return tools / "nats" / "bin" / name


def build(tools: Path) -> None:
    server, source = program(tools, "nats-server"), Path(__file__).parent / "nats-load"
    if not server.exists():
        subprocess.run(["go", "install", SERVER], env=os.environ | {"GOBIN": str(server.parent)}, check=True)
    subprocess.run(["go", "vet"], cwd=source, check=True)
    subprocess.run(["go", "build", "-o", program(tools, "nats-load")], cwd=source, check=True)


class Nats(Processes):
    """Three servers with default settings, named 1, 2 and 3."""

    def __init__(self, tools: Path, directory: Path) -> None:
        super().__init__(directory)
        self.program = program(tools, "nats-server")

    def __enter__(self) -> Self:
        for node in (1, 2, 3):
            self.start(node)
        self.wait_ready()
        return self

    def start(self, node: int) -> None:
        routes = [f"nats://127.0.0.1:{6220 + other}" for other in (1, 2, 3)]
        settings = {
            "server_name": str(node),
            "listen": f"127.0.0.1:{4220 + node}",
            "http": f"127.0.0.1:{8220 + node}",
            "jetstream": {"store_dir": str(self.directory / f"data-{node}")},
            "cluster": {"name": "bench", "listen": f"127.0.0.1:{6220 + node}", "routes": routes},
        }
        config = self.directory / f"node-{node}.conf"
        config.write_text(json.dumps(settings, indent=1))
        self.spawn(f"node-{node}", [self.program, "--config", config])

    def wait_ready(self) -> None:
        wait_until("JetStream", lambda: all(answers(f"http://127.0.0.1:{8220 + node}/healthz") for node in (1, 2, 3)))
