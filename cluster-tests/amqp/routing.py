"""Consistent hashing, reject-publish-dlx and a get after a dead letter. The differential test runs `check` on both."""

import json
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pika
from pika import exceptions

from harness import Skein, wait_until

HASH = "x-consistent-hash"
KEYS = range(1, 201)


def connect(port: int) -> Any:
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, heartbeat=0))


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"expected {expected}, found {found}")


def placement(channel: Any, queues: Iterable[str]) -> dict[int, str]:
    """Empties the queues, and returns the only one that had each key."""
    found: dict[int, str] = {}
    for queue in queues:
        # An end marker, because RabbitMQ's count can overtake the channel's messages.
        channel.basic_publish("", queue, "")
        while key := next(channel.consume(queue, auto_ack=True))[2]:
            expect(found.setdefault(int(key), queue), queue)
        channel.cancel()
    expect(sorted(found), list(KEYS))
    return found


def by_key(channel: Any, exchange: str, queues: Iterable[str]) -> dict[int, str]:
    for key in KEYS:
        channel.basic_publish(exchange, str(key), str(key))
    return placement(channel, queues)


def weights(channel: Any) -> None:
    channel.exchange_declare("hash", HASH, arguments={"alternate-exchange": "amq.fanout"})
    for queue in "abc":
        channel.queue_declare(queue, durable=True)
    channel.queue_bind("c", "amq.fanout")
    by_key(channel, "hash", "c")
    channel.queue_bind("a", "hash", "1")
    channel.queue_bind("b", "hash", "3")
    before = by_key(channel, "hash", "ab")
    expect(30 < Counter(before.values())["a"] < 70, True)
    channel.exchange_bind("amq.fanout", "hash", "2")
    expect({queue for key, queue in by_key(channel, "hash", "abc").items() if queue != before[key]}, {"c"})
    channel.exchange_unbind("amq.fanout", "hash", "2")
    channel.exchange_bind("hash", "amq.topic", "#")
    expect(by_key(channel, "amq.topic", "abc"), before)


def hashed_fields(channel: Any) -> None:
    cases: list[tuple[str, str, Callable[[int], dict[str, Any]]]] = [
        ("hash-header", "text", lambda key: {"headers": {"text": str(key)}}),
        ("hash-header", "x-number", lambda key: {"headers": {"x-number": key}}),
        ("hash-property", "message_id", lambda key: {"message_id": str(key)}),
        ("hash-property", "correlation_id", lambda key: {"correlation_id": str(key)}),
        ("hash-property", "timestamp", lambda key: {"timestamp": key}),
    ]
    for argument, name, properties in cases:
        channel.exchange_declare(name, HASH, arguments={argument: name})
        # The arguments are not compared.
        channel.exchange_declare(name, HASH)
        for queue in "ab":
            channel.queue_bind(queue, name, "1")
        for key in KEYS:
            for routing_key in ("same", str(key)):
                channel.basic_publish(name, routing_key, str(key), pika.BasicProperties(**properties(key)))
        expect(len(set(placement(channel, "ab").values())), 2)
        expect(len(set(by_key(channel, name, "ab").values())), 1)


def refusals(connection: Any) -> None:
    both = {"hash-header": "h", "hash-property": "timestamp"}
    calls: dict[str, Callable[[Any], object]] = {
        'must be an integer: <<"a.b">>': lambda it: it.queue_bind("a", "hash", "a.b"),
        "must be greater than 0": lambda it: it.exchange_bind("amq.direct", "hash", "0"),
        "are mutually exclusive": lambda it: it.exchange_declare("x", HASH, arguments=both),
        "Unsupported property: type": lambda it: it.exchange_declare("x", HASH, arguments={"hash-property": "type"}),
        "received 'direct' but current is": lambda it: it.exchange_declare("hash", "direct"),
    }
    for text, call in calls.items():
        try:
            expect(call(connection.channel()), text)
        except exceptions.ChannelClosedByBroker as closed:
            expect((closed.reply_code, text if text in closed.reply_text else closed.reply_text), (406, text))


def is_confirmed(channel: Any, queue: str, body: str) -> bool:
    try:
        channel.basic_publish("", queue, body)
    except exceptions.NackError:
        return False
    return True


def letter(channel: Any) -> object:
    method, properties, body = channel.basic_get("letters", auto_ack=True)
    return method and (body.decode(), [(death["queue"], death["reason"]) for death in properties.headers["x-death"]])


def dead_letters(channel: Any, is_immediate: bool) -> None:
    def expect_letter(body: str, queue: str, reason: str) -> None:
        if not is_immediate:
            wait_until("a dead letter", lambda: channel.queue_declare("letters", passive=True).method.message_count)
        expect(letter(channel), (body, [(queue, reason)]))

    channel.confirm_delivery()
    channel.queue_declare("letters", durable=True)
    channel.queue_bind("letters", "amq.direct", "dead")
    limited = {"x-max-length": 1, "x-dead-letter-exchange": "amq.direct", "x-dead-letter-routing-key": "dead"}
    channel.queue_declare("head", durable=True, arguments=limited)
    channel.basic_publish("", "head", "pushed out")
    channel.basic_publish("", "head", "requeued")
    expect_letter("pushed out", "head", "maxlen")
    tag = channel.basic_get("head")[0].delivery_tag
    channel.basic_publish("", "head", "rejected")
    channel.basic_nack(tag, requeue=True)
    expect_letter("requeued", "head", "maxlen")
    channel.basic_reject(channel.basic_get("head")[0].delivery_tag, requeue=False)
    expect_letter("rejected", "head", "rejected")
    channel.basic_publish("", "head", "nacked")
    channel.basic_nack(next(channel.consume("head"))[0].delivery_tag, requeue=False)
    expect_letter("nacked", "head", "rejected")
    channel.cancel()

    # A quorum queue takes it for drop-head.
    for kind, victim in (("classic", "new"), ("quorum", "old")):
        arguments = limited | {"x-overflow": "reject-publish-dlx", "x-queue-type": kind}
        channel.queue_declare(kind, durable=True, arguments=arguments)
        expect([is_confirmed(channel, kind, body) for body in ("old", "new")], [True, victim == "old"])
        expect_letter(victim, kind, "maxlen")
        channel.queue_purge(kind)
    circle = {"x-max-length": 0, "x-overflow": "reject-publish-dlx", "x-dead-letter-exchange": ""}
    channel.queue_declare("circle", durable=True, arguments=circle)
    expect((is_confirmed(channel, "circle", ""), letter(channel)), (False, None))


def check(port: int, is_skein: bool) -> None:
    """RabbitMQ's dead letters usually win their race with a get, but need not."""
    with connect(port) as connection:
        weights(connection.channel())
        hashed_fields(connection.channel())
        dead_letters(connection.channel(), is_immediate=is_skein)
        # Last, because pika reports these closes again when a later consumer waits.
        refusals(connection)


def run(cluster: Skein, command_line: Path) -> bool:
    def skein(*arguments: str, given: str = "") -> str:
        command = [str(command_line), "--servers", "127.0.0.1:7101", *arguments]
        return subprocess.run(command, check=True, input=given, stdout=subprocess.PIPE, text=True).stdout

    def restart(is_empty: bool) -> None:
        for node in (1, 2, 3):
            cluster.kill(f"node-{node}")
            if is_empty:
                shutil.rmtree(cluster.directory / f"data-{node}")
        cluster.__enter__()

    check(cluster.ports[0], is_skein=True)
    channels = [connect(port).channel() for port in cluster.ports]
    expected = by_key(channels[0], "hash", "ab")
    for channel in channels[1:]:
        expect(by_key(channel, "hash", "ab"), expected)
        dead_letters(channel, is_immediate=True)
    lines = (json.dumps({"body": str(key), "key": str(key)}) for key in KEYS)
    skein("publish", "hash", "--format", "json", given="\n".join(lines))
    expect(placement(channels[0], "ab"), expected)

    # A burst without confirms, for a queue whose publisher is running.
    skein("policy", "set", "refuse", "^head$", '{"overflow":"reject-publish-dlx"}')
    for number in range(20):
        channels[0].basic_publish("", "head", str(number))
    expect([letter(channels[0]) for _ in range(20)], [*((str(n), [("head", "maxlen")]) for n in range(1, 20)), None])

    backup, definitions, rabbitmqs = (cluster.directory / name for name in ("backup", "own.json", "rabbitmq.json"))
    skein("backup", str(backup))
    definitions.write_text(skein("definitions", "export"))
    binding = {"source": "hash", "destination_type": "queue"}
    imported = {
        "exchanges": [{"name": "hash", "type": HASH}],
        "queues": [{"name": name, "arguments": {"x-overflow": "reject-publish-dlx"}} for name in "ba"],
        "bindings": [binding | {"destination": name, "routing_key": key} for name, key in (("b", "3"), ("a", "1"))],
    }
    rabbitmqs.write_text(json.dumps(imported))
    for load in ((), ("restore", backup), ("definitions", "apply", definitions), ("import", "rabbitmq", rabbitmqs)):
        restart(is_empty=bool(load))
        if load:
            skein(*map(str, load))
        expect(by_key(connect(cluster.ports[0]).channel(), "hash", "ab"), expected)
    return True
