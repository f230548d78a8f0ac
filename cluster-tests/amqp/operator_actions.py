"""Makes the same operator's actions on RabbitMQ and on Skein, on queues that hold messages and have consumers.

Skein may keep more than RabbitMQ. It fails if it does not deliver a message that RabbitMQ delivers, loses one that
RabbitMQ dead-letters, or delivers a delayed one early.
"""

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

import pika
from pika import exceptions

from management_api import Api

# Whatever is timed lasts this long. The steps between two waits must take less, and a wait lasts longer:
# RabbitMQ looks every 5 s whether a quorum queue has expired.
SPAN_MS = 12_000
WAIT_S = 19.0
# Neither broker tells when a policy, a requeue or a dead letter has taken effect.
SETTLE_S = 1.0
AT_ONCE = 40
FIRST_COUNT = 6

POLICIES: list[dict[str, Any]] = [
    {"message-ttl": SPAN_MS},
    {"message-ttl": 3_600_000},
    {"max-length": 3},
    {"max-length": 100},
    {"max-length-bytes": 20},
    {"max-length": 4, "overflow": "reject-publish"},
    {"expires": SPAN_MS},
    {"delivery-limit": 1},
    {"dead-letter-routing-key": "other"},
]
ARGUMENTS: list[dict[str, Any]] = [{}, {}, {"x-message-ttl": SPAN_MS}, {"x-max-length": 7}, {"x-expires": 3_600_000}]
ACTIONS = {
    "publish": 4,
    "set_policy": 5,
    "clear_policy": 2,
    "consume": 3,
    "settle": 3,
    "disconnect": 1,
    "purge": 0.5,
    "replace_queue": 0.5,
    "delete_if_unused": 0.5,
    "replace_exchange": 1,
    "toggle_binding": 1,
    "toggle_dead_letters": 1,
}

Step = tuple[str, dict[str, Any]]


def draw(seed: int, has_delays: bool) -> Iterator[Step]:
    """The first step declares everything."""
    rng = random.Random(seed)
    kind, is_delayed = rng.choice(["classic", "quorum"]), rng.random() < 0.3 and has_delays
    yield "declare", {"arguments": {"x-queue-type": kind, **rng.choice(ARGUMENTS)}, "is_delayed": is_delayed}
    yield "publish", {"count": FIRST_COUNT, "timing": rng.choice([None, "x-delay"])}
    for _ in range(2):
        for action in rng.choices(list(ACTIONS), list(ACTIONS.values()), k=4):
            policies = [policy for policy in POLICIES if kind == "quorum" or "delivery-limit" not in policy]
            arguments: dict[str, dict[str, Any]] = {
                "publish": {"count": rng.randint(1, 5), "timing": rng.choice([None, None, "expiration", "x-delay"])},
                "set_policy": {"definition": rng.choice(policies) | rng.choice([{}, rng.choice(policies)])},
                "consume": {"prefetch": rng.randint(1, 4)},
                "settle": {"how": rng.choice(["ack", "requeue", "requeue", "reject"])},
            }
            yield action, arguments.get(action, {})
        yield "wait", {}


@dataclass
class Outcome:
    """The numbers of messages."""

    confirmed: set[int] = field(default_factory=set)
    delivered: set[int] = field(default_factory=set)
    dead: set[int] = field(default_factory=set)
    early: set[int] = field(default_factory=set)
    # How many the operator has purged, or deleted with their queue.
    removed_count: int = 0
    # For each wait, how many went with their queue when it expired; None if it did not.
    expired_counts: list[int | None] = field(default_factory=list)
    # Those whose own time to live ended while there was no dead-letter exchange, unless they were dead before.
    expired_without_exchange: set[int] = field(default_factory=set)


class Side:
    """One seed's exchange, queue and dead-letter queue on one broker. Its methods are the steps."""

    def __init__(self, port: int, api: Api, name: str, model: "Side | None" = None) -> None:
        self.model = model
        self.api, self.name, self.dead = api, name, f"{name}-dead"
        self.connection: Any = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, heartbeat=0))
        self.channel: Any = self.open()
        self.consumer: Any = None
        self.held: list[int] = []
        self.outcome = Outcome()
        self.due_at: dict[int, float] = {}
        self.expiring: set[int] = set()
        self.count_before_wait: int | None = None
        self.arguments: dict[str, Any] = {}
        self.is_delayed, self.is_bound, self.has_dead_letters = False, True, True

    def open(self) -> Any:
        channel = self.connection.channel()
        channel.confirm_delivery()
        return channel

    def take(self, step: Step) -> None:
        # Later, the queue may have expired, or refuse to be deleted.
        with suppress(exceptions.ChannelClosedByBroker) if self.due_at else nullcontext():
            getattr(self, step[0])(**step[1])
        if not self.channel.is_open:
            self.channel = self.open()

    def receive(self) -> None:
        # pika reports the closes of earlier channels here once more.
        with suppress(exceptions.ChannelClosedByBroker):
            self.connection.process_data_events(0.01)

    def declare(self, arguments: dict[str, Any], is_delayed: bool) -> None:
        self.arguments, self.is_delayed = arguments | {"x-dead-letter-exchange": self.dead}, is_delayed
        self.channel.queue_declare(self.dead, durable=True)
        self.declare_dead_letters()
        self.channel.queue_declare(self.name, durable=True, arguments=self.arguments)
        self.replace_exchange()

    def declare_dead_letters(self) -> None:
        self.channel.exchange_declare(self.dead, "fanout", durable=True)
        self.channel.queue_bind(self.dead, self.dead)

    def publish(self, count: int, timing: str | None) -> None:
        has_delay = timing == "x-delay" and self.is_delayed
        expiration = str(SPAN_MS) if timing == "expiration" else None
        properties = pika.BasicProperties(expiration=expiration, headers={"x-delay": SPAN_MS} if has_delay else None)
        for number in range(len(self.due_at), len(self.due_at) + count):
            self.due_at[number] = time.monotonic() + (SPAN_MS / 1000 if has_delay else 0)
            # Both brokers must get the same messages, since each one can push another out of a full queue.
            if self.model and number not in self.model.outcome.confirmed:
                continue
            with suppress(exceptions.NackError):
                self.channel.basic_publish(self.name, "key", f"{number:05}", properties)
                self.outcome.confirmed.add(number)
                if expiration:
                    self.expiring.add(number)

    def wait(self) -> None:
        self.drain(self.dead)
        if not self.has_dead_letters:
            self.outcome.expired_without_exchange |= self.expiring - self.outcome.dead
        self.expiring, self.count_before_wait = set(), None
        self.count_before_wait = self.channel.queue_declare(self.name, passive=True).method.message_count

    def end_wait(self) -> None:
        count, dead_count = None, len(self.outcome.dead)
        if self.count_before_wait is not None and self.api.send(f"GET queues/%2F/{self.name}", None, {})[0] == 404:
            self.drain(self.dead)
            count = self.count_before_wait - (len(self.outcome.dead) - dead_count)
        self.outcome.expired_counts.append(count)

    def set_policy(self, definition: dict[str, Any]) -> None:
        body = {"pattern": f"^{self.name}$", "apply-to": "queues", "definition": definition}
        status, answer = self.api.send(f"PUT policies/%2F/{self.name}", body, {})
        if status not in (201, 204):
            raise RuntimeError(f"the policy {definition} gets {status}: {answer}")

    def clear_policy(self) -> None:
        self.api.send(f"DELETE policies/%2F/{self.name}", None, {})

    def consume(self, prefetch: int) -> None:
        self.disconnect()
        self.consumer = self.connection.channel()
        self.consumer.basic_qos(prefetch_count=prefetch)
        self.consumer.basic_consume(self.name, self.hold)

    def hold(self, _channel: Any, method: Any, _properties: Any, body: bytes) -> None:
        self.held.append(method.delivery_tag)
        self.note_delivery(int(body))

    def note_delivery(self, number: int) -> None:
        self.outcome.delivered.add(number)
        if time.monotonic() < self.due_at[number] - 0.1:
            self.outcome.early.add(number)

    def settle(self, how: str) -> None:
        held, self.held = self.held, []
        for tag in held if self.consumer and self.consumer.is_open else []:
            if how == "ack":
                self.consumer.basic_ack(tag)
            else:
                self.consumer.basic_nack(tag, requeue=how == "requeue")

    def disconnect(self) -> None:
        if self.consumer and self.consumer.is_open:
            self.consumer.close()
        self.consumer, self.held = None, []

    def purge(self) -> None:
        self.outcome.removed_count += self.channel.queue_purge(self.name).method.message_count

    def replace_queue(self, if_unused: bool = False) -> None:
        self.outcome.removed_count += self.channel.queue_delete(self.name, if_unused=if_unused).method.message_count
        self.channel.queue_declare(self.name, durable=True, arguments=self.arguments)
        self.bind()

    def delete_if_unused(self) -> None:
        # RabbitMQ closes the connection for a quorum queue.
        if self.arguments["x-queue-type"] == "classic":
            self.replace_queue(if_unused=True)

    def replace_exchange(self) -> None:
        self.channel.exchange_delete(self.name)
        kind, arguments = ("x-delayed-message", {"x-delayed-type": "direct"}) if self.is_delayed else ("direct", {})
        self.channel.exchange_declare(self.name, kind, durable=True, arguments=arguments)
        self.bind()

    def toggle_binding(self) -> None:
        self.is_bound = not self.is_bound
        self.bind()

    def bind(self) -> None:
        (self.channel.queue_bind if self.is_bound else self.channel.queue_unbind)(self.name, self.name, "key")

    def toggle_dead_letters(self) -> None:
        self.has_dead_letters = not self.has_dead_letters
        if self.has_dead_letters:
            self.declare_dead_letters()
        else:
            self.channel.exchange_delete(self.dead)

    def drain(self, queue: str) -> None:
        while (body := self.channel.basic_get(queue, auto_ack=True)[2]) is not None:
            (self.outcome.dead.add if queue == self.dead else self.note_delivery)(int(body))

    def close(self) -> None:
        for queue in (self.name, self.dead):
            self.channel.queue_delete(queue)
            self.channel.exchange_delete(queue)
        self.clear_policy()
        self.connection.close()


def harm(theirs: Outcome, ours: Outcome) -> dict[str, list[int]]:
    """Where Skein keeps more, those messages take the place of others in a prefetch, or the operator removes them."""
    # A message that a broker has refused is its publisher's to send again.
    confirmed = theirs.confirmed & ours.confirmed
    undelivered = (theirs.delivered & confirmed) - ours.delivered
    # RabbitMQ expires a message only at the head of its queue, by when the dead-letter exchange may be back.
    lost = (theirs.dead & confirmed) - ours.dead - ours.delivered - theirs.expired_without_exchange
    surplus_count = max(ours.removed_count - theirs.removed_count, 0)
    for our, their in zip(ours.expired_counts, theirs.expired_counts, strict=True):
        surplus_count += 0 if our is None or their is None else max(our - their, 0)
    older = {number for number in ours.delivered - theirs.delivered if number < min(undelivered, default=0)}
    found = {
        "not delivered": undelivered if len(undelivered) > len(older) else set(),
        "lost": lost if len(lost) > surplus_count else set(),
        "early": ours.early,
        # No limit is reached yet.
        "refused": set(range(FIRST_COUNT)) - ours.confirmed,
    }
    return {what: sorted(numbers) for what, numbers in found.items() if numbers}


def compare(seed: int, ports: tuple[int, int], apis: tuple[Api, Api], has_delays: bool) -> bool | None:
    """Returns None if the machine was too slow to tell."""
    name, steps = f"seed-{seed}", list(draw(seed, has_delays))
    rabbitmq = Side(ports[0], apis[0], name)
    sides = [rabbitmq, Side(ports[1], apis[1], name, model=rabbitmq)]
    ending: list[Step] = [("disconnect", {}), ("drain", {"queue": name}), ("drain", {"queue": f"{name}-dead"})]
    began_at, is_in_time = time.monotonic(), True
    for step in steps + ending:
        is_in_time &= time.monotonic() - began_at < SPAN_MS / 1000 - 1
        for side in sides:
            side.take(step)
        # A delayed message may then live for another span.
        wait_s = WAIT_S + (SPAN_MS / 1000 if sides[0].is_delayed else 0)
        until = time.monotonic() + (wait_s if step[0] == "wait" else SETTLE_S)
        while time.monotonic() < until:
            time.sleep(0.2)
            for side in sides:
                side.receive()
        for side in sides if step[0] == "wait" else []:
            side.end_wait()
        began_at = time.monotonic() if step[0] in ("declare", "wait") else began_at
    for side in sides:
        side.close()
    theirs, ours = (side.outcome for side in sides)
    if (found := harm(theirs, ours)) and is_in_time:
        lines = [f"seed {seed}: {found}", *steps, f"RabbitMQ: {theirs}", f"Skein: {ours}"]
        print("\n  ".join(map(str, lines)), flush=True)
    return not found if is_in_time else None


def run(seeds: range, ports: tuple[int, int], apis: tuple[Api, Api], has_delays: bool) -> bool:
    """`ports` and `apis` are RabbitMQ's, and then Skein's."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        verdicts = list(pool.map(lambda seed: compare(seed, ports, apis, has_delays), seeds))
    agreed, harmed, slow = (verdicts.count(verdict) for verdict in (True, False, None))
    print(f"{agreed} seeds agree, {harmed} differ to the user's harm, {slow} ran too slowly to tell")
    return harmed == 0 and slow <= len(verdicts) // 4
