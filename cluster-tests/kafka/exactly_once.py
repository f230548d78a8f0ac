"""Runs Streams, a Connect source and Flink with transactions, while they and the leaders are killed."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pika
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from apache import SERVERS, Java
from harness import KILLS, Killer, Skein, wait_until
from kafka_applications import Connect

CLIENT = {"bootstrap.servers": SERVERS, "log_level": "2"}
PARTITIONS = 3
WORDS = [f"word-{number}" for number in range(10)]
CALL_LIMIT_S = 90

CONNECT_SETTINGS = {
    "exactly.once.source.support": "enabled",
    "offset.storage.partitions": "3",
    # A worker that has crashed is replaced soon.
    "scheduled.rebalance.max.delay.ms": "0",
    "session.timeout.ms": "6000",
    "heartbeat.interval.ms": "1000",
}


def create_topic(name: str) -> None:
    admin = AdminClient({**CLIENT})
    admin.create_topics([NewTopic(name, PARTITIONS)])[name].result(CALL_LIMIT_S)


def write_words(stop: threading.Event) -> list[str]:
    """Aborts and commits all words in turn, in librdkafka's old protocol. Returns the counts to expect."""
    producer, rounds = Producer({**CLIENT, "transactional.id": "words"}), 0
    producer.init_transactions(CALL_LIMIT_S)
    while not stop.wait(0.1):
        for end in (producer.abort_transaction, producer.commit_transaction):
            producer.begin_transaction()
            for number, word in enumerate(WORDS):
                producer.produce("words", word, partition=number % PARTITIONS)
            producer.flush(CALL_LIMIT_S)
            end(CALL_LIMIT_S)
        rounds += 1
    return [f"{word} {count + 1}" for word in WORDS for count in range(rounds)]


class Output:
    """A topic with results, whose committed records are read while it is written."""

    def __init__(self, topic: str) -> None:
        create_topic(topic)
        self.topic = topic
        self.values: list[str] = []
        self.partitions = [TopicPartition(topic, index, OFFSET_BEGINNING) for index in range(PARTITIONS)]
        self.consumer = Consumer({**CLIENT, "group.id": topic, "auto.offset.reset": "error"})
        self.consumer.assign(self.partitions)

    def read(self) -> int:
        for message in self.consumer.consume(10_000, 0.05):
            if message.error():
                raise RuntimeError(f"{self.topic}: {message.error()}")
            self.values.append((message.value() or b"").decode())
        return len(self.values)

    def wait_for(self, count: int) -> None:
        wait_until(f"{count} records of {self.topic}", lambda: self.read() >= count)

    def is_at_end(self) -> bool:
        """Whether the reader has passed every offset, so that no transaction is open."""
        self.read()
        ends = Consumer({**CLIENT, "group.id": "ends", "isolation.level": "read_uncommitted"})
        positions = self.consumer.position(self.partitions)
        return all(max(at.offset, 0) == ends.get_watermark_offsets(at, CALL_LIMIT_S)[1] for at in positions)

    def by_amqp(self) -> list[str]:
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", Skein.ports[0])) as connection:
            values: list[str] = []
            channel = connection.channel()
            channel.basic_consume(self.topic, lambda *delivery: values.append(delivery[3].decode()), auto_ack=True)

            def has_all() -> bool:
                connection.sleep(0.2)
                return len(values) >= len(self.values)

            wait_until(f"{self.topic} through AMQP", has_all)
            return values

    def is_exact(self, killer: Killer, expected: list[str]) -> bool:
        self.wait_for(len(expected))
        wait_until(f"the end of {self.topic}", self.is_at_end)
        by_grpc = killer.skein("consume", self.topic, "--group", "grpc").decode().splitlines()
        read = {"Kafka": self.values, "gRPC": by_grpc, "AMQP": self.by_amqp()}
        wrong = {protocol: len(values) for protocol, values in read.items() if sorted(values) != sorted(expected)}
        print(f"{self.topic}: {len(expected)} records, {killer.kills} nodes killed; read wrongly by: {wrong}")
        return not wrong and killer.kills == KILLS


def disturb(killer: Killer, outputs: list[Output], crash: Callable[[], None]) -> list[str]:
    """Writes words while leaders are killed, and then the applications. Returns the counts to expect."""

    def wait_for_progress() -> None:
        if writing.done():
            writing.result()
        for output in outputs:
            output.wait_for(output.read() + 5 * len(WORDS))

    stop, killer.before_each = threading.Event(), wait_for_progress
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write_words, stop)
        try:
            killer.run()
            wait_for_progress()
            crash()
            wait_for_progress()
        finally:
            stop.set()
        return writing.result()


def run(cluster: Skein, command_line: Path, java: Java) -> bool:
    create_topic("words")
    killer, counts, numbers = Killer(cluster, command_line), Output("counts"), Output("numbers")

    def start() -> Connect:
        cluster.spawn("streams", [*java.command("proof.ExactCount"), SERVERS])
        return Connect(cluster, java, CONNECT_SETTINGS)

    def crash() -> None:
        cluster.kill("streams")
        cluster.kill("connect")
        start()

    connect = start()
    source = {"connector.class": "proof.NumberSource", "transaction.boundary": "interval"}
    wait_until("the source connector", lambda: bool(connect.call("/connectors/source/config", source)))
    expected = disturb(killer, [counts, numbers], crash)
    # A worker that shuts down ends its transaction.
    cluster.running["connect"].terminate()
    cluster.running["connect"].wait(CALL_LIMIT_S)
    wait_until("the last numbers", numbers.is_at_end)
    counted = [str(number) for number in range(len(numbers.values))]
    return all([counts.is_exact(killer, expected), numbers.is_exact(killer, counted)])


def run_flink(cluster: Skein, command_line: Path, flink: Java) -> bool:
    create_topic("words")
    killer, outputs = Killer(cluster, command_line), [Output("incrementing"), Output("pooling")]
    command = [*flink.command("proof.FlinkCount"), SERVERS]

    def crash() -> None:
        cluster.kill("flink")
        complete = (file.parent for file in cluster.directory.glob("checkpoints/*/chk-*/_metadata"))
        cluster.spawn("flink", [*command, max(complete, key=lambda path: int(path.name.removeprefix("chk-")))])

    cluster.spawn("flink", command)
    expected = disturb(killer, outputs, crash)
    return all(output.is_exact(killer, expected) for output in outputs)
