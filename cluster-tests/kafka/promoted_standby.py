"""Promotes a standby that lacks records which running librdkafka consumers have read. They must skip nothing new."""

import subprocess
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

from harness import Skein, wait_until
from sites import Archive, SecondSite

TOPIC = "orders"
SHARDS = "shards = 2\n"
LIMIT_S = 60
CLIENT: dict[str, Any] = {
    "bootstrap.servers": ",".join(f"127.0.0.1:{port}" for port in (*Skein.kafka_ports, *SecondSite.kafka_ports)),
    "reconnect.backoff.max.ms": 500,
    "log_level": 2,
}
# With "earliest", a reset would hide a position that was not set back.
READER = CLIENT | {"auto.offset.reset": "latest", "session.timeout.ms": 6_000, "heartbeat.interval.ms": 500}


class Reader:
    def __init__(self, group: str) -> None:
        self.group = group
        self.consumer = Consumer(READER | {"group.id": group, "enable.auto.commit": False})
        self.consumer.commit(offsets=[TopicPartition(TOPIC, 0, 0)], asynchronous=False)

    def expect(self, values: list[bytes]) -> None:
        """Reads up to the last of these values, and fails if one is missing."""
        read: list[bytes | None] = []

        def has_last() -> bool:
            read.extend(message.value() for message in self.consumer.consume(100, 0.1) if not message.error())
            return values[-1] in read

        wait_until(f"the consumer {self.group} to read {values[-1]!r}", has_last, LIMIT_S)
        if skipped := [value for value in values if value not in read]:
            raise AssertionError(f"the consumer {self.group} has skipped {skipped}")


def produce(producer: Producer, word: str, count: int) -> list[bytes]:
    values = [f"{word}-{number}".encode() for number in range(count)]
    for value in values:
        producer.produce(TOPIC, value, partition=0)
    wait_until(f"the confirms of the {word} records", lambda: producer.flush(0.1) == 0, LIMIT_S)
    return values


def run(node: Path, command_line: Path, scratch: Path) -> bool:
    """One consumer is assigned its partition, and one is in a group. The idempotent producer keeps running too."""
    first, moved = (
        Archive(node, command_line, scratch / name, f"url = 'file://{scratch / name}/store'\ninterval_ms = 200")
        for name in ("first", "moved")
    )
    (first.directory / "store").mkdir()
    with Skein(node, scratch / "east", sections=SHARDS + first.section()) as east:
        producer = Producer(CLIENT | {"enable.idempotence": True})
        kept = produce(producer, "kept", 10)
        readers = assigned, member = Reader("assigned"), Reader("member")
        assigned.consumer.assign([TopicPartition(TOPIC, 0, 0)])
        member.consumer.subscribe([TOPIC])
        for reader in readers:
            reader.expect(kept)
            reader.consumer.commit(asynchronous=False)
        first.wait_archived(east)
        # From here on, nothing reaches the standby.
        (first.directory / "store").rename(moved.directory / "store")
        lost = produce(producer, "lost", 10)
        for reader in readers:
            reader.expect(lost)
    with SecondSite(node, scratch / "west", sections=SHARDS + moved.section("west")) as west:
        moved.wait_promotable(west)
        subprocess.run(moved.command("promote", "west", "--force"), check=True)
        new = produce(producer, "new", 20)
        for reader in readers:
            reader.expect(new)
            reader.consumer.close()
        stored = subprocess.check_output(moved.skein(west, "browse", TOPIC)).split()
    print(f"both consumers have read all new records; the topic has {b' '.join(stored).decode()}")
    return stored == kept + new
