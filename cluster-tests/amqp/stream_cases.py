"""The differential test's cases for streams. Each has its own connection, since several refusals close that."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pika
from pika import exceptions

from harness import wait_until

STREAM = {"x-queue-type": "stream"}
FILTER_VALUE = "x-stream-filter-value"
QUEUE_ARGUMENTS: dict[str, tuple[object, ...]] = {
    "x-max-age": ("7D", "1Y", "2M", "1h", "30m", "1800s", "0s", "7d", "7", 7),
    "x-max-length-bytes": (1000, 0, -1),
    "x-stream-max-segment-size-bytes": (1000, 3_000_000_001, "1"),
    "x-stream-filter-size-bytes": (32,),
    "x-initial-cluster-size": (1, 0),
    "x-queue-leader-locator": ("balanced",),
    "x-max-length": (1,),
    "x-message-ttl": (1000,),
    "x-expires": (60_000,),
    "x-overflow": ("drop-head",),
    "x-dead-letter-exchange": ("",),
    "x-single-active-consumer": (True,),
    "x-max-priority": (1,),
    "x-delivery-limit": (1,),
}
PAST, FUTURE = (datetime(year, 1, 1, tzinfo=UTC) for year in (2001, 2101))
OFFSETS = ("first", "last", "next", 0, 2, 4, 5, -1, "1h", PAST, FUTURE, "2")


class Client:
    """Works on the stream `s`. Each message is confirmed alone, and so is one of RabbitMQ's chunks."""

    def __init__(self, port: int) -> None:
        self.connection: Any = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, heartbeat=0))
        self.channel: Any = self.connection.channel()
        self.channel.confirm_delivery()
        self.got: list[Any] = []
        self.channel.queue_delete("s")

    def declare(self, arguments: dict[str, Any], **flags: Any) -> object:
        given = {"queue": "s", "durable": True, "arguments": arguments} | flags
        return vars(self.channel.queue_declare(**given).method)

    def redeclare(self, first: dict[str, Any], second: dict[str, Any]) -> object:
        return self.declare(first), self.declare(second)

    def fill(self) -> None:
        self.declare(STREAM)
        for value in ("a", "b", None, "c"):
            self.publish(b"old", {FILTER_VALUE: value} if value else {"x-stream-offset": 77})

    def publish(self, body: bytes, headers: dict[str, Any]) -> None:
        self.channel.basic_publish("", "s", body, pika.BasicProperties(headers=headers, delivery_mode=2))

    def call(self, method: str, **arguments: Any) -> None:
        self.fill()
        getattr(self.channel, method)("s", **arguments)

    def consume(self, arguments: dict[str, Any], qos: Any = ((1, False),), how: str = "ack", **flags: Any) -> object:
        def take(channel: Any, method: Any, properties: Any, body: bytes) -> None:
            self.got.append((method.delivery_tag, method.redelivered, method.routing_key, properties.headers, body))
            getattr(channel, f"basic_{how}")(method.delivery_tag)

        def has_last() -> bool:
            self.connection.process_data_events(0.05)
            return bool(self.got) and self.got[-1][-1] == b"last"

        self.fill()
        for count, is_global in qos:
            self.channel.basic_qos(prefetch_count=count, global_qos=is_global)
        self.channel.basic_consume("s", take, arguments=arguments, **flags)
        consumers = self.channel.queue_declare("s", passive=True).method.consumer_count
        for body in (b"new", b"last"):
            self.publish(body, {FILTER_VALUE: "a"})
        wait_until("the last message", has_last)
        return consumers, self.got

    def consume_classic(self, arguments: dict[str, Any]) -> None:
        self.declare({})
        self.channel.basic_qos(prefetch_count=1)
        self.channel.basic_consume("s", print, arguments=arguments)


def cases() -> Iterator[partial[Any]]:
    for name, values in QUEUE_ARGUMENTS.items():
        yield from (partial(Client.declare, arguments=STREAM | {name: value}) for value in values)
        yield partial(Client.declare, arguments={name: values[0]})
        yield partial(Client.redeclare, first=STREAM, second=STREAM | {name: values[0]})
    yield partial(Client.redeclare, first=STREAM, second={})
    flags: dict[str, Any]
    for flags in ({"durable": False}, {"exclusive": True}, {"auto_delete": True}, {"queue": ""}):
        yield partial(Client.declare, arguments=STREAM, **flags)
    yield from (partial(Client.call, method=method) for method in ("basic_get", "queue_purge", "queue_delete"))
    yield from (partial(Client.consume, arguments={"x-stream-offset": offset}) for offset in OFFSETS)
    for flags in ({}, {"auto_ack": True}, {"exclusive": True}, {"how": "nack"}, {"qos": ()}, {"qos": ((1, True),)}):
        yield partial(Client.consume, arguments={}, **flags)
    arguments: dict[str, Any]
    for arguments in (
        {"x-stream-offset": "first"},
        {"x-stream-filter": "a"},
        {"x-stream-filter": ["a", "c"]},
        {"x-stream-filter": "a", "x-stream-match-unfiltered": True},
        {"x-stream-match-unfiltered": True},
        {"x-priority": 1},
    ):
        yield partial(Client.consume, arguments={"x-stream-offset": "first"} | arguments)
        yield partial(Client.consume_classic, arguments=arguments)


def answer(case: Callable[[Client], object], port: int) -> tuple[object, str]:
    """Returns what is compared, and the text of a refusal."""
    client = Client(port)
    try:
        return case(client), ""
    except (exceptions.ChannelClosedByBroker, exceptions.ConnectionClosedByBroker) as closed:
        return (type(closed).__name__, closed.reply_code), closed.reply_text
    finally:
        if client.connection.is_open:
            client.connection.close()


def run(rabbitmq_port: int, skein_ports: tuple[int, ...]) -> bool:
    verdicts = []
    for number, case in enumerate(cases()):
        expected, found = answer(case, rabbitmq_port), answer(case, skein_ports[number % len(skein_ports)])
        verdicts.append(expected[0] == found[0])
        if not verdicts[-1]:
            print(f"{case.func.__name__} {case.keywords}\n  RabbitMQ: {expected}\n  Skein:    {found}", flush=True)
    print(f"{len(verdicts)} cases of streams, of which {verdicts.count(False)} differ")
    return all(verdicts)
