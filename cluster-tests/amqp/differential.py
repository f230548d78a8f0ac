"""Makes the same random operations on RabbitMQ and on Skein, and compares every answer and the queues' lengths."""

import hashlib
import time
from collections import Counter
from contextlib import suppress
from typing import Any

import pika
from pika import exceptions

import routing
from operations import BCC_REPEATS, DEAD, EXCHANGES, QUEUES, Draw, Operation

# How long Skein may take to reach RabbitMQ's counts: dead letters and requeues happen after the answer.
CATCH_UP_S = 10.0


class Session:
    """One connection and one channel, which is opened again after an error."""

    def __init__(self, port: int) -> None:
        self.connection: Any = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, heartbeat=0))
        self.watcher: Any = self.connection.channel()
        self.channel: Any = None
        self.unacked: list[int] = []
        self.reopen()

    def answer(self, operation: Operation) -> object:
        try:
            if hasattr(self, operation.name):
                return getattr(self, operation.name)(**operation.arguments)
            method = getattr(self.channel, operation.name)(**operation.arguments).method
            return method.NAME, vars(method)
        except exceptions.ChannelClosedByBroker as closed:
            self.reopen()
            return "closed", closed.reply_code

    def reopen(self) -> None:
        if self.channel and self.channel.is_open:
            self.channel.close()
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()
        self.unacked = []

    def publish(self, properties: dict[str, Any], **fields: Any) -> object:
        try:
            self.channel.basic_publish(properties=pika.BasicProperties(**properties), **fields)
        except exceptions.UnroutableError as returned:
            return "returned", [describe(each.method, each.properties, each.body) for each in returned.messages]
        except exceptions.NackError:
            return "nacked"
        return "confirmed"

    def get(self, queue: str, auto_ack: bool) -> object:
        method, properties, body = self.channel.basic_get(queue, auto_ack)
        if method is None:
            return "empty"
        if not auto_ack:
            self.unacked.append(method.delivery_tag)
        return describe(method, properties, body)

    def consume(self, queue: str, prefetch: int) -> object:
        due = min(prefetch, self.channel.queue_declare(queue, passive=True).method.message_count)
        got: list[tuple[Any, Any, bytes]] = []
        self.channel.basic_qos(prefetch_count=prefetch)
        self.channel.basic_consume(queue, lambda _, *delivery: got.append(delivery), consumer_tag="tag")
        deadline = time.monotonic() + CATCH_UP_S
        while len(got) < due and time.monotonic() < deadline:
            # pika reports the closes of earlier channels here once more.
            with suppress(exceptions.ChannelClosedByBroker):
                self.connection.process_data_events(0.01)
        counts = vars(self.channel.queue_declare(queue, passive=True).method)
        self.channel.basic_cancel("tag")
        self.unacked += [method.delivery_tag for method, _, _ in got]
        return counts, [describe(*delivery) for delivery in got]

    def settle(self, how: str, which: float, multiple: bool) -> object:
        if not self.unacked:
            return None
        last = int(which * len(self.unacked))
        # The brokers move the dead letters of one nack in different orders.
        multiple = multiple and how != "reject"
        tag = self.unacked[last]
        del self.unacked[0 if multiple else last : last + 1]
        if how == "ack":
            self.channel.basic_ack(tag, multiple)
        else:
            self.channel.basic_nack(tag, multiple, requeue=how == "requeue")
        return self.round_trip()

    def settle_unknown(self) -> object:
        self.channel.basic_ack(1_000_000)
        return self.round_trip()

    def recover(self) -> None:
        self.channel.basic_recover(requeue=True)
        self.unacked = []

    def round_trip(self) -> str:
        self.channel.queue_declare(DEAD, passive=True)
        return "open"

    def lengths(self) -> dict[str, int]:
        found = {}
        for queue in (*QUEUES, DEAD):
            try:
                found[queue] = self.watcher.queue_declare(queue, passive=True).method.message_count
            except exceptions.ChannelClosedByBroker:
                self.watcher = self.connection.channel()
        return found

    def clear(self) -> None:
        self.reopen()
        for queue in (*QUEUES, DEAD):
            self.channel.queue_delete(queue)
        for exchange in EXCHANGES:
            self.channel.exchange_delete(exchange)
        self.connection.close()


def describe(method: Any, properties: Any, body: bytes) -> object:
    for death in (properties.headers or {}).get("x-death", []):
        death["time"] = type(death["time"]).__name__
        if BCC_REPEATS in properties.headers:
            # A known difference: RabbitMQ moves the repeated key to the end.
            death["routing-keys"].sort()
    given = {name: value for name, value in vars(properties).items() if value is not None}
    return vars(method), given, hashlib.sha256(body).hexdigest()[:8]


def settled_lengths(session: Session) -> dict[str, int]:
    """RabbitMQ's queues answer in order, so two equal rounds show that none has anything under way."""
    lengths = session.lengths()
    while (again := session.lengths()) != lengths:
        lengths = again
    return lengths


def compare(seed: int, steps: int, theirs: Session, ours: Session, seen: Counter[str]) -> bool:
    draw = Draw(seed)
    operations = draw.setup() + [draw.next() for _ in range(steps)]
    for step, operation in enumerate(operations):
        expected, found = theirs.answer(operation), ours.answer(operation)
        if expected == found:
            is_refused = isinstance(found, tuple) and found[0] == "closed"
            seen["refusals" if is_refused else "dead letters" if "x-death" in str(found) else "other answers"] += 1
            expected, deadline = settled_lengths(theirs), time.monotonic() + CATCH_UP_S
            while (found := ours.lengths()) != expected and time.monotonic() < deadline:
                pass
        if expected != found:
            print(f"seed {seed} differs at step {step}, after:")
            for earlier in operations[: step + 1]:
                shown = {name: value for name, value in earlier.arguments.items() if name != "body"}
                print(f"  {earlier.name} {shown}")
            print(f"RabbitMQ: {expected}\nSkein:    {found}")
            return False
    return True


def run(seeds: range, steps: int, rabbitmq_port: int, skein_ports: tuple[int, ...]) -> bool:
    seen: Counter[str] = Counter()
    differing = []
    routing.check(rabbitmq_port, is_skein=False)
    routing.check(skein_ports[0], is_skein=True)
    for seed in seeds:
        sessions = Session(rabbitmq_port), Session(skein_ports[seed % len(skein_ports)])
        if not compare(seed, steps, *sessions, seen):
            differing.append(seed)
        for session in sessions:
            session.clear()
    print(f"{len(seeds)} seeds, of which {len(differing)} differ {differing}; equal: {dict(seen)}")
    return not differing
