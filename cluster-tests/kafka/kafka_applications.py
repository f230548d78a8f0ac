"""Runs the Java client, Kafka's tools, kcat, a Streams word count and a Connect worker, while leaders are killed."""

import json
import re
import subprocess
import urllib.request
from pathlib import Path

from apache import SERVERS, Java
from harness import KILLS, Killer, Skein, wait_until

CONNECT = "http://127.0.0.1:8083"
CODECS = ("gzip", "snappy", "lz4", "zstd")


class Connect:
    """A distributed worker. One connector counts into a topic, and another writes that topic to a file."""

    def __init__(self, cluster: Skein, java: Java, overrides: dict[str, str] | None = None) -> None:
        self.file = cluster.directory / "numbers"
        self.file.touch()
        settings = {
            "bootstrap.servers": SERVERS,
            "group.id": "connect",
            "listeners": CONNECT,
            "plugin.discovery": "service_load",
            "offset.flush.interval.ms": 500,
            **{f"{part}.converter": "org.apache.kafka.connect.storage.StringConverter" for part in ("key", "value")},
            **{f"{part}.storage.topic": f"connect-{part}" for part in ("config", "offset", "status")},
            **(overrides or {}),
        }
        config = cluster.directory / "connect.properties"
        config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        cluster.spawn("connect", [*java.command("org.apache.kafka.connect.cli.ConnectDistributed"), config])

    def call(self, path: str, body: dict[str, str] | None = None) -> str:
        data, headers = json.dumps(body).encode() if body else None, {"content-type": "application/json"}
        request = urllib.request.Request(CONNECT + path, data, headers, method="PUT" if body else "GET")
        try:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            return str(opener.open(request, timeout=60).read().decode())
        except OSError:
            return ""

    def start_connectors(self) -> None:
        source = {"connector.class": "proof.NumberSource"}
        sink = {"connector.class": "proof.FileSink", "topics": "numbers", "file": str(self.file)}
        wait_until("the source connector", lambda: bool(self.call("/connectors/source/config", source)))
        wait_until("the sink connector", lambda: bool(self.call("/connectors/sink/config", sink)))

    def numbers(self) -> list[str]:
        return self.file.read_text().split("\n")[:-1]

    def faults(self) -> list[str]:
        numbers, statuses = self.numbers(), self.call("/connectors?expand=status")
        faults = [] if statuses.count('"RUNNING"') == 4 else [f"Connect's connectors and tasks are {statuses}"]
        # Connect turns its producers' idempotence off, so a retry may repeat a number.
        distinct = list(dict.fromkeys(numbers))
        if distinct != [str(number) for number in range(len(distinct))]:
            faults.append("Connect has lost or reordered numbers")
        if '"next"' not in self.call("/connectors/source/offsets"):
            faults.append("Connect has stored no source offset")
        return faults


class Kcat:
    """Produces with each compression in turn, and reads everything back."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.faults: list[str] = []

    def round(self) -> None:
        codec = CODECS[len(self.lines) // 100 % len(CODECS)]
        lines = [f"key-{number}:{codec} {number}" for number in range(len(self.lines), len(self.lines) + 100)]
        self.lines += lines
        self.run("-P", "-K:", "-X", f"compression.codec={codec}", "-X", "enable.idempotence=true", lines=lines)
        if (read := self.run("-C", "-K:", "-e", "-q", "-X", "fetch.wait.max.ms=20", lines=[])) != self.lines:
            self.faults.append(f"kcat has written {len(self.lines)} lines, and read {len(read)} or others")

    def run(self, *arguments: str, lines: list[str]) -> list[str]:
        # kcat gives up if its first broker is down, whatever others it was given. Node 1 is never killed.
        command, text = ["kcat", "-b", SERVERS.split(",")[0], "-E", "-t", "lines", *arguments], "\n".join([*lines, ""])
        return subprocess.run(command, input=text, capture_output=True, text=True, timeout=120).stdout.splitlines()


def tool_faults(java: Java) -> list[str]:
    described = java.tool("TopicCommand", "--describe", "--topic", "orders")
    groups = java.tool("consumer.group.ConsumerGroupCommand", "--describe", "--group", "classic", "--group", "consumer")
    faults = []
    if len(re.findall(r"Leader: (\d)\s+Replicas: \1,\d,\d\s+Isr: [123,]+\s", described)) != 6:
        faults.append(f"kafka-topics has printed {described}")
    if len(re.findall(r"(?m)^(classic|consumer) +orders +\d +\d+ +\d+ +\d+ +\S{10}", groups)) != 12:
        faults.append(f"kafka-consumer-groups has printed {groups}")
    return faults


def run(cluster: Skein, command_line: Path, java: Java) -> bool:
    """The Java applications judge their own run, which lasts until the file `stop` exists."""
    connect, kcat = Connect(cluster, java), Kcat()
    java.tool("TopicCommand", "--create", "--topic", "orders", "--partitions", "6", "--replication-factor", "3")
    cluster.spawn("java", [*java.command("proof.Applications"), SERVERS, "stop"])
    process, log = cluster.running["java"], cluster.log("java")
    connect.start_connectors()

    def wait_for_progress() -> None:
        numbers, rounds = len(connect.numbers()), log.read_text().count("progress\n")
        wait_until("Connect", lambda: len(connect.numbers()) > numbers + 20)
        wait_until("Java", lambda: log.read_text().count("progress\n") > rounds + 1 or process.poll() is not None)

    wait_for_progress()
    faults = []
    with Killer(cluster, command_line, wait_for_progress) as killer:
        faults += tool_faults(java)
        while killer.thread.is_alive() or len(kcat.lines) < 100 * len(CODECS):
            kcat.round()
    wait_for_progress()
    listed = killer.skein("group", "list", "orders").decode()
    if "classic" not in listed or "consumer" not in listed:
        faults.append(f"skein group list has printed {listed}")
    faults += connect.faults() + kcat.faults
    (cluster.directory / "stop").touch()
    status = process.wait(timeout=180)
    print(f"{killer.kills} leaders' nodes killed; {log.read_text().splitlines()[-1]}")
    print(f"Connect: {len(connect.numbers())} records; kcat: {len(kcat.lines)}; faults: {faults}")
    return status == 0 and not faults and killer.kills == KILLS
