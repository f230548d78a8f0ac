"""Draws random AMQP operations from a seed. Names come from small pools, so that operations meet and conflict."""

import random
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Any

QUEUES = ("q0", "q1", "q2", "q3")
EXCHANGES = ("x0", "x1", "x2", "x3")
# The header of messages whose BCC repeats another of their keys. Brokers remove BCC itself.
BCC_REPEATS = "bcc-repeats"
# Only dead letters reach this queue, and its own go back to q1. Since neither has a length limit, each dead letter
# changes a count, which tells when it has arrived.
DEAD = "dead"
TO_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": DEAD}
FROM_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q1"}

UNLIMITED: list[dict[str, Any]] = [
    {},
    {"x-unknown": 1},
    TO_DEAD,
    TO_DEAD | {"x-max-priority": 3},
    TO_DEAD | {"x-message-ttl": 600_000},
]
LIMITED: list[dict[str, Any]] = [{"x-max-length": 3}, {"x-max-length": 2, "x-overflow": "reject-publish"}]
REFUSING: dict[str, Any] = {"x-max-length": 1, "x-overflow": "reject-publish-dlx"}
INVALID: list[dict[str, Any]] = [
    {"x-message-ttl": -1},
    {"x-message-ttl": "soon"},
    {"x-expires": 0},
    {"x-max-priority": 256},
    {"x-overflow": "spill"},
    {"x-dead-letter-routing-key": "alone"},
]
QUEUE_ARGUMENTS = {
    "q0": [*UNLIMITED, *[limit | TO_DEAD for limit in ({"x-max-length": 2}, REFUSING) * 2]],
    "q1": UNLIMITED,
    "q2": UNLIMITED + LIMITED * 2,
    "q3": UNLIMITED + LIMITED,
}
KEYS = ("", "a", "b", "a.b", "a.b.c", "a..c", "q0", "q1")
PATTERNS = (*KEYS, "#", "*", "a.*", "a.#", "#.c", "*.*", "a*")
HEADER_VALUES = (1, 2, "1", True, None)
OTHER_VALUES = (2**40, "ü", b"\x00\xff", Decimal("1.5"), datetime(2026, 1, 2), [1, "a"], {"deep": {"er": 1}})


@dataclass(frozen=True)
class Operation:
    """A method of `Session`, and its arguments."""

    name: str
    arguments: dict[str, Any] = field(default_factory=dict)


class Draw:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.published = 0
        # Most declarations of a name agree with the first.
        self.usual: dict[str, dict[str, Any]] = {}

    def setup(self) -> list[Operation]:
        dead = Operation("queue_declare", {"queue": DEAD, "durable": True, "arguments": FROM_DEAD})
        return [dead, *map(self.queue_declare, QUEUES), *map(self.exchange_declare, EXCHANGES)]

    def next(self) -> Operation:
        pick, chance = self.random.choice, self.chance
        queue, exchange, source = pick(QUEUES), pick(EXCHANGES), pick((*QUEUES, DEAD, DEAD))
        how = pick(("ack", "ack", "requeue", "reject", "reject"))
        deleted = {"queue": queue, "if_unused": chance(0.3), "if_empty": chance(0.5)}
        weighted = [
            (36, self.publish()),
            (20, Operation("get", {"queue": source, "auto_ack": chance(0.2)})),
            (4, Operation("consume", {"queue": source, "prefetch": self.random.randint(1, 4)})),
            (24, Operation("settle", {"how": how, "which": self.random.random(), "multiple": chance(0.3)})),
            (0.5, Operation("settle_unknown")),
            (1, Operation("recover")),
            (1, Operation("reopen")),
            (5, self.queue_declare(queue)),
            (4, self.exchange_declare(exchange)),
            (10, Operation("queue_bind", {"queue": queue} | self.binding("exchange"))),
            (2, Operation("queue_unbind", {"queue": queue} | self.binding("exchange"))),
            (3, Operation("exchange_bind", {"destination": exchange} | self.binding("source"))),
            (1, Operation("exchange_unbind", {"destination": exchange} | self.binding("source"))),
            (1, Operation("queue_purge", {"queue": source})),
            (1, Operation("queue_delete", deleted)),
            (1, Operation("exchange_delete", {"exchange": exchange, "if_unused": chance(0.6)})),
            (1, Operation("exchange_declare", {"exchange": pick((exchange, "amq.topic", "amq.no")), "passive": True})),
            (0.5, Operation("queue_declare", {"queue": "amq.mine"})),
        ]
        return self.random.choices([each for _, each in weighted], [weight for weight, _ in weighted])[0]

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def declaration(self, name: str, drawn: dict[str, Any]) -> dict[str, Any]:
        return drawn if name in self.usual and self.chance(0.3) else self.usual.setdefault(name, drawn)

    def queue_declare(self, queue: str) -> Operation:
        pool = INVALID if queue in self.usual and self.chance(0.3) else QUEUE_ARGUMENTS[queue]
        drawn = {"durable": self.chance(0.8), "exclusive": self.chance(0.15), "arguments": self.random.choice(pool)}
        return Operation("queue_declare", {"queue": queue} | self.declaration(queue, drawn))

    def exchange_declare(self, exchange: str) -> Operation:
        drawn = {
            "exchange_type": self.random.choice(("direct", "fanout", "topic", "topic", "headers")),
            "durable": self.chance(0.8),
            "auto_delete": self.chance(0.15),
            "internal": self.chance(0.1),
            "arguments": {"alternate-exchange": self.random.choice(EXCHANGES)} if self.chance(0.25) else {},
        }
        return Operation("exchange_declare", {"exchange": exchange} | self.declaration(exchange, drawn))

    def headers(self) -> dict[str, Any]:
        return {name: self.random.choice(HEADER_VALUES) for name in ("h", "i", "x-j") if self.chance(0.4)}

    def binding(self, source: str) -> dict[str, Any]:
        arguments = self.headers() if self.chance(0.4) else {}
        if self.chance(0.3):
            arguments["x-match"] = self.random.choice(("all", "any", "all-with-x", "any-with-x", "some"))
        key = self.random.choice(PATTERNS)
        return {source: self.random.choice(EXCHANGES * 8 + ("",)), "routing_key": key, "arguments": arguments}

    def publish(self) -> Operation:
        self.published += 1
        exchange = self.random.choice(EXCHANGES + ("",) * 3)
        keys = KEYS if exchange else (*QUEUES, "nowhere")
        headers = self.headers()
        if self.chance(0.3):
            headers["other"] = self.random.choice(OTHER_VALUES)
        headers |= {name: self.random.sample(keys, 2) for name in ("CC", "BCC") if self.chance(0.1)}
        properties = {
            "headers": headers,
            "priority": self.random.choice((0, 1, 2, 200)),
            "delivery_mode": self.random.choice((1, 2)),
            "expiration": self.random.choice(("600000",) * 20 + ("-1", "never")),
            "user_id": self.random.choice(("guest",) * 20 + ("somebody",)),
            "message_id": f"m{self.published}",
            "timestamp": 1_700_000_000,
            "content_type": "text/plain",
        }
        given = {name: value for name, value in properties.items() if self.chance(0.7 if name == "headers" else 0.4)}
        body = str(self.published).encode() * self.random.choice((0, 1, 1, 1, 1, 1, 1, 50_000))
        fields = {"exchange": exchange, "routing_key": self.random.choice(keys), "mandatory": self.chance(0.5)}
        if set(headers.get("BCC", [])) & {fields["routing_key"], *headers.get("CC", [])}:
            headers[BCC_REPEATS] = True
        return Operation("publish", fields | {"body": body, "properties": given})
