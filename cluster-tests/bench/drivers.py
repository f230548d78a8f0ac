"""For each cluster: how its load generator is run, and how a leader is found, killed and brought back."""

import json
import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import apache
import jetstream
from generator import Generator
from harness import Processes, Skein, is_listening, wait_until
from loads import Load
from rabbitmq import RabbitMq
from results import VANISH

# How long a call to the command line or the declaration of one queue may take.
CALL_LIMIT_S = 60


@dataclass(frozen=True)
class Programs:
    node: Path
    command_line: Path
    amqp_load: Path
    tools: Path
    # For Skein's nodes: values in TOML, by `section.key`.
    settings: dict[str, str]

    def sections(self) -> str:
        """Returns the settings as text that continues the section `cluster`."""
        sections = {"cluster": ""}
        for name, value in self.settings.items():
            section, key = name.split(".", 1)
            sections[section] = sections.get(section, f"[{section}]\n") + f"{key} = {value}\n"
        return "".join(sections.values())


@dataclass(frozen=True)
class Span:
    """One run of a load generator."""

    # What the names of its queues begin with.
    name: str
    warm_up: int
    seconds: int
    # What happens to the leader: one of `FAULTS`.
    fault: str | None = None

    def arguments(self) -> list[str]:
        return ["--name", self.name, "--warmup", str(self.warm_up), "--seconds", str(self.seconds)]


class Driver(ABC):
    cluster: Processes
    # The part of `--jvm-warm-up` that it gets.
    jvm_share = 0.0

    def __init__(self, programs: Programs) -> None:
        self.programs = programs

    @abstractmethod
    def version(self) -> str: ...

    @abstractmethod
    def arguments(self, system: str, load: Load) -> list[str] | None:
        """Returns the generator's options for a load; `None` if the system has nothing like it."""

    @abstractmethod
    def launch(self, arguments: list[str], span: Span) -> Generator: ...

    @abstractmethod
    def restart(self, node: int) -> None: ...

    def leader(self, span: Span, begin_line: str) -> int:
        return int(begin_line.split()[1])

    def kill(self, node: int) -> None:
        self.cluster.kill(f"node-{node}")

    def process_id(self, node: int) -> int:
        return self.cluster.running[f"node-{node}"].pid

    def delete_data(self) -> None:
        for data in self.cluster.directory.glob("data*"):
            shutil.rmtree(data)

    def close(self) -> None:  # noqa: B027 (most drivers hold nothing)
        """Ends a generator that has stayed for several loads."""


class OnSkein(Driver):
    cluster: Skein

    def __init__(self, programs: Programs, directory: Path) -> None:
        super().__init__(programs)
        self.cluster = Skein(
            programs.node, directory, sections=programs.sections(), is_grpc_only=isinstance(self, SkeinGrpc)
        )

    def version(self) -> str:
        return subprocess.check_output([self.programs.node, "--version"], text=True).split()[1]

    def restart(self, node: int) -> None:
        self.cluster.start(node)
        self.cluster.wait_ready(node)

    def renew(self, name: str, value: str) -> None:
        """Replaces the cluster with an empty one that also has this setting. A client's JVM stays warm."""
        self.cluster.__exit__()
        self.delete_data()
        self.cluster.sections = replace(self.programs, settings={name: value} | self.programs.settings).sections()
        self.cluster.__enter__()

    def skein(self, *arguments: str) -> list[str]:
        # This tree's generator drives both releases, so that they get the same arrivals and the same counters.
        servers = ",".join(f"127.0.0.1:{7100 + node}" for node in self.cluster.nodes)
        return [str(self.programs.command_line), "--servers", servers, "--json", *arguments]

    def leaders(self) -> dict[str, int | None]:
        lines = subprocess.check_output(self.skein("queue", "list"), timeout=CALL_LIMIT_S).splitlines()
        return {queue["queue"]: queue["leader_node_id"] for queue in map(json.loads, lines)}

    def leader_of(self, is_wanted: Callable[[str], bool]) -> int:
        leaders = [leader for queue, leader in self.leaders().items() if is_wanted(queue)]
        if len(leaders) != 1 or not leaders[0]:
            raise RuntimeError(f"expected one queue with a leader, and found the leaders {leaders[:5]}")
        return leaders[0]


class SkeinGrpc(OnSkein):
    # What failed loads have left. `skein bench` chooses its queues' names itself.
    old_queues: frozenset[str] = frozenset()

    def arguments(self, system: str, load: Load) -> list[str]:
        return [*load.arguments(), *(["--connection-per-client"] if load.has_connection_per_client else [])]

    def launch(self, arguments: list[str], span: Span) -> Generator:
        if span.fault:
            self.old_queues = frozenset(self.leaders())
        timing = ["--warmup", f"{span.warm_up}s", "--seconds", str(span.seconds)]
        pids = [] if span.fault else ["--pids", ",".join(map(str, self.cluster.process_ids()))]
        return Generator(self.skein("bench", *arguments, *timing, *pids))

    def leader(self, span: Span, begin_line: str) -> int:
        return self.leader_of(lambda queue: queue not in self.old_queues)


class SkeinSolo(SkeinGrpc):
    def __init__(self, programs: Programs, directory: Path) -> None:
        super().__init__(programs, directory)
        self.cluster.nodes = (1,)


class ByAmqp(Driver):
    def arguments(self, system: str, load: Load) -> list[str]:
        return [*load.arguments(), *(["--amqp1"] if load.is_amqp1 else [])]

    def launch(self, arguments: list[str], span: Span) -> Generator:
        command = [str(self.programs.amqp_load), *arguments, *span.arguments(), "--marks", "--delete", "--nodes"]
        nodes = [f"127.0.0.1:{port}" for port in Skein.ports]
        if span.fault:
            # The client does not reconnect, so it uses a node that survives.
            subprocess.run([*command, nodes[0], "--declare"], check=True, timeout=CALL_LIMIT_S)
            nodes = [nodes[self.leader(span, "") % 3]]
        return Generator([*command, ",".join(nodes)])


class SkeinAmqp(OnSkein, ByAmqp):
    def leader(self, span: Span, begin_line: str) -> int:
        return self.leader_of(lambda queue: queue == f"{span.name}-0")


class Rabbit(ByAmqp):
    cluster: RabbitMq

    def __init__(self, programs: Programs, directory: Path) -> None:
        super().__init__(programs)
        self.cluster = RabbitMq(programs.tools, directory, Skein.ports)

    def version(self) -> str:
        return next((self.programs.tools / "rabbitmq-server").glob("conda-meta/rabbitmq-server-*")).name.split("-")[2]

    def leader(self, span: Span, begin_line: str) -> int:
        # The node through which the queue was declared.
        return 1

    def kill(self, node: int) -> None:
        self.cluster.kill(f"r{self.cluster.ports[node - 1]}")

    def process_id(self, node: int) -> int:
        return self.cluster.process_ids()[node - 1]

    def restart(self, node: int) -> None:
        self.cluster.start(self.cluster.ports[node - 1])
        wait_until("RabbitMQ to listen", lambda: all(map(is_listening, self.cluster.ports)))


class ByKafka(Driver):
    jvm: Generator | None = None

    def arguments(self, system: str, load: Load) -> list[str] | None:
        if load.bindings:
            return None
        words = [*load.arguments(), "--connection-per-client", str(load.has_connection_per_client)]
        # Lingering only delays a batch that cannot fill.
        if load.rate or load.window * load.producers <= load.queues:
            words += ["--producer.linger.ms", "0"]
        return words + (["--topic.flush.messages", "1"] if system == "kafka-fsync" else [])

    def launch(self, arguments: list[str], span: Span) -> Generator:
        if not (self.jvm and self.jvm.is_running()):
            command = apache.Java(self.programs.tools).command("proof.Load", ("-Xms1g", "-Xmx1g"))
            self.jvm = Generator([*command, apache.SERVERS])
        self.jvm.send(" ".join([*arguments, *span.arguments()]))
        return self.jvm

    def close(self) -> None:
        if self.jvm:
            self.jvm.kill()


class SkeinKafka(OnSkein, ByKafka):
    # Only the client has a JVM.
    jvm_share = 0.25


class Kafka(ByKafka):
    cluster: apache.Kafka
    jvm_share = 1.0

    def __init__(self, programs: Programs, directory: Path) -> None:
        super().__init__(programs)
        self.cluster = apache.Kafka(apache.Java(programs.tools), directory)

    def version(self) -> str:
        return next(self.cluster.java.out.glob("dependency/kafka-server-[0-9]*.jar")).stem.split("-")[2]

    def restart(self, node: int) -> None:
        self.cluster.start(node)
        self.cluster.wait_ready()


class Nats(Driver):
    cluster: jetstream.Nats

    def __init__(self, programs: Programs, directory: Path) -> None:
        super().__init__(programs)
        self.cluster = jetstream.Nats(programs.tools, directory)

    def version(self) -> str:
        return subprocess.check_output([self.cluster.program, "--version"], text=True).split()[1].lstrip("v")

    def arguments(self, system: str, load: Load) -> list[str]:
        return [*load.arguments(), f"--connection-per-client={load.has_connection_per_client}"]

    def launch(self, arguments: list[str], span: Span) -> Generator:
        command = [str(jetstream.program(self.programs.tools, "nats-load")), "--servers", jetstream.SERVERS]
        # A message that the dead leader took is never answered.
        resending = ["--resend-after", "100ms"] if span.fault else []
        # The client's pings take minutes to notice that its own server has vanished.
        placement = ["--avoid-leader"] if span.fault == VANISH else []
        return Generator([*command, *arguments, *span.arguments(), *resending, *placement])

    def restart(self, node: int) -> None:
        self.cluster.start(node)
        self.cluster.wait_ready()
