"""Makes the same operator's actions on Kafka and on Skein, on topics that hold records and have a consumer group.

Skein may keep more than Kafka, and may compact sooner. It fails if it loses a record that Kafka keeps or gives to the
group, or if it keeps a value that a tombstone has erased in Kafka.
"""

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, OFFSET_STORED, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.admin._config import AlterConfigOpType, ConfigEntry, ConfigResource
from confluent_kafka.cimpl import NewTopic

from harness import wait_until

# Kafka then acts on a change within a second or two, as Skein does.
KAFKA_SETTINGS = {
    "auto.create.topics.enable": "false",
    "log.cleaner.backoff.ms": "200",
    "log.cleaner.min.cleanable.ratio": "0",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "500",
}
SKEIN_SETTINGS = "[kafka]\nauto_create_topics = false"

# Whatever is timed lasts this long. The steps between two waits must take less, and a wait lasts longer.
SPAN_MS = 20_000
WAIT_S = 26.0
SETTLE_S = 1.5
# Neither broker tells when it has compacted, so both get this much longer before compaction is turned off.
COMPACT_S = 3.0
AT_ONCE = 30
KEY_COUNT = 6
VALUE_BYTES = 200
RETENTION_BYTES = 1500

CONFIGS = [
    ("retention.ms", str(SPAN_MS)),
    ("retention.ms", "-1"),
    ("retention.bytes", str(RETENTION_BYTES)),
    ("segment.ms", "1000"),
    ("cleanup.policy", "compact"),
    ("cleanup.policy", "compact,delete"),
    ("cleanup.policy", "delete"),
    ("delete.retention.ms", "1000"),
    ("min.compaction.lag.ms", str(SPAN_MS)),
]
ACTIONS = {"produce": 5, "set_config": 6, "delete_config": 2, "consume": 2, "delete_records": 0.5, "replace_topic": 0.5}

Step = tuple[str, dict[str, Any]]
# A record's key, and whether it is a tombstone. Its number is its place among those of its seed.
Record = tuple[int, bool]


def draw(seed: int) -> Iterator[Step]:
    rng = random.Random(seed)

    def records() -> dict[str, Any]:
        return {"records": [(rng.randrange(KEY_COUNT), rng.random() < 0.25) for _ in range(rng.randint(2, 6))]}

    yield "create", {"config": dict(rng.sample(CONFIGS, 2)) | rng.choice([{}, {"segment.ms": "1000"}])}
    yield "produce", records()
    for _ in range(2):
        for action in rng.choices(list(ACTIONS), list(ACTIONS.values()), k=4):
            name, value = rng.choice(CONFIGS)
            arguments = {
                "produce": records(),
                "set_config": {"name": name, "value": value},
                "delete_config": {"name": name},
                "consume": {"count_max": rng.randint(1, 4)},
            }
            yield action, arguments.get(action, {})
        yield "wait", {}


@dataclass
class Outcome:
    """The numbers of records."""

    delivered: set[int] = field(default_factory=set)
    kept: set[int] = field(default_factory=set)


class Side:
    """One seed's topic and group on one broker. Its methods are the steps. Each takes a new client, as tools do."""

    def __init__(self, servers: str, name: str) -> None:
        self.settings: dict[str, Any] = {"bootstrap.servers": servers, "log_level": 0}
        self.admin, self.name = AdminClient(self.settings), name
        self.sent: list[Record] = []
        self.config: dict[str, str] = {}
        self.outcome = Outcome()

    def create(self, config: dict[str, str]) -> None:
        self.config = dict(config)
        wait_until(
            "the topic",
            lambda: not self.admin.create_topics([NewTopic(self.name, 1, config=config)])[self.name].exception(),
        )

    def replace_topic(self) -> None:
        self.admin.delete_topics([self.name])[self.name].result()
        self.create(self.config)

    def produce(self, records: list[Record]) -> None:
        """They share a batch."""
        producer = Producer(self.settings | {"linger.ms": 200, "enable.idempotence": True})
        failures: list[KafkaError | None] = []
        for key, is_tombstone in records:
            value, headers = None if is_tombstone else "v" * VALUE_BYTES, {"number": str(len(self.sent))}
            producer.produce(
                self.name, value, str(key), headers=dict(headers), on_delivery=lambda error, _: failures.append(error)
            )
            self.sent.append((key, is_tombstone))
        if producer.flush(60) or any(failures):
            raise RuntimeError(f"{self.name} is not stored: {failures}")

    def set_config(self, name: str, value: str | None) -> None:
        operation = AlterConfigOpType.DELETE if value is None else AlterConfigOpType.SET
        changes = [ConfigEntry(name, value, incremental_operation=operation)]
        for future in self.admin.incremental_alter_configs(
            [ConfigResource("topic", self.name, incremental_configs=changes)]
        ).values():
            future.result()

    def delete_config(self, name: str) -> None:
        self.set_config(name, None)

    def delete_records(self) -> None:
        """Both refuse this for a compacted topic."""
        for future in self.admin.delete_records([TopicPartition(self.name, 0, 2)]).values():
            future.exception()

    def consume(self, count_max: int) -> None:
        self.outcome.delivered |= self.read(OFFSET_STORED, count_max)

    def finish(self) -> None:
        self.consume(len(self.sent))
        self.outcome.kept = self.read(OFFSET_BEGINNING, len(self.sent))

    def read(self, start: int, count_max: int) -> set[int]:
        settings = {"group.id": self.name, "auto.offset.reset": "earliest", "enable.partition.eof": True}
        consumer = Consumer(self.settings | settings | {"enable.auto.commit": False, "fetch.wait.max.ms": 10})
        consumer.assign([TopicPartition(self.name, 0, start)])
        numbers: set[int] = set()
        while len(numbers) < count_max:
            message: Any = consumer.poll(60)
            if message is not None and message.error() and message.error().code() == KafkaError._PARTITION_EOF:
                break
            if message is None or message.error():
                why = "no answer" if message is None else message.error()
                raise RuntimeError(f"{self.name} cannot be read at {self.settings['bootstrap.servers']}: {why}")
            numbers.add(int(dict(message.headers())["number"]))
            if start == OFFSET_STORED:
                consumer.commit(message=message, asynchronous=False)
        consumer.close()
        return numbers


def harm(sent: list[Record], steps: str, theirs: Outcome, ours: Outcome) -> dict[str, list[int]]:
    def later(number: int) -> list[Record]:
        return [record for record in sent[number + 1 :] if record[0] == sent[number][0]]

    def may_compact(number: int) -> bool:
        return "'compact" in steps and (bool(later(number)) or (sent[number][1] and "delete.retention.ms" in steps))

    def is_over_size(number: int) -> bool:
        """Kafka keeps such a record only if the place where its segment has ended happens to spare it."""
        newer_bytes = VALUE_BYTES * sum(not is_tombstone for _, is_tombstone in sent[number + 1 :])
        return "retention.bytes" in steps and "segment.ms" in steps and newer_bytes >= RETENTION_BYTES

    needed = {number for number in range(len(sent)) if not may_compact(number) and not is_over_size(number)}
    undelivered = (theirs.delivered & needed) - ours.delivered
    # Where Skein keeps more, those records take the place of others among the few that a step reads.
    older = {number for number in ours.delivered - theirs.delivered if number < max(undelivered, default=0)}
    erased = {number for number in range(len(sent)) if not sent[number][1] and any(gone for _, gone in later(number))}
    found = {
        "not delivered": undelivered if len(undelivered) > len(older) else set(),
        "lost": (theirs.kept & needed) - ours.kept,
        # Kafka has a hole there, so compaction has dropped it, and not retention.
        "not erased": {
            number for number in (erased & ours.kept) - theirs.kept if number > min(theirs.kept, default=number)
        },
    }
    return {what: sorted(numbers) for what, numbers in found.items() if numbers}


def compare(seed: int, servers: tuple[str, str]) -> bool | None:
    """Returns None if the machine was too slow to tell."""
    steps, sides = list(draw(seed)), [Side(address, f"seed-{seed}") for address in servers]
    began_at, is_in_time = time.monotonic(), True
    for action, arguments in [*steps, ("finish", {})]:
        if arguments.get("name") == "cleanup.policy" and "compact" not in arguments.get("value", ""):
            time.sleep(COMPACT_S)
        for side in sides if action != "wait" else []:
            getattr(side, action)(**arguments)
        is_in_time &= time.monotonic() - began_at < SPAN_MS / 1000 - 1
        time.sleep(WAIT_S if action == "wait" else SETTLE_S)
        began_at = time.monotonic() if action in ("create", "wait") else began_at
    theirs, ours = (side.outcome for side in sides)
    if (found := harm(sides[0].sent, str(steps), theirs, ours)) and is_in_time:
        print(
            "\n  ".join(map(str, [f"seed {seed}: {found}", *steps, f"Kafka: {theirs}", f"Skein: {ours}"])), flush=True
        )
    return not found if is_in_time else None


def run(seeds: range, servers: tuple[str, str]) -> bool:
    """`servers` are Kafka's, and then Skein's."""
    # Kafka creates its topic of offsets on first use, and answers NOT_COORDINATOR until it has loaded that.
    kafka, groups = AdminClient({"bootstrap.servers": servers[0]}), [f"seed-{seed}" for seed in seeds]
    wait_until(
        "Kafka's coordinators",
        lambda: not any(it.exception() for it in kafka.describe_consumer_groups(groups).values()),
    )
    with ThreadPoolExecutor(AT_ONCE) as pool:
        verdicts = list(pool.map(lambda seed: compare(seed, servers), seeds))
    agreed, harmed, slow = (verdicts.count(verdict) for verdict in (True, False, None))
    print(f"{agreed} seeds agree, {harmed} differ to the user's harm, {slow} ran too slowly to tell")
    return harmed == 0 and slow <= len(verdicts) // 4
