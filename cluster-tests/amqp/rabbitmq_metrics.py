"""Checks the `rabbitmq_*` metrics after a known piece of work, on Skein and on RabbitMQ."""

import re
import time
import urllib.request
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from pika import exceptions

from stream_queues import connect

SKEIN_URLS = [f"http://127.0.0.1:{port}/metrics/rabbitmq" for port in (7201, 7202, 7203)]
RABBITMQ_URLS = ["http://127.0.0.1:15692/metrics"]

# RabbitMQ publishes the figures of its queues every five seconds.
LIMIT_S = 30

EXPECTED = {
    "connections": 2,
    "connections_opened_total": 3,
    "connections_closed_total": 1,
    "channels": 2,
    "channels_opened_total": 3,
    "channels_closed_total": 1,
    "consumers": 1,
    "global_consumers": 1,
    "global_publishers": 1,
    "queues": 2,
    "queue_messages": 6,
    "queue_messages_ready": 4,
    "queue_messages_unacked": 2,
    "queue_consumers": 1,
    "global_messages_received_total": 14,
    "global_messages_received_confirm_total": 14,
    "global_messages_confirmed_total": 14,
    "global_messages_routed_total": 11,
    "global_messages_unroutable_dropped_total": 2,
    "global_messages_unroutable_returned_total": 1,
    "global_messages_delivered_total": 8,
    "global_messages_delivered_consume_manual_ack_total": 3,
    "global_messages_delivered_consume_auto_ack_total": 2,
    "global_messages_delivered_get_manual_ack_total": 2,
    "global_messages_delivered_get_auto_ack_total": 1,
    "global_messages_get_empty_total": 1,
    "global_messages_redelivered_total": 1,
    "global_messages_acknowledged_total": 2,
    "alarms_free_disk_space_watermark": 0,
    "alarms_memory_used_watermark": 0,
    "unreachable_cluster_peers_count": 0,
}
POSITIVE = (
    "build_info",
    "identity_info",
    "disk_space_available_bytes",
    "disk_space_available_limit_bytes",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
    "resident_memory_limit_bytes",
)
OF_QUEUE = 'rabbitmq_queue_messages_ready{vhost="/",queue="jobs"} 4'


def work(ports: Sequence[int]) -> list[Any]:
    """Returns the channels that stay open."""
    publisher, worker, reader = (connect(ports[place % len(ports)]) for place in range(3))
    for queue, count in (("jobs", 9), ("mail", 2), ("nobody", 2)):
        if queue != "nobody":
            publisher.queue_declare(queue, durable=True)
        for _ in range(count):
            publisher.basic_publish("", queue, "goose")
    with suppress(exceptions.UnroutableError):
        publisher.basic_publish("", "nobody", "goose", mandatory=True)
    reader.basic_get("jobs", auto_ack=True)
    reader.basic_nack(reader.basic_get("jobs")[0].delivery_tag)
    # RabbitMQ also needs a moment to requeue it.
    reader.queue_declare("jobs", passive=True)
    reader.basic_ack(reader.basic_get("jobs")[0].delivery_tag)
    deliveries = reader.consume("mail", auto_ack=True)
    next(deliveries), next(deliveries)
    reader.cancel()
    reader.basic_get("mail")
    reader.connection.close()
    worker.basic_qos(prefetch_count=2)
    worker.basic_ack(next(worker.consume("jobs"))[0].delivery_tag)
    return [publisher, worker]


def scrape(urls: Sequence[str], suffix: str = "") -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return "".join(opener.open(url + suffix, timeout=30).read().decode() for url in urls)


def sum_over_nodes(urls: Sequence[str]) -> Counter[str]:
    sums: Counter[str] = Counter()
    for name, value in re.findall(r"^rabbitmq_(\w+)(?:\{.*\})? (\S+)$", scrape(urls), re.MULTILINE):
        sums[name] += int(float(value)) if value != "NaN" else 0
    return sums


def faults(urls: Sequence[str], closed_before: int) -> list[str]:
    sums = sum_over_nodes(urls)
    sums["connections_closed_total"] -= closed_before
    wrong = [f"{name} is {sums.get(name)}, not {value}" for name, value in EXPECTED.items() if sums.get(name) != value]
    missing = [f"{name} is missing" for name in POSITIVE if sums[name] <= 0]
    return wrong + missing + ([] if OF_QUEUE in scrape(urls, "/per-object") else [f"{OF_QUEUE} is missing"])


def run(broker: str, ports: Sequence[int], urls: Sequence[str]) -> bool:
    # RabbitMQ also counts the probe that has found its port open.
    closed_before = sum_over_nodes(urls)["connections_closed_total"]
    channels, deadline = work(ports), time.monotonic() + LIMIT_S
    while (found := faults(urls, closed_before)) and time.monotonic() < deadline:
        time.sleep(0.2)
    for channel in channels:
        channel.connection.close()
    print(f"{broker}: {len(EXPECTED) + len(POSITIVE)} metrics, faults: {found}")
    return not found
