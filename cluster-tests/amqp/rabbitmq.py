"""Starts and stops a cluster of RabbitMQ."""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from harness import Certificates, Processes, is_listening, peer_program, wait_until


class RabbitMq(Processes):
    """One node or three, with default settings."""

    name = "rabbitmq"
    tls_port = 5671
    plugins: tuple[str, ...] = ("rabbitmq_consistent_hash_exchange",)
    # A directory with plugins that RabbitMQ does not ship.
    more_plugins: Path | None = None

    def __init__(
        self, tools: Path, directory: Path, ports: Sequence[int], certificates: Certificates | None = None
    ) -> None:
        super().__init__(directory)
        self.program = Path(peer_program(tools, "rabbitmq-server"))
        self.path = f"{self.program.parent}:{os.environ['PATH']}"
        self.ports = tuple(ports)
        self.certificates = certificates

    def __enter__(self) -> Self:
        # Erlang would start one that outlives us.
        self.spawn("epmd", [shutil.which("epmd", path=self.path) or "epmd"])
        for port in self.ports:
            self.start(port)
            # The first node writes the cookie that all share. It listens only once it has found the others.
            wait_until("RabbitMQ to start", (self.directory / f"{port}.pid").exists)
        wait_until("RabbitMQ to listen", lambda: all(map(is_listening, self.ports)))
        return self

    def start(self, port: int) -> None:
        lines = [f"listeners.tcp.1 = 127.0.0.1:{port}", "cluster_formation.peer_discovery_backend = classic_config"]
        lines += [f"cluster_formation.classic_config.nodes.{other} = r{other}@localhost" for other in self.ports]
        if self.certificates:
            files = {"cacertfile": "ca.crt", "certfile": "node-1/node.crt", "keyfile": "node-1/node.key"}
            lines += [f"ssl_options.{key} = {self.certificates.directory / file}" for key, file in files.items()]
            lines += [f"listeners.ssl.1 = 127.0.0.1:{self.tls_port}", "ssl_options.verify = verify_peer"]
            lines += ["ssl_options.fail_if_no_peer_cert = false"]
        config = self.directory / f"{port}.conf"
        config.write_text("\n".join(lines) + "\n")
        (self.directory / "plugins").write_text(f"[{','.join(self.plugins)}].")
        variables = {
            "PATH": self.path,
            "HOME": str(self.directory),
            "RABBITMQ_NODENAME": f"r{port}@localhost",
            "RABBITMQ_DIST_PORT": str(20000 + port),
            "RABBITMQ_CONFIG_FILE": str(config),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.directory / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.directory / "data"),
            "RABBITMQ_LOG_BASE": str(self.directory / "logs"),
            "RABBITMQ_PID_FILE": str(self.directory / f"{port}.pid"),
        }
        if self.more_plugins:
            variables["RABBITMQ_PLUGINS_DIR"] = (
                f"{self.program.parents[1] / 'lib/rabbitmq/plugins'}:{self.more_plugins}"
            )
        self.spawn(f"r{port}", [self.program], variables)

    def process_ids(self) -> list[int]:
        return [int((self.directory / f"{port}.pid").read_text()) for port in self.ports]
