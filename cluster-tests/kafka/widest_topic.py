"""Clients of every protocol use a topic that has grown to the most partitions, with their default settings."""

import json
import subprocess
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

import pika
from confluent_kafka import Consumer, Producer, TopicPartition

from apache import SERVERS
from harness import Skein, cpu_seconds, http, wait_until
from many_partitions import create_topic, fill

TOPIC = "wide"
PARTITIONS = 4_096
# One record in each partition, and one from each other protocol.
COUNT = PARTITIONS + 3


def read_kafka(protocol: str) -> Iterator[bytes]:
    own = {"group.id": protocol, "group.protocol": protocol, "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": SERVERS, **own})
    consumer.subscribe([TOPIC])
    try:
        while (message := consumer.poll(120)) is not None:
            yield message.value() or b""
    finally:
        consumer.close()


def read_grpc(command_line: Path) -> Iterator[bytes]:
    command = ["timeout", "300", str(command_line), "--servers", "127.0.0.1:7101", "consume", TOPIC, "--group", "grpc"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as consumer:
        try:
            yield from consumer.stdout or ()
        finally:
            consumer.terminate()


def read_amqp() -> Iterator[bytes]:
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1")) as connection:
        channel = connection.channel()
        for method, _, body in channel.consume(TOPIC, inactivity_timeout=120):
            channel.basic_ack(method.delivery_tag)
            yield body


def commit_everywhere() -> None:
    """One transaction has a record and an offset in every partition."""
    producer = Producer({"bootstrap.servers": SERVERS, "transactional.id": "wide", "transaction.timeout.ms": 300_000})
    group = Consumer({"bootstrap.servers": SERVERS, "group.id": "copier"})
    producer.init_transactions(60)
    producer.begin_transaction()
    fill(producer, TOPIC, PARTITIONS)
    offsets = [TopicPartition(TOPIC, partition, 1) for partition in range(PARTITIONS)]
    producer.send_offsets_to_transaction(offsets, group.consumer_group_metadata(), 60)
    producer.commit_transaction(60)
    asked = [TopicPartition(TOPIC, partition) for partition in range(PARTITIONS)]
    wait_until("the offsets", lambda: all(found.offset == 1 for found in group.committed(asked, 60)))


def run(cluster: Skein, command_line: Path) -> bool:
    def skein(*arguments: str) -> bytes:
        return subprocess.check_output([command_line, "--servers", "127.0.0.1:7101", *arguments], timeout=300)

    def check(reader: str, bodies: Iterable[bytes]) -> None:
        if (count := len(set(islice(bodies, COUNT)))) != COUNT:
            raise AssertionError(f"{reader} has read {count} of {COUNT} messages")
        print(f"{reader} has read all; the nodes have used {cpu_seconds(cluster.process_ids()):.0f} s", flush=True)

    create_topic(TOPIC, PARTITIONS // 2)
    skein("queue", "update", TOPIC, "--partitions", str(PARTITIONS))
    commit_everywhere()
    skein("publish", TOPIC, "grpc")
    http(1, f"/api/v1/queues/{TOPIC}/messages", "http")
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("", TOPIC, b"amqp")
    check("a classic group", read_kafka("classic"))
    check("gRPC", read_grpc(command_line))
    check("AMQP", read_amqp())
    received = json.loads(http(1, f"/api/v1/queues/{TOPIC}/groups/http/receive", '{"wait_ms": 20000}'))
    browsed = json.loads(http(1, f"/api/v1/queues/{TOPIC}/messages"))
    backup = str(cluster.directory / "backup")
    skein("backup", backup)
    skein("queue", "delete", TOPIC)
    skein("restore", backup)
    check("a KIP-848 group, after a restore,", read_kafka("consumer"))
    return bool(received["messages"] and browsed["messages"])
