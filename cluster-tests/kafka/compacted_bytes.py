"""Counts the bytes that librdkafka receives from compacted topics, before and after compaction, for each codec."""

import json
from functools import partial

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.admin._config import AlterConfigOpType, ConfigEntry, ConfigResource
from confluent_kafka.cimpl import NewTopic

from apache import SERVERS, Java
from harness import wait_until

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
# The last third replaces every second key, so compaction takes records out of the middle of batches.
KEYS = [*range(2_000), *range(0, 2_000, 2)]
VALUES = [b"%d %s" % (number, b"a compressible value" * 20) for number in range(len(KEYS))]
SURVIVORS = VALUES[1:2_000:2] + VALUES[2_000:]


def write(codec: str) -> None:
    """Writes to a compacted and a plain topic: idempotently, then in an aborted and a committed transaction."""
    common = {"bootstrap.servers": SERVERS, "compression.type": codec, "linger.ms": 5_000, "log_level": 0}

    def send(producer: Producer, keys: list[int], values: list[bytes]) -> None:
        for topic in (codec, f"plain-{codec}"):
            producer.list_topics(topic, 60)
            for key, value in zip(keys, values, strict=True):
                producer.produce(topic, value, str(key))
        producer.flush(60)

    send(Producer({**common, "enable.idempotence": True}), KEYS[:2_000], VALUES[:2_000])
    producer = Producer({**common, "transactional.id": codec})
    producer.init_transactions(60)
    producer.begin_transaction()
    send(producer, [1], [b"aborted" * 100])
    producer.abort_transaction(60)
    producer.begin_transaction()
    send(producer, KEYS[2_000:], VALUES[2_000:])
    producer.commit_transaction(60)


def read(topic: str) -> tuple[list[bytes | None], int]:
    """Returns the committed values, and the bytes that the consumer's sockets have received."""
    reports: list[str] = []
    values: list[bytes | None] = []
    settings = {"bootstrap.servers": SERVERS, "group.id": "none", "enable.auto.commit": False, "check.crcs": True}
    consumer = Consumer({**settings, "statistics.interval.ms": 20, "stats_cb": reports.append})
    consumer.assign([TopicPartition(topic, 0, 0)])

    def is_at_end() -> bool:
        values.extend(record.value() for record in consumer.consume(len(VALUES), 0.02))
        is_counted = bool(reports) and json.loads(reports[-1])["rxmsgs"] >= len(values)
        return values[-1:] == VALUES[-1:] and is_counted

    wait_until(f"the end of {topic}", is_at_end, pause_s=0)
    consumer.close()
    return values, json.loads(reports[-1])["rx_bytes"]


def is_compacted(topic: str) -> bool:
    return read(topic)[0] == SURVIVORS


def run(java: Java) -> bool:
    admin, verdicts = AdminClient({"bootstrap.servers": SERVERS}), []
    topics = [NewTopic(codec, 1, config={"cleanup.policy": "compact"}) for codec in CODECS]
    for created in admin.create_topics(topics + [NewTopic(f"plain-{codec}", 1) for codec in CODECS]).values():
        created.result()
    sizes = {}
    for codec in CODECS:
        write(codec)
        values, before = read(codec)
        verdicts.append(values == VALUES)
        sizes[codec] = read(f"plain-{codec}")[1], before
        roll = ConfigEntry("segment.ms", "1", incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", codec, incremental_configs=[roll])
        admin.incremental_alter_configs([resource])[resource].result()
    for codec, (plain, before) in sizes.items():
        wait_until("compaction", partial(is_compacted, codec))
        after = read(codec)[1]
        print(f"{codec}: {plain} bytes as sent, {before} before compaction, {after} after it", flush=True)
        verdicts.append(plain / 2 < before < plain * (4 if codec == "zstd" else 1.5) and after < before)
    # Java has decoders of its own.
    count = str(len(CODECS) * len(SURVIVORS))
    options = ("--include", "|".join(CODECS), "--from-beginning", "--isolation-level", "read_committed")
    lines = java.tool("consumer.ConsoleConsumer", *options, "--max-messages", count).encode().splitlines()
    return all(verdicts) and sorted(line for line in lines if b"compressible" in line) == sorted(
        SURVIVORS * len(CODECS)
    )
