"""Starts, kills and measures nodes for the checks with outside clients. Ports are fixed: the network is our own."""

import json
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

START_LIMIT_S = 120.0
KILLS = 4

# Set for the second run of this program, which has a network of its own.
ISOLATED = "SKEIN_AMQP_ISOLATED"


def isolate() -> None:
    """Starts again with only loopback: fixed ports are free there, and nothing else can be reached. Whatever is left
    of the processes ends with the first one."""
    as_root = [] if os.getuid() == 0 else ["--map-root-user"]
    namespaces = ["unshare", *as_root, "--net", "--pid", "--mount-proc", "--kill-child"]
    script = 'ip link set lo up && "$@"'
    os.execvpe(
        "unshare", [*namespaces, "sh", "-c", script, "sh", sys.executable, *sys.argv], os.environ | {ISOLATED: "1"}
    )


def disk_mb_per_s(directory: Path) -> float:
    block, count, begun = bytes(1 << 20), 256, time.monotonic()
    with open(directory / "disk", "wb", buffering=0) as file:
        for _ in range(count):
            file.write(block)
            os.fdatasync(file)
    return count * len(block) / 1e6 / (time.monotonic() - begun)


def resident_kib(process_ids: Sequence[int]) -> int:
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in process_ids)
    return pages * resource.getpagesize() // 1024


def cpu_seconds(process_ids: Sequence[int]) -> float:
    # The fields utime and stime. The name before them may contain anything.
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13] for pid in process_ids]
    return sum(int(ticks) for pair in fields for ticks in pair) / os.sysconf("SC_CLK_TCK")


def allow_all_files() -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))


def answers(url: str) -> bool:
    try:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return bool(opener.open(url, timeout=5).status == 200)
    except OSError:
        return False


def http(node: int, path: str, body: str | None = None) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{7200 + node}{path}", body.encode() if body else None, 120) as response:
        return str(response.read(), "utf-8")


def wait_until(what: str, is_so: Callable[[], bool], limit_s: float = START_LIMIT_S, pause_s: float = 0.05) -> None:
    deadline = time.monotonic() + limit_s
    while not is_so():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {limit_s:.0f} s for {what}")
        time.sleep(pause_s)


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

    def process_ids(self) -> list[int]:
        return [process.pid for process in self.running.values()]

    def evict_data(self) -> None:
        """Takes the nodes' data files, and no others, out of the page cache."""
        # Dirty pages would stay.
        os.sync()
        for data in self.directory.glob("data*"):
            for path in (Path(folder, name) for folder, _, names in os.walk(data) for name in names):
                # A node may delete a file meanwhile.
                with suppress(FileNotFoundError), path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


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
    nodes: tuple[int, ...] = (1, 2, 3)
    # A node adds its id to these ports.
    grpc_base, http_base = 7100, 7200
    tls_port = 5672
    kafka_ports = (9092, 9093, 9094)

    def __init__(
        self,
        program: Path,
        directory: Path,
        certificates: Certificates | None = None,
        sections: str = "",
        is_grpc_only: bool = False,
        has_zones: bool = False,
    ) -> None:
        super().__init__(directory)
        self.program = program
        self.certificates = certificates
        self.sections = sections
        self.is_grpc_only = is_grpc_only
        self.has_zones = has_zones

    def __enter__(self) -> Self:
        for node in self.nodes:
            self.start(node)
        for node in self.nodes:
            self.wait_ready(node)
        return self

    def start(self, node: int) -> None:
        members = "".join(
            f'{{ node_id = {n}, grpc = "127.0.0.1:{self.grpc_base + n}", http = "127.0.0.1:{self.http_base + n}" }},\n'
            for n in self.nodes
        )
        listeners = f'amqp = "127.0.0.1:{self.ports[node - 1]}"\nkafka = "127.0.0.1:{self.kafka_ports[node - 1]}"'
        text = f"""node_id = {node}
data_dir = {json.dumps(str(self.directory / f"data-{node}"))}
[listen]
grpc = "127.0.0.1:{self.grpc_base + node}"
http = "127.0.0.1:{self.http_base + node}"
{"" if self.is_grpc_only else listeners}
[cluster]
members = [{members}]
{self.sections}
"""
        if self.has_zones:
            text += f'[node]\nzone = "zone-{node}"\n'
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
            return answers(f"http://127.0.0.1:{self.http_base + node}/readyz?exclude=standby")

        wait_until(f"node {node}", is_ready)


class Killer:
    """Moves every leader to node 2 or 3, kills that node, and starts it again: `KILLS` times."""

    def __init__(self, cluster: Skein, command_line: Path, before_each: Callable[[], None] = lambda: None) -> None:
        self.before_each = before_each
        self.cluster = cluster
        self.command_line = command_line
        self.kills = 0
        self.thread = threading.Thread(target=self.run)

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *_: type[BaseException] | BaseException | TracebackType | None) -> None:
        self.thread.join()

    def skein(self, *arguments: str) -> bytes:
        command = [str(self.command_line), "--servers", "127.0.0.1:7101", *arguments]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout

    def run(self) -> None:
        for kill in range(KILLS):
            self.before_each()
            victim = 2 + kill % 2
            self.skein("cluster", "rolling-check", "--wait", "60s")
            for shard in json.loads(self.skein("cluster", "status", "--json"))["shards"]:
                self.skein("cluster", "transfer", str(shard["shard_id"]), str(victim))
            self.cluster.kill(f"node-{victim}")
            self.cluster.start(victim)
            self.cluster.wait_ready(victim)
            self.kills += 1
