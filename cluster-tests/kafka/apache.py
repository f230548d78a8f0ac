"""Runs Apache Kafka's brokers and tools, and our Java applications. Maven fetches them."""

import base64
import fcntl
import os
import shutil
import subprocess
from pathlib import Path
from typing import Self

from harness import Processes, Skein, is_listening, wait_until

HERE = Path(__file__).parent
SERVERS = ",".join(f"127.0.0.1:{port}" for port in Skein.kafka_ports)

# For programs that are not measured: they start in half the time.
QUICK = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m")


class Java:
    """The class path of a Maven project: by default, Kafka and our applications."""

    def __init__(self, tools: Path, project: str = "java", parent: Path = HERE) -> None:
        self.project = parent / project
        self.out = tools / project

    def build(self) -> None:
        self.out.mkdir(parents=True, exist_ok=True)
        with (self.out / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            built, sources = self.out / "built", self.project.rglob("*")
            if not built.exists() or built.stat().st_mtime < max(source.stat().st_mtime for source in sources):
                command = ["mvn", "-B", "-q", "-f", str(self.project / "pom.xml"), f"-Dout={self.out}"]
                subprocess.run([*command, "compile", "dependency:copy-dependencies"], check=True)
                built.touch()

    def command(self, main: str, options: tuple[str, ...] = QUICK) -> list[str]:
        return ["java", *options, "-cp", f"{self.out / 'classes'}:{self.out / 'dependency'}/*", main]

    def tool(self, name: str, *arguments: str) -> str:
        """Runs one of Kafka's command line tools, and returns what it prints."""
        command = [*self.command(f"org.apache.kafka.tools.{name}"), "--bootstrap-server", SERVERS, *arguments]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
        if ran.returncode != 0:
            raise RuntimeError(f"{name} {arguments} has failed: {ran.stdout}{ran.stderr}")
        return ran.stdout


class Kafka(Processes):
    """Three brokers that are controllers too, with the heap of Kafka's start script, on Skein's ports."""

    name = "kafka"
    jvm_options: tuple[str, ...] = ("-Xms1g", "-Xmx1g", "-XX:+UseG1GC")

    def __init__(self, java: Java, directory: Path, partitions: int = 1, extra: dict[str, str] | None = None) -> None:
        super().__init__(directory)
        self.java = java
        self.partitions = partitions
        self.extra = extra or {}

    def __enter__(self) -> Self:
        for node, port in enumerate(Skein.kafka_ports, 1):
            settings = {
                "process.roles": "broker,controller",
                "node.id": node,
                "log.dirs": self.directory / f"data-{node}",
                "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{9190 + node}",
                "controller.listener.names": "CONTROLLER",
                "controller.quorum.voters": ",".join(f"{n}@127.0.0.1:{9190 + n}" for n in (1, 2, 3)),
                "default.replication.factor": 3,
                "min.insync.replicas": 2,
                "num.partitions": self.partitions,
                # Deleted topics give their space back at once.
                "log.segment.delete.delay.ms": 0,
                **self.extra,
            }
            config = self.directory / f"node-{node}.properties"
            config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
            arguments = ["format", "-t", "c2tlaW4tY29tcGFyaXNvbg", "-c", str(config)]
            subprocess.run([*self.java.command("kafka.tools.StorageTool"), *arguments], check=True, capture_output=True)
            self.start(node)
        self.wait_ready()
        return self

    def start(self, node: int) -> None:
        command = self.java.command("kafka.Kafka", self.jvm_options)
        self.spawn(f"node-{node}", [*command, self.directory / f"node-{node}.properties"])

    def wait_ready(self) -> None:
        wait_until("Kafka to listen", lambda: all(map(is_listening, Skein.kafka_ports)))
        wait_until("all brokers", lambda: self.java.tool("BrokerApiVersionsCommand").count("(id: ") == 3)


class SingleKafka(Processes):
    """One broker that starts quickly, by default on Skein's first port."""

    def __init__(self, java: Java, directory: Path, settings: dict[str, str], port: int = Skein.kafka_ports[0]) -> None:
        super().__init__(directory)
        self.java = java
        self.settings = settings
        self.port = port

    def __enter__(self) -> Self:
        port, config = self.port, self.directory / "node.properties"
        settings = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "log.dirs": self.directory / "data",
            "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:9191",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": "1@127.0.0.1:9191",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            **self.settings,
        }
        config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        cluster_id = base64.urlsafe_b64encode(b"kafka" + os.urandom(11)).decode().rstrip("=")
        arguments = ["format", "-t", cluster_id, "-c", str(config)]
        subprocess.run([*self.java.command("kafka.tools.StorageTool"), *arguments], check=True, capture_output=True)
        self.spawn("node", [*self.java.command("kafka.Kafka"), config])
        wait_until("Kafka to listen", lambda: is_listening(port))
        return self

    def replace(self) -> None:
        """Kills the broker, and starts an empty one with another cluster id."""
        self.kill("node")
        shutil.rmtree(self.directory / "data")
        self.__enter__()
