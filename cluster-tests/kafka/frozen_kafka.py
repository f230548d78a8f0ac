"""Freezes the leader of librdkafka clients that have the manual's settings. They must find the next one."""

import signal
import time
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

from apache import SERVERS
from harness import Skein, wait_until

TOPIC = "orders"
SETTINGS: dict[str, Any] = {
    "bootstrap.servers": SERVERS,
    "socket.timeout.ms": 3_000,
    "socket.connection.setup.timeout.ms": 3_000,
}

# Less than the default of socket.timeout.ms, so the check fails if the settings have no effect.
LIMIT_S = 58


def run(cluster: Skein) -> bool:
    """Each record is read once, in order."""
    producer = Producer(SETTINGS | {"enable.idempotence": True})
    consumer = Consumer(SETTINGS | {"group.id": "readers", "enable.auto.commit": False})
    values: list[bytes | None] = []

    def has_read(value: bytes) -> bool:
        message = consumer.poll(0.1)
        if message is not None and not message.error():
            values.append(message.value())
        return value in values

    producer.produce(TOPIC, b"before", partition=0)
    wait_until("the first confirm", lambda: producer.flush(0.1) == 0)
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    wait_until("the first record", lambda: has_read(b"before"))
    leader = producer.list_topics(TOPIC, timeout=LIMIT_S).topics[TOPIC].partitions[0].leader
    cluster.running[f"node-{leader}"].send_signal(signal.SIGSTOP)
    began = time.monotonic()
    producer.produce(TOPIC, b"after", partition=0)
    wait_until("the second record", lambda: has_read(b"after") and producer.flush(0) == 0, LIMIT_S)
    print(f"librdkafka went on after {time.monotonic() - began:.1f} s, and read {values}")
    consumer.close()
    return values == [b"before", b"after"]
