"""Stream queues with pika: their limits, their life as Kafka topics, and consumers whose leaders are killed."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pika
from confluent_kafka import Consumer, Producer, TopicPartition

from harness import KILLS, Killer, Skein, wait_until

SECTIONS = '[amqp]\nproduct = "RabbitMQ"'
STREAM = {"x-queue-type": "stream"}
KAFKA: dict[str, Any] = {"bootstrap.servers": f"127.0.0.1:{Skein.kafka_ports[0]}"}


def connect(port: int) -> Any:
    connection: Any = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, heartbeat=0))
    channel = connection.channel()
    channel.confirm_delivery()
    return channel


def count(channel: Any, queue: str) -> int:
    return int(channel.queue_declare(queue, passive=True).method.message_count)


class Reader:
    """Collects the offset of each message, and the number that is its body."""

    def __init__(self, channel: Any, queue: str, offset: object, acks: bool = True) -> None:
        self.channel, self.acks = channel, acks
        self.got: list[tuple[int, int]] = []
        channel.basic_qos(prefetch_count=3)
        self.tag = channel.basic_consume(queue, self.take, arguments={"x-stream-offset": offset})

    def take(self, channel: Any, method: Any, properties: Any, body: bytes) -> None:
        self.got.append((properties.headers["x-stream-offset"], int(body)))
        if self.acks:
            channel.basic_ack(method.delivery_tag)

    def poll(self) -> "Reader":
        self.channel.connection.process_data_events(0.05)
        return self

    def wait(self, messages: int) -> list[tuple[int, int]]:
        wait_until(f"{messages} messages", lambda: len(self.poll().got) >= messages, pause_s=0)
        return self.got


class Checks:
    def __init__(self, cluster: Skein, command_line: Path) -> None:
        self.cluster, self.command_line = cluster, command_line
        self.channel = connect(cluster.ports[0])

    def skein(self, words: str) -> bytes:
        return subprocess.run([self.command_line, *words.split()], check=True, stdout=subprocess.PIPE).stdout

    def stream(self, name: str, messages: int, arguments: dict[str, Any]) -> None:
        self.channel.queue_declare(name, durable=True, arguments=STREAM | arguments)
        for number in range(messages):
            self.channel.basic_publish("", name, f"{number:1000}")

    def reader(self, queue: str, offset: object, acks: bool = True) -> Reader:
        return Reader(self.channel.connection.channel(), queue, offset, acks)

    def limits(self) -> None:
        self.stream("burst", 6, {"x-max-length-bytes": 500})
        assert self.reader("burst", 0).wait(6) == [(offset, offset) for offset in range(6)]
        self.stream("small", 6, {"x-max-length-bytes": 500, "x-stream-max-segment-size-bytes": 2500})
        assert self.reader("small", 0).wait(2) == [(4, 4), (5, 5)]
        self.stream("old", 2, {"x-max-age": "2Y"})
        self.skein("queue update old --max-messages 9")
        assert count(self.channel, "old") == 2
        self.skein('policy set brief ^old$ {"max-age":"1s","stream-max-segment-size-bytes":1500} --apply-to streams')
        wait_until("the policy's age to apply", lambda: count(self.channel, "old") == 1)

    def endings(self) -> None:
        self.stream("ending", 40, {})
        cancelled, deleted = self.reader("ending", "first", acks=False), self.reader("ending", "next")
        cancelled.wait(3)
        cancelled.channel.basic_cancel(cancelled.tag)
        cancelled.channel.tx_select()
        cancelled.channel.basic_ack(3, multiple=True)
        cancelled.channel.basic_publish("", "ending", "40")
        cancelled.channel.tx_commit()
        cancelled.channel.close()
        assert deleted.wait(1) == [(40, 40)]
        self.channel.queue_delete("ending")
        wait_until("basic.cancel", lambda: not deleted.poll().channel.consumer_tags)

    def kafka(self) -> None:
        self.stream("both", 1, {})
        producer = Producer(KAFKA | {"transactional.id": "t", "compression.type": "lz4"})
        producer.init_transactions()
        for body, end in (("7", producer.abort_transaction), ("3", producer.commit_transaction)):
            producer.begin_transaction()
            producer.produce("both", body.encode())
            producer.flush()
            end()
        reader = self.reader("both", "first")
        reader.wait(2)
        self.channel.basic_publish("", "both", "5")
        consumer = Consumer(KAFKA | {"group.id": "g"})
        consumer.assign([TopicPartition("both", 0, 0)])
        records = [(record.offset(), int(record.value() or b"")) for record in consumer.consume(3, 60)]
        consumer.close()
        assert [number for _, number in records] == [0, 3, 5] and reader.wait(3) == records

    def partitions(self) -> None:
        self.skein("queue create topic --retention limits --partitions 2")
        self.channel.queue_declare("topic", durable=True, arguments=STREAM)
        reader = self.reader("topic", "next")
        self.skein("queue update topic --partitions 3")
        producer = Producer(KAFKA)
        for partition in range(3):
            producer.produce("topic", str(partition).encode(), partition=partition)
        producer.flush()
        assert sorted(reader.wait(3)) == [(0, 0), (0, 1), (0, 2)]
        assert self.reader("topic/1", 0).wait(1) == [(0, 1)]

    def failover(self) -> None:
        sent = 100
        self.stream("log", sent, {})
        self.stream("quiet", 1, {})
        following, stalled = self.reader("log", "first"), self.reader("log", "first", acks=False)
        idle, _killed = self.reader("quiet", "last"), Reader(connect(self.cluster.ports[1]), "log", "next")
        with Killer(self.cluster, self.command_line) as killer:
            while killer.thread.is_alive():
                self.channel.basic_publish("", "log", str(sent))
                self.channel.connection.sleep(0.02)
                sent += 1
        assert killer.kills == KILLS and len(stalled.got) == 3
        stalled.acks = True
        stalled.channel.basic_nack(0, multiple=True)
        assert following.wait(sent) == stalled.wait(sent) == [(n, n) for n in range(sent)]
        self.channel.basic_publish("", "quiet", "1")
        assert idle.wait(2) == [(0, 0), (1, 1)]
        assert json.loads(self.skein("queue show log --json"))["groups"] == []
        print(f"{sent} messages were read once and in order, while {KILLS} leaders' nodes were killed")


def run(cluster: Skein, command_line: Path) -> bool:
    checks = Checks(cluster, command_line)
    assert checks.channel.connection._impl.server_properties["product"] == "RabbitMQ"
    for check in (checks.limits, checks.endings, checks.kafka, checks.partitions, checks.failover):
        check()
    return True
