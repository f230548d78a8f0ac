"""Rolling deployments that change groups from the classic protocol to KIP-848 and back, while coordinators die."""

import subprocess
import threading
from collections import Counter
from collections.abc import Callable

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from apache import SERVERS, Java
from harness import Skein, wait_until
from traffic import PARTITIONS, TOPIC, Traffic

MEMBERS = 3
COOPERATIVE = {
    "java": "org.apache.kafka.clients.consumer.CooperativeStickyAssignor",
    "librdkafka": "cooperative-sticky",
}


class Group:
    """What the members of one group report. They all run in one process, so their events are in order."""

    def __init__(self, library: str, style: str) -> None:
        self.library, self.style = library, style
        self.name = f"{library}-{style}"
        self.running: set[str] = set()
        self.owners: dict[int, str] = {}
        self.read: list[int] = []
        self.faults: list[str] = []

    def settings(self, member: int, protocol: str) -> dict[str, str]:
        settings = {
            "bootstrap.servers": SERVERS,
            "group.id": self.name,
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
            "reconnect.backoff.max.ms": "500",
        }
        if protocol == "classic":
            settings["heartbeat.interval.ms"] = "500"
        if protocol == "classic" and self.style == "cooperative":
            settings["partition.assignment.strategy"] = COOPERATIVE[self.library]
        if self.style == "static":
            settings["group.instance.id"] = str(member)
        return settings

    def note(self, member: str, event: str, value: str) -> None:
        if event == "stopped":
            self.running.remove(member)
        elif event == "assigned" and int(value) not in self.owners:
            self.owners[int(value)] = member
        elif event == "revoked" and self.owners.get(int(value)) == member:
            del self.owners[int(value)]
        elif event == "read" and self.owners.get(int(value) % PARTITIONS) == member:
            self.read.append(int(value))
        else:
            self.faults.append(f"{member} {event} {value}, with the owners {self.owners}")

    def is_balanced(self) -> bool:
        return list(Counter(self.owners.copy().values()).values()) == [PARTITIONS // MEMBERS] * MEMBERS


class Deployment:
    """Starts and stops one member of every group at a time."""

    def __init__(self, cluster: Skein, java: Java) -> None:
        groups = [Group(library, style) for library in COOPERATIVE for style in ("eager", "cooperative", "static")]
        self.groups = {group.name: group for group in groups}
        self.wanted: set[str] = set()
        command, pipe = [*java.command("proof.Members"), TOPIC], subprocess.PIPE
        with cluster.log("java").open("w") as errors:
            self.java = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, text=True)
        threading.Thread(target=self.read_java, daemon=True).start()

    def start(self, member: int, protocol: str) -> None:
        for group in self.groups.values():
            name, settings = f"{group.name}/{member}", group.settings(member, protocol)
            group.running.add(name)
            if group.library == "java":
                print(name, *map("=".join, settings.items()), file=self.java.stdin, flush=True)
            else:
                self.wanted.add(name)
                threading.Thread(target=self.consume, args=(group, name, settings), daemon=True).start()

    def stop(self, member: int) -> None:
        for name in self.groups:
            self.wanted.discard(f"{name}/{member}")
            print(f"{name}/{member}", file=self.java.stdin, flush=True)
        self.wait("stop a member", lambda group: f"{group.name}/{member}" not in group.running)

    def close(self) -> None:
        self.java.kill()
        self.wanted.clear()
        own = [group for group in self.groups.values() if group.library != "java"]
        wait_until("librdkafka to close", lambda: not any(group.running for group in own))

    def settle(self, records: int) -> None:
        wanted = set(range(records))
        self.wait("balance and read", lambda group: group.is_balanced() and wanted <= set(group.read))

    def wait(self, what: str, is_so: Callable[[Group], bool]) -> None:
        def wait_for(group: Group) -> None:
            wait_until(f"{group.name} to {what}", lambda: bool(group.faults) or is_so(group), pause_s=0.2)
            if group.faults:
                raise RuntimeError(group.faults[0])

        for group in self.groups.values():
            wait_for(group)

    def read_java(self) -> None:
        for line in self.java.stdout or ():
            self.groups[line.split("/")[0]].note(*line.rstrip().split(" ", 2))

    def consume(self, group: Group, name: str, settings: dict[str, str]) -> None:
        def on(event: str) -> Callable[[Consumer, list[TopicPartition]], None]:
            def note(_: Consumer, partitions: list[TopicPartition]) -> None:
                for partition in partitions:
                    group.note(name, event, str(partition.partition))

            return note

        consumer = Consumer({**settings, "log_level": 2})
        consumer.subscribe([TOPIC], on_assign=on("assigned"), on_revoke=on("revoked"), on_lost=on("lost"))
        while name in self.wanted:
            if (message := consumer.poll(0.2)) is not None:
                group.note(name, "failed" if message.error() else "read", (message.value() or b"").decode())
        consumer.close()
        group.note(name, "stopped", "")


def roll(cluster: Skein, deployment: Deployment, traffic: Traffic, protocol: str) -> None:
    for member in range(MEMBERS):
        deployment.stop(member)
        deployment.start(member, protocol)
        deployment.settle(traffic.sent + PARTITIONS)
        if member == 0:
            # Every group has members of both protocols, and loses its coordinator.
            for node in (1, 2, 3):
                cluster.kill(f"node-{node}")
                cluster.start(node)
                cluster.wait_ready(node)
            deployment.settle(traffic.sent + PARTITIONS)
    admin = AdminClient({"bootstrap.servers": SERVERS})

    def has_changed(group: Group) -> bool:
        described = admin.describe_consumer_groups([group.name])[group.name].result()
        return (described.type.name, described.state.name) == (protocol.upper(), "STABLE")

    deployment.wait(f"be a stable {protocol} group", has_changed)


def run(cluster: Skein, java: Java) -> bool:
    admin = AdminClient({"bootstrap.servers": SERVERS, "log_level": 2})
    admin.create_topics([NewTopic(TOPIC, PARTITIONS)])[TOPIC].result()
    deployment, traffic = Deployment(cluster, java), Traffic()
    for member in range(MEMBERS):
        deployment.start(member, "classic")
    deployment.settle(0)
    traffic.start(SERVERS)
    for protocol in ("consumer", "classic"):
        roll(cluster, deployment, traffic, protocol)
    deployment.settle(traffic.sent + PARTITIONS)
    traffic.stop()
    deployment.settle(traffic.sent)
    counts = {name: len(group.read) for name, group in deployment.groups.items()}
    deployment.close()
    print(f"{traffic.sent} records were sent; read: {counts}")
    return set(counts.values()) == {traffic.sent}
