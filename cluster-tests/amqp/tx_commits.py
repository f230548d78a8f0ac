"""Checks `tx.commit` with pika, through node 1: its effects, its refusals, and workers while leaders are killed."""

import json
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pika
from confluent_kafka import Producer
from pika.exceptions import ChannelClosedByBroker

from harness import KILLS, Killer, Skein, wait_until

REPLY_TO = "amq.rabbitmq.reply-to"


class Client:
    """A channel on a connection of its own. Its messages are numbers."""

    def __init__(self, is_transactional: bool = True) -> None:
        self.connection: Any = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", Skein.ports[0]))
        self.channel: Any = self.connection.channel()
        if is_transactional:
            self.channel.tx_select()

    def declare(self, queue: str, numbers: Iterable[int] = (), arguments: dict[str, Any] | None = None) -> None:
        self.channel.queue_declare(queue, durable=True, arguments=arguments)
        self.publish(queue, numbers)
        self.count(queue)

    def publish(self, queue: str, numbers: Iterable[int]) -> None:
        for number in numbers:
            self.channel.basic_publish("", queue, str(number), mandatory=True)

    def count(self, queue: str) -> int:
        return int(self.channel.queue_declare(queue, passive=True).method.message_count)

    def get(self, queue: str) -> int:
        return int(self.channel.basic_get(queue)[0].delivery_tag)

    def take(self, queue: str) -> list[int]:
        """Consumes all ready messages."""
        count, deliveries = self.count(queue), self.channel.consume(queue, auto_ack=True, inactivity_timeout=30)
        numbers = [int(next(deliveries)[2]) for _ in range(count)]
        if count:
            self.channel.cancel()
        return numbers

    def commits(self) -> bool:
        try:
            self.channel.tx_commit()
        except ChannelClosedByBroker as closed:
            assert closed.reply_code == 406 and "rolled back" in closed.reply_text, closed
        return bool(self.channel.is_open)


def check_all_or_nothing(plain: Client) -> None:
    plain.declare("jobs", range(3), {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    plain.declare("small", arguments={"x-max-length": 2, "x-overflow": "reject-publish"})
    for queue in ("dead", "results", "requests"):
        plain.declare(queue)
    replies, returns = [], []
    plain.channel.basic_consume(REPLY_TO, lambda *delivery: replies.append(int(delivery[3])), auto_ack=True)
    plain.channel.basic_publish("", "requests", "", pika.BasicProperties(reply_to=REPLY_TO))
    address = plain.channel.basic_get("requests", auto_ack=True)[1].reply_to
    for count in (3, 2):
        worker = Client()
        worker.channel.add_on_return_callback(lambda *returned: returns.append(int(returned[3])))
        worker.channel.basic_ack(worker.get("jobs"))
        worker.channel.basic_reject(worker.get("jobs"), requeue=False)
        worker.channel.basic_nack(worker.get("jobs"))
        for queue in ("results", address, "nowhere"):
            worker.publish(queue, [count])
        worker.publish("small", range(count))
        assert worker.commits() == (count == 2)
    worker.connection.process_data_events()
    wait_until("the dead letter", lambda: plain.count("dead") > 0)
    assert [plain.take(queue) for queue in ("jobs", "dead", "results", "small")] == [[2], [1], [2], [0, 1]]
    plain.connection.process_data_events()
    assert replies == returns == [2], (replies, returns)


def check_order_and_size(plain: Client, killer: Killer) -> None:
    client = Client(is_transactional=False)
    client.declare("ordered")
    client.publish("ordered", range(500))
    client.channel.tx_select()
    for numbers in (range(500, 502), [502], [], range(503, 1_000)):
        client.publish("ordered", numbers)
        assert client.commits()
    assert plain.take("ordered") == list(range(1_000))
    killer.skein("queue", "create", "parts", "--partitions", "3")
    for queue in ("ordered", "parts"):
        plain.channel.queue_bind(queue, "amq.fanout")
    for size in (16 << 20, *[10_000] * 100):
        client.channel.basic_publish("amq.fanout", "", bytes(size))
    assert client.commits()
    assert [plain.channel.queue_delete(queue).method.message_count for queue in ("ordered", "parts")] == [101, 101]


def check_acks_of_vanished_messages(plain: Client, killer: Killer) -> None:
    for queue, command in {
        "deleted": None,
        "purged": ("queue", "purge", "purged"),
        "moved": ("group", "seek", "moved", "default", "--to", "next"),
        "contested": ("queue", "purge", "contested"),
    }.items():
        plain.declare(queue, [1])
        if queue == "contested":
            # The first consumer's transaction could be what has removed the message.
            plain.channel.basic_nack(plain.get(queue))
            assert plain.count(queue) == 1
        worker = Client()
        worker.channel.basic_ack(worker.get(queue))
        worker.publish(queue, [2])
        worker.publish("results", [3])
        assert worker.count("results") == 0
        if command:
            killer.skein(*command)
        else:
            plain.channel.queue_delete(queue)
        assert (worker.commits(), plain.take("results")) == ((False, []) if queue == "contested" else (True, [3]))


def check_readers(plain: Client, killer: Killer) -> None:
    """Only a Kafka producer can keep a transaction open in a queue."""

    def page(cursor: str) -> tuple[list[int], str]:
        with urlopen(f"http://127.0.0.1:7201/api/v1/queues/open/messages?cursor={cursor}") as response:
            found = json.load(response)
        return [int(message["offset"]) for message in found["messages"]], found["cursor"]

    plain.declare("open")
    producer = Producer({"bootstrap.servers": f"127.0.0.1:{Skein.kafka_ports[0]}", "transactional.id": "open"})
    producer.init_transactions(30)
    cursor = ""
    for end, expected in ((producer.abort_transaction, [2]), (producer.commit_transaction, [1, 2])):
        producer.begin_transaction()
        producer.produce("open", b"1")
        assert producer.flush(30) == 0
        plain.publish("open", [2])
        assert plain.count("open") == 0 and plain.channel.basic_get("open")[0] is None
        assert plain.channel.queue_purge("open").method.message_count == 0
        killer.skein("queue", "redrive", "open", "--to", "results")
        offsets, cursor = page(cursor)
        assert not offsets and plain.count("results") == 0
        end(30)
        assert len(page(cursor)[0]) == len(expected) and plain.take("open") == expected


def work(is_done: threading.Event) -> None:
    worker = Client()
    worker.channel.basic_qos(prefetch_count=3)
    for method, _, body in worker.channel.consume("in", inactivity_timeout=0.1):
        if method:
            worker.publish("left", [int(body)])
            worker.publish("right", [int(body)])
            worker.channel.basic_ack(method.delivery_tag)
            worker.channel.tx_commit()
        elif is_done.is_set():
            break
    worker.connection.close()


def check_workers(plain: Client, killer: Killer) -> None:
    """Each input must give one message in each output, and no channel may close."""
    for queue in ("in", "left", "right"):
        plain.declare(queue)
    is_done, count = threading.Event(), 0
    with ThreadPoolExecutor() as pool, killer:
        workers = [pool.submit(work, is_done) for _ in range(3)]

        def has_caught_up(lag_max: int) -> bool:
            return any(worker.done() for worker in workers) or plain.count("left") >= count - lag_max

        try:
            while killer.thread.is_alive() and not any(worker.done() for worker in workers):
                plain.publish("in", range(count, count + 20))
                count += 20
                wait_until("the workers", lambda: has_caught_up(20))
            wait_until("the last results", lambda: has_caught_up(0))
        finally:
            is_done.set()
        for worker in workers:
            worker.result()
    assert sorted(plain.take("left")) == sorted(plain.take("right")) == list(range(count)) and not plain.take("in")
    print(f"{count} transactions, {killer.kills} leaders' nodes killed")


def run(cluster: Skein, command_line: Path) -> bool:
    plain, killer = Client(is_transactional=False), Killer(cluster, command_line)
    check_all_or_nothing(plain)
    for check in (check_order_and_size, check_acks_of_vanished_messages, check_readers, check_workers):
        check(plain, killer)
    return killer.kills == KILLS
