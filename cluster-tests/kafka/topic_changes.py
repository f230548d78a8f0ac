"""Keeps Java's and librdkafka's clients running while their topics grow, are created again, and are restored.

The expectations are the same for Skein and for Kafka: no client fails, every record is confirmed, a topic has what was
sent since it came back once and in order, and both kinds of group go on reading all of its partitions.
"""

import json
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewPartitions, NewTopic

from apache import SERVERS, Java, SingleKafka
from harness import Skein, wait_until
from running_clients import GROUP_PROTOCOLS, PRODUCER, History, JavaClients, Library, LibrdkafkaClients

# A topic that a client creates between its deletion and its restore would be in the way.
# With few shards, a topic that is created again would often get its former ones.
SKEIN_SETTINGS = "shards = 8\n[kafka]\nauto_create_topics = false"
KAFKA_SETTINGS = {"auto.create.topics.enable": "false"}
ADMIN_SETTINGS: dict[str, Any] = {"bootstrap.servers": SERVERS, "log_level": 0}

FIRST_PARTITIONS, PARTITIONS = 2, 3
SEND_EVERY_S = 0.02
LIMIT_S = 90.0

# The numbers of the records in each partition.
Log = list[list[int]]


class Brokers(Protocol):
    """What Skein and Kafka do differently."""

    # The kinds of group whose members go on when the cluster is replaced.
    surviving_protocols: tuple[str, ...]

    def back_up(self, topics: list[str]) -> None: ...

    def restore(self) -> None: ...

    def replace(self) -> None:
        """Kills the cluster, and starts an empty one with another id at the same addresses."""


class SkeinBrokers:
    surviving_protocols: tuple[str, ...] = GROUP_PROTOCOLS

    def __init__(self, cluster: Skein, command_line: Path) -> None:
        self.cluster = cluster
        self.command_line = command_line
        self.file = str(cluster.directory / "backup")
        # Shards that have had more elections than others, and than those of a new cluster.
        shards = json.loads(self.skein("cluster", "status", "--json"))["shards"]
        for shard in shards[1 : len(shards) // 2]:
            for node in "123":
                wait_until("a leadership transfer", partial(self.transfer, shard["shard_id"], node))

    def back_up(self, topics: list[str]) -> None:
        self.skein("backup", self.file)

    def restore(self) -> None:
        self.skein("restore", self.file)

    def replace(self) -> None:
        for node in (1, 2, 3):
            self.cluster.kill(f"node-{node}")
            shutil.rmtree(self.cluster.directory / f"data-{node}")
        self.cluster.__enter__()

    def transfer(self, shard: int, node: str) -> bool:
        with suppress(subprocess.CalledProcessError):
            self.skein("cluster", "transfer", str(shard), node)
            return True
        return False

    def skein(self, *arguments: str) -> bytes:
        command = [str(self.command_line), "--servers", "127.0.0.1:7101", *arguments]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout


class KafkaBrokers:
    """Kafka has no restore. Its closest match is a new topic, into which a tool writes the old records."""

    # A member of a KIP-848 group gets GROUP_ID_NOT_FOUND, which is fatal in both clients.
    surviving_protocols: tuple[str, ...] = ("classic",)

    def __init__(self, broker: SingleKafka) -> None:
        self.broker = broker
        self.counts: dict[str, list[int]] = {}

    def back_up(self, topics: list[str]) -> None:
        self.counts = {topic: [len(numbers) for numbers in read_log(topic)] for topic in topics}

    def restore(self) -> None:
        create(list(self.counts), PARTITIONS)
        producer = Producer(ADMIN_SETTINGS)
        for topic, counts in self.counts.items():
            for partition, count in enumerate(counts):
                for _ in range(count):
                    # Without a number of the running producer, between whose records these may land.
                    producer.produce(topic, "-1", partition=partition)
        producer.flush(LIMIT_S)

    def replace(self) -> None:
        self.broker.replace()


class Topic:
    """A topic with its producer, and a group of each protocol. A busy producer also sends during changes."""

    def __init__(self, name: str, library: Library, history: History) -> None:
        self.name = name
        self.library = library
        self.history = history
        self.is_busy = name.endswith("busy")
        self.sent = 0

    def send(self) -> None:
        self.library.send(self.name, self.sent)
        self.sent += 1

    def laggards(self, first: int, partitions: int) -> list[str]:
        """Returns the clients that have not seen a record from number `first` on in every partition."""
        seen = {role: self.history.of(self.name, role) for role in self.history.roles}
        reached = {role: {partition for partition, number in seen[role] if number >= first} for role in seen}
        return [f"{self.name}, {role}" for role in seen if len(reached[role]) < partitions]

    def check_log(self, first: int, end: int) -> None:
        confirmed = self.history.of(self.name, PRODUCER)
        for partition, numbers in enumerate(read_log(self.name)):
            own = [number for number in numbers if number >= 0]
            expected = sorted(number for place, number in confirmed if place == partition and first <= number < end)
            if own != sorted(set(own)) or [number for number in own if first <= number < end] != expected:
                self.history.fail(self.name, PRODUCER, f"partition {partition} has {own}, and should have {expected}")


class Check:
    def __init__(self, libraries: dict[str, Library], history: History) -> None:
        self.history = history
        self.topics = [
            Topic(f"{name}-{pace}", library, history)
            for name, library in libraries.items()
            for pace in ("idle", "busy")
        ]
        self.names = [topic.name for topic in self.topics]
        self.are_all_sending = False
        self.sending = threading.Lock()
        self.ended = threading.Event()

    def run(self, brokers: Brokers) -> None:
        create(self.names, FIRST_PARTITIONS)
        for topic in self.topics:
            for protocol in GROUP_PROTOCOLS:
                topic.library.consume(topic.name, protocol)
        threading.Thread(target=self.keep_sending, daemon=True).start()
        self.expect_progress("created", FIRST_PARTITIONS)

        administer(lambda admin: admin.create_partitions([NewPartitions(name, PARTITIONS) for name in self.names]))
        self.expect_progress("grown", PARTITIONS)
        self.expect_all_read()

        self.delete()
        # In the opposite order, so that they land in other shards.
        create(self.names[::-1], PARTITIONS)
        self.expect_progress("created again", PARTITIONS)

        brokers.back_up(self.names)
        self.expect_progress("backed up", PARTITIONS)
        self.delete()
        brokers.restore()
        self.expect_progress("restored", PARTITIONS)

        self.history.roles = (PRODUCER, *brokers.surviving_protocols)
        brokers.replace()
        brokers.restore()
        self.expect_progress("restored into a new cluster", PARTITIONS)

    def keep_sending(self) -> None:
        while not self.ended.wait(SEND_EVERY_S):
            with self.sending:
                for topic in self.topics:
                    if topic.is_busy or self.are_all_sending:
                        topic.send()

    def delete(self) -> None:
        administer(lambda admin: admin.delete_topics(self.names))

    def expect_progress(self, step: str, partitions: int) -> None:
        """Lets all producers send until every client has seen new records in every partition, and checks the logs."""
        began = time.monotonic()
        with self.sending:
            self.are_all_sending, firsts = True, {topic: topic.sent for topic in self.topics}
        self.wait(step, lambda: [late for topic in firsts for late in topic.laggards(firsts[topic], partitions)])
        with self.sending:
            self.are_all_sending, ends = False, {topic: topic.sent for topic in self.topics}
        self.wait(step, lambda: self.lacking(ends, [PRODUCER]))
        for topic in self.topics:
            topic.check_log(firsts[topic], ends[topic])
        self.raise_failures(step)
        print(f"{step}: all clients went on within {time.monotonic() - began:.1f} s", flush=True)

    def expect_all_read(self) -> None:
        ends = {topic: topic.sent for topic in self.topics}
        self.wait("grown", lambda: self.lacking(ends, GROUP_PROTOCOLS))

    def lacking(self, ends: dict[Topic, int], roles: Iterable[str]) -> list[str]:
        """Returns the clients that have not seen all records before the end."""
        return [
            f"{topic.name}, {role}"
            for topic, end in ends.items()
            for role in roles
            if not {number for _, number in self.history.of(topic.name, role)}.issuperset(range(end))
        ]

    def wait(self, step: str, waiting: Callable[[], list[str]]) -> None:
        try:
            wait_until("the clients", lambda: bool(self.history.failures) or not waiting(), LIMIT_S)
        except TimeoutError:
            self.history.failures += [f"{client}: no progress" for client in waiting()]
        self.raise_failures(step)

    def raise_failures(self, step: str) -> None:
        if self.history.failures:
            raise AssertionError("\n  ".join([f"{step}:", *list(dict.fromkeys(self.history.failures))[:20]]))


def administer(call: Callable[[AdminClient], dict[str, Future[Any]]]) -> None:
    admin = AdminClient(ADMIN_SETTINGS)
    for outcome in call(admin).values():
        outcome.result()


def create(names: list[str], partitions: int) -> None:
    """Creates the topics one after the other."""
    admin = AdminClient(ADMIN_SETTINGS)
    for name in names:
        admin.create_topics([NewTopic(name, partitions)])[name].result()


def read_log(topic: str) -> Log:
    settings: dict[str, Any] = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
    consumer = Consumer(ADMIN_SETTINGS | settings | {"fetch.wait.max.ms": 10})
    log: Log = [[] for _ in consumer.list_topics(topic, LIMIT_S).topics[topic].partitions]
    unread = set(range(len(log)))
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unread])
    while unread:
        message = consumer.poll(LIMIT_S)
        if message is None:
            raise TimeoutError(f"waited {LIMIT_S:.0f} s for the end of {topic}")
        error, partition = message.error(), message.partition() or 0
        if error is None:
            log[partition].append(int(message.value() or b""))
        elif error.code() == KafkaError._PARTITION_EOF:
            unread.discard(partition)
    consumer.close()
    return log


def run(brokers: Brokers, java: Java, scratch: Path) -> bool:
    history = History()
    libraries: dict[str, Library] = {
        "java": JavaClients(history, java, scratch / "java.log"),
        "librdkafka": LibrdkafkaClients(history, scratch / "librdkafka.log"),
    }
    check = Check(libraries, history)
    try:
        check.run(brokers)
    except AssertionError as failure:
        print(failure)
        return False
    finally:
        check.ended.set()
        for library in libraries.values():
            library.close()
    return True
