"""Consumers of Java and librdkafka fetch from the follower in their rack, and from the leader while that is unfit."""

import re
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from confluent_kafka import Producer

from apache import SERVERS, Java
from harness import Skein, http, wait_until
from running_clients import History, JavaClients, LibrdkafkaClients

TOPIC = "orders"
# Enough for a fetch session.
PARTITIONS = 64
SKEIN_SETTINGS = f"shards = 2\n[kafka]\ndefault_partitions = {PARTITIONS}"
LEADER, FOLLOWER = 1, 3
# Clients ask the leader again after metadata.max.age.ms, which must not be what brings them back.
CONSUMERS = {"client.rack": f"zone-{FOLLOWER}", "isolation.level": "read_committed", "metadata.max.age.ms": 900_000}
# The group protocols of Java and of librdkafka.
ROLES = ("classic", "consumer")


class Load:
    """Rounds of an aborted and a committed transaction, each with a record in every partition."""

    def __init__(self) -> None:
        self.history = History()
        self.rounds = 0
        self.producer = Producer({"bootstrap.servers": SERVERS, "transactional.id": "load", "log_level": 0})
        self.producer.init_transactions(60)
        self.producer.list_topics(TOPIC, 60)

    def round(self) -> int:
        """Returns how many records the leader has delivered meanwhile."""
        before = delivered(LEADER)
        for number, end in ((-1, self.producer.abort_transaction), (self.rounds, self.producer.commit_transaction)):
            self.producer.begin_transaction()
            for partition in range(PARTITIONS):
                self.producer.produce(TOPIC, str(number), partition=partition)
            self.producer.flush(60)
            end(60)
        self.rounds += 1
        wait_until("the consumers", lambda: all(map(self.has_read_all, ROLES)))
        return delivered(LEADER) - before

    def has_read_all(self, role: str) -> bool:
        expected = [(partition, number) for partition in range(PARTITIONS) for number in range(self.rounds)]
        read = sorted(self.history.of(TOPIC, role), key=lambda record: record[0])
        if self.history.failures or (len(read) >= len(expected) and read != expected):
            raise AssertionError(f"{role}: {self.history.failures or read}")
        return read == expected

    def wait_served_by(self, node: int, when: str) -> None:
        by_leader = range(len(ROLES) * PARTITIONS, 1 << 30) if node == LEADER else range(1)
        wait_until(f"node {node} to serve {when}", lambda: self.round() in by_leader)
        print(f"node {node} serves {when}", flush=True)


def delivered(node: int) -> int:
    return sum(map(int, re.findall(r"^skein_messages_delivered_total\S* (\d+)", http(node, "/metrics"), re.M)))


@contextmanager
def cut_off(_: Skein) -> Iterator[None]:
    """Drops all packets of its peers' connections to the follower, in this program's own network."""
    rule = f"priority 0 ipproto tcp dport {7100 + FOLLOWER} blackhole"
    for change in ("add priority 1 table local", "del priority 0 table local", f"add {rule}"):
        subprocess.run(["ip", "rule", *change.split()], check=True)
    yield
    subprocess.run(["ip", "rule", "del", *rule.split()], check=True)


@contextmanager
def sick(cluster: Skein) -> Iterator[None]:
    """The follower runs only in brief bursts, so it also lags."""
    process, is_over = cluster.running[f"node-{FOLLOWER}"], threading.Event()

    def starve() -> None:
        while not is_over.wait(0.05):
            process.send_signal(signal.SIGSTOP)
            is_over.wait(0.6)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=starve, daemon=True)
    thread.start()
    yield
    is_over.set()
    thread.join()


def run(cluster: Skein, command_line: Path, java: Java) -> bool:
    """Each committed record is read once, in order, and no other."""

    def skein(*arguments: str) -> None:
        command = [str(command_line), "--servers", "127.0.0.1:7101", "cluster", *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    for node in ("2", "3"):
        skein("drain", node)
    load = Load()
    with (
        closing(JavaClients(load.history, java, cluster.log("java"), CONSUMERS)) as javas,
        closing(LibrdkafkaClients(load.history, cluster.log("librdkafka"), CONSUMERS)) as natives,
    ):
        javas.consume(TOPIC, ROLES[0])
        natives.consume(TOPIC, ROLES[1])
        load.wait_served_by(FOLLOWER, "at first")
        for fault in (cut_off, sick):
            with fault(cluster):
                load.wait_served_by(LEADER, f"while the follower is {fault.__name__}")
            load.wait_served_by(FOLLOWER, "again")
        skein("remove", str(FOLLOWER))
        load.wait_served_by(LEADER, "once the follower has lost its replicas")
    return True
