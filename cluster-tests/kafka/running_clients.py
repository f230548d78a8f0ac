"""Producers and consumers of Java and librdkafka that keep running, and what each of them has seen."""

import logging
import subprocess
import threading
from collections import defaultdict
from pathlib import Path
from typing import Any, Protocol

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer

from apache import SERVERS, Java

PRODUCER = "producer"
GROUP_PROTOCOLS = ("classic", "consumer")

# What librdkafka tells an application while a topic or the brokers are away. It recovers by itself.
TRANSIENT = {"UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_PARTITION", "_UNKNOWN_TOPIC", "_TRANSPORT", "_ALL_BROKERS_DOWN"}


class History:
    """The records that were confirmed to each topic's producer or read by its groups, and all failures."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.records: dict[tuple[str, str], list[tuple[int, int]]] = defaultdict(list)
        self.failures: list[str] = []
        # The clients that are expected to work.
        self.roles: tuple[str, ...] = (PRODUCER, *GROUP_PROTOCOLS)

    def add(self, topic: str, role: str, partition: int, number: int) -> None:
        with self.lock:
            self.records[topic, role].append((partition, number))

    def fail(self, topic: str, role: str, error: object) -> None:
        if role in self.roles:
            self.failures.append(f"{topic}, {role}: {error}")

    def of(self, topic: str, role: str) -> list[tuple[int, int]]:
        """Returns the partition and the number of each record, in the order in which the client saw them."""
        with self.lock:
            return list(self.records[topic, role])


class Library(Protocol):
    """Each topic has one idempotent producer. A record's key and value are its number."""

    def send(self, topic: str, number: int) -> None: ...

    def consume(self, topic: str, protocol: str) -> None: ...

    def close(self) -> None: ...


class JavaClients:
    """Drives `proof.Clients`."""

    def __init__(self, history: History, java: Java, log: Path, extra: dict[str, Any] | None = None) -> None:
        self.history = history
        self.lock = threading.Lock()
        settings = [f"{key}={value}" for key, value in (extra or {}).items()]
        command, pipe = [*java.command("proof.Clients"), SERVERS, *settings], subprocess.PIPE
        with log.open("w") as errors:
            self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, text=True)
        threading.Thread(target=self.read_events, daemon=True).start()

    def send(self, topic: str, number: int) -> None:
        self.command(f"send {topic} {number}")

    def consume(self, topic: str, protocol: str) -> None:
        self.command(f"consume {topic} {protocol}")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()

    def command(self, line: str) -> None:
        with self.lock:
            print(line, file=self.process.stdin, flush=True)

    def read_events(self) -> None:
        for line in self.process.stdout or ():
            topic, role, partition, rest = line.rstrip().split(" ", 3)
            if partition == "failed":
                self.history.fail(topic, role, rest)
            else:
                self.history.add(topic, role, int(partition), int(rest))


class LibrdkafkaClients:
    """Each client is polled by a thread of its own."""

    def __init__(self, history: History, log: Path, extra: dict[str, Any] | None = None) -> None:
        self.extra = extra or {}
        self.history = history
        self.producers: dict[str, Producer] = {}
        self.threads: list[threading.Thread] = []
        self.closing = threading.Event()
        self.logger = logging.Logger("librdkafka")
        self.logger.addHandler(logging.FileHandler(log))

    def send(self, topic: str, number: int) -> None:
        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error:
                self.history.fail(topic, PRODUCER, error)
            else:
                self.note(topic, PRODUCER, message)

        if topic not in self.producers:
            # After this time, records for a missing topic fail. A loaded machine must not reach it.
            own = {"enable.idempotence": True, "topic.metadata.propagation.max.ms": 600_000}
            self.producers[topic] = Producer(self.settings(topic, PRODUCER) | own)
            self.keep_polling(topic, PRODUCER, self.producers[topic])
        try:
            self.producers[topic].produce(topic, str(number), str(number), on_delivery=on_delivery)
        except KafkaException as error:
            self.history.fail(topic, PRODUCER, error)

    def consume(self, topic: str, protocol: str) -> None:
        own = {
            "group.id": f"{topic}-{protocol}",
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
            "auto.commit.interval.ms": 200,
            **({"heartbeat.interval.ms": 500} if protocol == "classic" else {}),
        }
        consumer = Consumer(self.settings(topic, protocol) | own)
        consumer.subscribe([topic])
        self.keep_polling(topic, protocol, consumer)

    def close(self) -> None:
        self.closing.set()
        for thread in self.threads:
            thread.join()

    def settings(self, topic: str, role: str) -> dict[str, Any]:
        return {
            "bootstrap.servers": SERVERS,
            "client.id": f"{topic}-{role}",
            "topic.metadata.refresh.interval.ms": 1_000,
            "metadata.max.age.ms": 900_000,
            "reconnect.backoff.max.ms": 1_000,
            "error_cb": lambda error: self.note_error(topic, role, error),
            "logger": self.logger,
            **self.extra,
        }

    def keep_polling(self, topic: str, role: str, client: Producer | Consumer) -> None:
        def poll() -> None:
            try:
                while not self.closing.is_set():
                    if isinstance(message := client.poll(0.1), Message):
                        self.note(topic, role, message)
            except (KafkaException, SystemError) as error:
                self.history.fail(topic, role, error.__cause__ or error)

        self.threads.append(threading.Thread(target=poll))
        self.threads[-1].start()

    def note(self, topic: str, role: str, message: Message) -> None:
        if error := message.error():
            self.note_error(topic, role, error)
        else:
            self.history.add(topic, role, message.partition() or 0, int(message.value() or b""))

    def note_error(self, topic: str, role: str, error: KafkaError) -> None:
        if error.fatal() or error.name() not in TRANSIENT:
            self.history.fail(topic, role, error)
