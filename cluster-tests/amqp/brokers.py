"""Starts and stops clusters of Skein and of RabbitMQ. The ports are fixed: this network has only loopback."""

import json
import os
import shutil
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

START_LIMIT_S = 120.0


def wait_until(what: str, is_so: Callable[[], bool], limit_s: float = START_LIMIT_S) -> None:
    deadline = time.monotonic() + limit_s
    while not is_so():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {limit_s:.0f} s for {what}")
        time.sleep(0.05)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def peer_program(tools: Path, name: str) -> str:
    """Returns a program of conda-forge's package of that name, which is installed if it is missing."""
    prefix = tools / name
    if not (prefix / "bin" / name).exists():
        package = {"rabbitmq-server": "rabbitmq-server=4.2"}.get(name, name)
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", package], check=True)
    return str(prefix / "bin" / name)


class Processes:
    """Processes that end with the block, with all that they have started."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        directory.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: type[BaseException] | BaseException | TracebackType | None) -> None:
        for name in list(self.running):
            self.kill(name)

    def spawn(self, name: str, command: Sequence[str | Path], variables: dict[str, str] | None = None) -> None:
        with self.log(name).open("ab") as log:
            self.running[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env=os.environ | (variables or {}),
                start_new_session=True,
            )

    def kill(self, name: str) -> None:
        process = self.running.pop(name)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"


class Certificates:
    """A CA, a certificate for each of three nodes, and one for a client."""

    def __init__(self, node_program: Path, directory: Path) -> None:
        self.directory = directory
        init = ["init", "--san", "localhost,127.0.0.1", "--out", str(directory)]
        client = ["certificate", "--user", "client", "--ca", str(directory), "--out", str(directory)]
        for arguments in (init, client):
            subprocess.run([node_program, *arguments], check=True, capture_output=True)


class Skein(Processes):
    """Three nodes with default settings. With certificates they speak TLS as well, on the same ports."""

    name = "skein"
    ports = (5672, 5673, 5674)
    tls_port = 5672

    def __init__(self, program: Path, directory: Path, certificates: Certificates | None = None) -> None:
        super().__init__(directory)
        self.program = program
        self.certificates = certificates

    def __enter__(self) -> Self:
        for node in (1, 2, 3):
            self.start(node)
        for node in (1, 2, 3):
            self.wait_ready(node)
        return self

    def start(self, node: int) -> None:
        members = "".join(
            f'{{ node_id = {n}, grpc = "127.0.0.1:{7100 + n}", http = "127.0.0.1:{7200 + n}" }},\n' for n in (1, 2, 3)
        )
        text = f"""node_id = {node}
data_dir = {json.dumps(str(self.directory / f"data-{node}"))}
[listen]
grpc = "127.0.0.1:{7100 + node}"
http = "127.0.0.1:{7200 + node}"
amqp = "127.0.0.1:{self.ports[node - 1]}"
[cluster]
members = [{members}]
"""
        if self.certificates:
            files = {
                "cert": f"node-{node}/node.crt",
                "key": f"node-{node}/node.key",
                "ca": "ca.crt",
                "client_ca": "ca.crt",
            }
            text += '[tls]\nmode = "allow"\n'
            text += "".join(f"{key} = {json.dumps(str(self.certificates.directory / f))}\n" for key, f in files.items())
        config = self.directory / f"node-{node}.toml"
        config.write_text(text)
        self.spawn(f"node-{node}", [self.program, "run", "--config", config])

    def wait_ready(self, node: int) -> None:
        def is_ready() -> bool:
            if self.running[f"node-{node}"].poll() is not None:
                raise RuntimeError(self.log(f"node-{node}").read_text())
            try:
                opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
                return bool(opener.open(f"http://127.0.0.1:{7200 + node}/readyz", timeout=5).status == 200)
            except OSError:
                return False

        wait_until(f"node {node}", is_ready)

    def process_ids(self) -> list[int]:
        return [process.pid for process in self.running.values()]


class RabbitMq(Processes):
    """One node or three, with default settings."""

    name = "rabbitmq"
    tls_port = 5671

    def __init__(
        self, tools: Path, directory: Path, ports: Sequence[int], certificates: Certificates | None = None
    ) -> None:
        super().__init__(directory)
        self.program = Path(peer_program(tools, "rabbitmq-server"))
        self.ports = tuple(ports)
        self.certificates = certificates

    def __enter__(self) -> Self:
        path = f"{self.program.parent}:{os.environ['PATH']}"
        # Erlang would start one that outlives us.
        self.spawn("epmd", [shutil.which("epmd", path=path) or "epmd"])
        for port in self.ports:
            self.start(port, path)
            # The first node writes the cookie that all share. It listens only once it has found the others.
            wait_until("RabbitMQ to start", (self.directory / f"{port}.pid").exists)
        wait_until("RabbitMQ to listen", lambda: all(map(is_listening, self.ports)))
        return self

    def start(self, port: int, path: str) -> None:
        lines = [f"listeners.tcp.1 = 127.0.0.1:{port}", "cluster_formation.peer_discovery_backend = classic_config"]
        lines += [f"cluster_formation.classic_config.nodes.{other} = r{other}@localhost" for other in self.ports]
        if self.certificates:
            files = {"cacertfile": "ca.crt", "certfile": "node-1/node.crt", "keyfile": "node-1/node.key"}
            lines += [f"ssl_options.{key} = {self.certificates.directory / file}" for key, file in files.items()]
            lines += [f"listeners.ssl.1 = 127.0.0.1:{self.tls_port}", "ssl_options.verify = verify_peer"]
            lines += ["ssl_options.fail_if_no_peer_cert = false"]
        config = self.directory / f"{port}.conf"
        config.write_text("\n".join(lines) + "\n")
        variables = {
            "PATH": path,
            "HOME": str(self.directory),
            "RABBITMQ_NODENAME": f"r{port}@localhost",
            "RABBITMQ_DIST_PORT": str(20000 + port),
            "RABBITMQ_CONFIG_FILE": str(config),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.directory / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.directory / "data"),
            "RABBITMQ_LOG_BASE": str(self.directory / "logs"),
            "RABBITMQ_PID_FILE": str(self.directory / f"{port}.pid"),
        }
        self.spawn(f"r{port}", [self.program], variables)

    def process_ids(self) -> list[int]:
        return [int((self.directory / f"{port}.pid").read_text()) for port in self.ports]
