"""Measures what partitions cost: the memory of many that all hold data, and the CPU time of idle ones in a Fetch."""

import re
import time
from contextlib import closing
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from apache import SERVERS, Java
from harness import Processes, cpu_seconds, wait_until
from running_clients import History, JavaClients, LibrdkafkaClients

TOPIC_PARTITIONS = 4_000
NODE_MIB_MAX = 1_024
WARM_UP_RECORDS, RECORDS = 20, 300


def create_topic(name: str, partitions: int) -> None:
    admin = AdminClient({"bootstrap.servers": SERVERS, "log_level": 3})
    admin.create_topics([NewTopic(name, partitions)])[name].result()


def fill(producer: Producer, topic: str, partitions: int) -> None:
    """Stores one batch in each partition."""
    errors = []
    for partition in range(partitions):
        producer.produce(topic, f"{partition:0100}", partition=partition, on_delivery=lambda e, _: errors.append(e))
    if producer.flush(300) or any(errors):
        raise RuntimeError(f"{topic} has not stored every record: {set(map(str, errors))}")


def peak_mib(cluster: Processes) -> int:
    statuses = (Path(f"/proc/{pid}/status").read_text() for pid in cluster.process_ids())
    return max(int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) for status in statuses) // 1024


def node_peak_mib(cluster: Processes, count: int) -> int:
    """Each of the three nodes has a replica of every partition."""
    topics = {f"load-{first}": min(TOPIC_PARTITIONS, count - first) for first in range(0, count, TOPIC_PARTITIONS)}
    spent_s = cpu_seconds(cluster.process_ids())

    def report(step: str) -> None:
        nonlocal spent_s
        before_s, spent_s = spent_s, cpu_seconds(cluster.process_ids())
        print(f"{step}: {(spent_s - before_s) / 3:.1f} s of CPU a node, peak {peak_mib(cluster)} MiB", flush=True)

    for topic, partitions in topics.items():
        create_topic(topic, partitions)
    report(f"creating {count} partitions")
    for topic, partitions in topics.items():
        producer = Producer({"bootstrap.servers": SERVERS, "enable.idempotence": True})
        fill(producer, topic, partitions)
    report("a batch in each")
    listed = AdminClient({"bootstrap.servers": SERVERS}).list_topics(timeout=60).topics
    report(f"Metadata of {sum(len(topic.partitions) for topic in listed.values())} partitions")
    for step in ("40 s for checkpoints", "40 s idle"):
        time.sleep(40)
        report(step)
    peak, spent_s = peak_mib(cluster), 0.0
    cluster.__exit__()
    cluster.__enter__()
    report("a start")
    if (peak := max(peak, peak_mib(cluster))) > NODE_MIB_MAX:
        raise RuntimeError(f"a node took {peak} MiB, which is more than {NODE_MIB_MAX}")
    return peak


def fetch_cost_us(cluster: Processes, java: Java, count: int) -> float:
    """One record at a time goes through the first partition, to a consumer of all. Returns the last cost it prints."""
    for partitions in (1, count):
        create_topic(f"of-{partitions}", partitions)
        for library in ("java", "librdkafka"):
            cost = record_cost_us(cluster, java, library, f"of-{partitions}")
            print(f"{library}, {partitions} partitions: {cost:.0f} µs of the nodes' CPU for each record", flush=True)
    return cost


def record_cost_us(cluster: Processes, java: Java, library: str, topic: str) -> float:
    history, log = History(), cluster.log(library)
    own = {"enable.auto.commit": "false", "metadata.max.age.ms": 900_000, "topic.metadata.refresh.interval.ms": 300_000}
    clients = JavaClients(history, java, log, own) if library == "java" else LibrdkafkaClients(history, log, own)
    role = "classic" if library == "java" else "consumer"
    producer = Producer({"bootstrap.servers": SERVERS, "linger.ms": 0})

    def pass_record(number: int) -> None:
        producer.produce(topic, str(number), partition=0)
        producer.flush(60)
        wait_until("the record", lambda: history.of(topic, role)[-1:] == [(0, number)], pause_s=0.001)

    with closing(clients):
        clients.consume(topic, role)
        for number in range(WARM_UP_RECORDS):
            pass_record(-1 - number)
        before_s = cpu_seconds(cluster.process_ids())
        for number in range(RECORDS):
            pass_record(number)
        return (cpu_seconds(cluster.process_ids()) - before_s) / RECORDS * 1e6
