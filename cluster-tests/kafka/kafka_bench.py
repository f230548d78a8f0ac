"""Measures Skein and Kafka with Kafka's own tools: three nodes each, one broker after the other."""

import os
import re
import statistics
import subprocess

from apache import SERVERS, Java, Kafka
from harness import Skein, disk_mb_per_s, resident_kib

# The size of a record, and what differs from the producer's defaults, which include acks=all.
LOADS = {
    "1 KiB, default batches": (1024, []),
    "100 B, default batches": (100, []),
    "1 KiB, batches of 512 KiB": (1024, ["batch.size=524288"]),
}
TRANSACTION_LOADS = {
    f"1 KiB, transactions of {ms} ms": (1024, ["--transaction-duration-ms", str(ms)]) for ms in (100, 1)
}
BROKER_WARM_UP_S = 90
MEMORY = "memory of three nodes, MiB"
PAUSE = "pause after kill -9 of the leader, ms"


def produce(java: Java, topic: str, load: str, seconds: int) -> list[float]:
    """Returns the records per second that kafka-producer-perf-test reports, for each second."""
    size, settings = (LOADS | TRANSACTION_LOADS)[load]
    command = java.command("org.apache.kafka.tools.ProducerPerformance", ("-Xmx512m",))
    command += ["--bootstrap-server", SERVERS, "--topic", topic, "--record-size", str(size), "--throughput", "-1"]
    command += ["--num-records", str(2**40), "--reporting-interval", "1000"]
    command += ["--command-property", "acks=all", *settings]
    rates: list[float] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as producer:
        try:
            for line in producer.stdout or []:
                rates += map(float, re.findall(r"([\d.]+) records/sec", line))
                if "Exception" in line:
                    raise RuntimeError(line)
                if len(rates) == seconds:
                    return rates
        finally:
            producer.kill()
    raise RuntimeError("the producer has ended")


def rates(java: Java, broker: Skein | Kafka, configs: list[str], warm_up: int, seconds: int) -> dict[str, float]:
    figures, memory = {}, 0
    for number, load in enumerate(LOADS):
        topic = f"load-{number}-{len(configs)}"
        java.tool("TopicCommand", "--create", "--topic", topic, "--replication-factor", "3", *configs)
        os.sync()
        figures[f"{load}, records/s"] = statistics.mean(produce(java, topic, load, warm_up + seconds)[warm_up:])
        memory = max(memory, resident_kib(broker.process_ids()))
        java.tool("TopicCommand", "--delete", "--topic", topic)
    print(f"{broker.name} {configs}: {figures}", flush=True)
    return figures | {MEMORY: memory / 1024}


def transaction_rates(java: Java, name: str, warm_up: int, seconds: int) -> dict[str, float]:
    figures = {}
    for number, load in enumerate(TRANSACTION_LOADS):
        topic = f"{name}-{number}"
        java.tool("TopicCommand", "--create", "--topic", topic, "--replication-factor", "3")
        os.sync()
        figures[f"{load}, records/s"] = statistics.mean(produce(java, topic, load, warm_up + seconds)[warm_up:])
        java.tool("TopicCommand", "--delete", "--topic", topic)
    java.tool("TopicCommand", "--create", "--topic", name, "--replication-factor", "3")
    os.sync()
    command = [*java.command("proof.Commits", ("-Xmx512m",)), SERVERS, name, str(warm_up), str(seconds)]
    rate, median = map(float, subprocess.check_output(command, timeout=warm_up + seconds + 180).split()[-2:])
    return figures | {"one record each, transactions/s": rate, "one record each, median commit, µs": median}


def run_transactions(skein: Skein, kafka: Kafka | None, java: Java, warm_up: int, seconds: int) -> bool:
    with skein:
        ours = transaction_rates(java, "measured", warm_up, seconds)
    print(ours, flush=True)
    if kafka:
        with kafka:
            transaction_rates(java, "warm-up", 0, BROKER_WARM_UP_S // (len(TRANSACTION_LOADS) + 1))
            theirs = transaction_rates(java, "measured", warm_up, seconds)
        print(f"{'':42}{'Skein':>9}{'Kafka':>9}{'ratio':>7}")
        for name, figure in ours.items():
            print(f"{name:42}{figure:>9.0f}{theirs[name]:>9.0f}{figure / theirs[name]:>7.3f}")
    return True


def pause_ms(java: Java, broker: Skein | Kafka) -> float:
    """Returns the longest time that a default producer waits for one record, while its leader is killed."""
    java.tool("TopicCommand", "--create", "--topic", "pause", "--replication-factor", "3")
    os.sync()
    command = [*java.command("proof.Pause"), SERVERS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as producer:
        leader = producer.stdout.readline().strip() if producer.stdout else ""
        broker.kill(f"node-{leader}")
        return float(producer.communicate("\n", timeout=180)[0])


def run(skein: Skein, kafka: Kafka | None, java: Java, warm_up: int, seconds: int) -> bool:
    print(f"the disk writes and fsyncs {disk_mb_per_s(skein.directory):.0f} MB/s; each topic has one partition")
    with skein:
        ours = rates(java, skein, [], warm_up, seconds) | {PAUSE: pause_ms(java, skein)}
    if not kafka:
        print(ours)
        return True
    with kafka:
        java.tool("TopicCommand", "--create", "--topic", "warm-up", "--replication-factor", "3")
        produce(java, "warm-up", next(iter(LOADS)), BROKER_WARM_UP_S)
        java.tool("TopicCommand", "--delete", "--topic", "warm-up")
        plain = rates(java, kafka, [], warm_up, seconds)
        synced = rates(java, kafka, ["--config", "flush.messages=1"], warm_up, seconds)
        plain[PAUSE] = pause_ms(java, kafka)
    print(f"{'':42}{'Skein':>9}{'Kafka':>9}{'ratio':>7}{'+ fsync':>9}{'ratio':>7}")
    for name, figure in ours.items():
        theirs = "".join(f"{it[name]:>9.0f}{figure / it[name]:>7.3f}" for it in (plain, synced) if name in it)
        print(f"{name:42}{figure:>9.0f}{theirs}")
    return True
