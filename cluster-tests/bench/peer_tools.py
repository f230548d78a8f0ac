"""Runs the loads with the peers' own tools. Nothing here depends on which broker listens."""

import json
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count, pairwise
from pathlib import Path
from statistics import fmean

import pika
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.admin import AdminClient

import counters
import many_partitions
import progress
from apache import SERVERS, Java
from drivers import Driver, Span
from generator import Generator
from harness import Skein, resident_kib, wait_until
from loads import LARGE_BATCHES, PACED, Options, ToolLoad
from results import KEYS, Report

# The language decides how the tools print numbers.
JVM = ("-Xms512m", "-Xmx512m", "-Duser.language=en", "-Duser.country=US")

RECORD_BYTES = 1024
RECORDS_PER_MIB = 2**20 // RECORD_BYTES
# Enough to reach every shard of Skein.
FILLER_PARTITIONS = 64
# For how long a consumer may be stopped while others start.
PAUSE_MS_MAX = 120_000
# The data of a cold read is first read in the same JVM, until its compiler has at most this share of all CPU time.
COMPILER_SHARE_MAX, WARM_UP_READS_MAX = 0.1, 8
# Filling or reading times out below this rate.
MIB_PER_S_MIN = 5


def perf_test_jars(tools: Path) -> Java:
    return Java(tools, "perf-test", Path(__file__).parent)


class ToolRun:
    """One load. Its tools are ended, and its topics and queues deleted, when it is over."""

    def __init__(self, driver: Driver, options: Options, load: ToolLoad, name: str) -> None:
        self.driver, self.options, self.load, self.name = driver, options, load, name
        self.java, self.cleanup, self.numbers = Java(driver.programs.tools), ExitStack(), count()
        self.limit_s = options.load_limit + 2 * options.tool_seconds
        self.data_limit_s = options.load_limit + max(options.cold_mib, options.filler_mib) / MIB_PER_S_MIN

    def run(self, rounds: int) -> Iterator[Report]:
        if self.load.method == "read_cold":
            with self.cleanup:
                yield from self.read_cold(rounds)
            return
        for _ in range(rounds):
            os.sync()
            with self.cleanup:
                report: Report = getattr(self, self.load.method)()
            yield report

    def produce(self) -> Report:
        tool = self.producer(self.topic(self.load.count), 2**40, self.load.size, self.load.options)
        return self.second_half(tool, progress.of_producer)

    def perf_test(self) -> Report:
        queues, name = self.load.count, f"{self.name}-{next(self.numbers)}"
        self.cleanup.callback(delete_queues, [f"{name}-{number + 1}" for number in range(queues)])
        # The tool picks a node at random for each connection, which would decide the result with few of them.
        nodes = ",".join(f"amqp://127.0.0.1:{port}" for port in Skein.ports[:queues])
        words = f"--uris {nodes} --quorum-queue --size {self.load.size} {self.load.options}"
        words += f" --queue-pattern {name}-%d --queue-pattern-from 1 --queue-pattern-to {queues}"
        command = perf_test_jars(self.driver.programs.tools).command("com.rabbitmq.perf.PerfTest", JVM)
        return self.second_half(self.start(command, words), progress.of_perf_test)

    def read_cold(self, rounds: int) -> Iterator[Report]:
        """All rounds share the data and the JVM, whose compiler takes much of the CPU during its first reads."""
        (topic,) = self.cold_topics(1, self.options.cold_mib)
        # The CPU time of a compiler thread that has ended cannot be read.
        tool = self.start(self.java.command("proof.Reads", (*JVM, "-XX:-UseDynamicNumberOfCompilerThreads")), "")
        for _ in range(WARM_UP_READS_MAX):
            if self.read_topic(tool, topic)["compiler_share"] <= COMPILER_SHARE_MAX:
                break
        for _ in range(rounds):
            self.driver.cluster.evict_data()
            yield self.read_topic(tool, topic)

    def read_topic(self, tool: Generator, topic: str) -> Report:
        brokers, mib = self.driver.cluster.process_ids(), self.options.cold_mib
        before, faults = self.bytes_read(), counters.page_faults(brokers)
        jvm = tool.process.pid
        compiler_us, all_us = counters.compiler_us(jvm), sum(counters.cpu_us([*brokers, jvm]).values())
        tool.send(self.consumer_arguments(topic, mib))
        # The first line comes with the first records, so the group's join does not count.
        counts = filter(None, map(progress.of_consumer, tool.lines(self.data_limit_s)))
        samples = [(records, self.usage(tool.process.pid)) for records in counts]
        if len(samples) < 2:
            raise RuntimeError("the read was too short to measure; raise --cold-mib")
        (first, begun), (last, ended) = samples[0], samples[-1]
        rate = (last - first) / (ended.at - begun.at)
        reads = self.reads_per_byte(before, mib * RECORDS_PER_MIB)
        reads[KEYS["faults"]] = (counters.page_faults(brokers) - faults) / mib
        all_us = sum(counters.cpu_us([*brokers, jvm]).values()) - all_us
        reads["compiler_share"] = (counters.compiler_us(jvm) - compiler_us) / all_us
        return {"received_per_s": rate} | ended.per_message(begun, rate) | reads

    def read_one_partition(self) -> Report:
        """Uses librdkafka, because ConsumerPerformance can only read whole topics."""
        (topic,) = self.cold_topics(1, self.options.cold_mib)
        consumer = Consumer({"bootstrap.servers": SERVERS, "group.id": topic, "enable.auto.commit": False})
        self.cleanup.callback(consumer.close)
        partition = TopicPartition(topic, 0, OFFSET_BEGINNING)
        _, records = consumer.get_watermark_offsets(partition, self.limit_s)
        before, begun = self.bytes_read(), self.usage(os.getpid())
        consumer.assign([partition])
        for _ in range(records):
            if (message := consumer.poll(self.limit_s)) is None or message.error():
                raise RuntimeError("the partition could not be read to its end")
        ended = self.usage(os.getpid())
        return ended.per_message(begun, records / (ended.at - begun.at)) | self.reads_per_byte(before, records)

    def produce_beside_readers(self) -> Report:
        """Uses Load.java, because ProducerPerformance has no percentiles for just the time in which all three read."""
        mib, readers = self.options.cold_mib // 2, []
        # A topic each, or one reader would warm the cache for the others.
        topics = self.cold_topics(3, mib)
        for topic in topics:
            readers.append(reader := self.consumer(topic, mib))
            if not any(map(progress.of_consumer, reader.lines(self.limit_s))):
                raise RuntimeError("a consumer has read nothing")
            # It has started and joined its group, and waits for the others.
            reader.process.send_signal(signal.SIGSTOP)
        # Only now, or a backlog from the start of those JVMs would count.
        arguments = [*(self.driver.arguments("kafka", PACED) or []), "--until-input", "true"]
        producer = self.driver.launch(arguments, Span(f"{self.name}-paced", self.options.tool_seconds, 0))
        if not any(line.startswith("begin") for line in producer.lines(self.limit_s)):
            raise RuntimeError("the producer has not begun")
        begun = self.usage(producer.process.pid)
        for reader in readers:
            reader.process.send_signal(signal.SIGCONT)
        wait_until("a consumer to end", lambda: any(is_ending(its, mib) for its in readers), self.data_limit_s)
        producer.send("end")
        ended = self.usage(producer.process.pid)
        for reader in readers:
            # Raises if the consumer has failed.
            list(map(progress.of_consumer, reader.lines(self.data_limit_s)))
        report: Report = [json.loads(line) for line in producer.lines(self.limit_s) if line.startswith("{")][0]
        return report | ended.per_message(begun, report["confirmed_per_s"]) | {"span_s": ended.at - begun.at}

    def commit_singly(self) -> Report:
        seconds = self.options.tool_seconds
        tool = self.start(self.java.command("proof.Commits", JVM), f"{SERVERS} {self.topic(1)} {seconds} {seconds}")
        rate, median_us = map(float, list(tool.lines(self.limit_s))[-1].split())
        return {"confirmed_per_s": rate, "latency_ms": median_us / 1e3}

    def hold_connections(self) -> Report:
        brokers, nodes = self.driver.cluster.process_ids(), ",".join(f"127.0.0.1:{port}" for port in Skein.ports)
        before = resident_kib(brokers)
        tool = self.start([str(self.driver.programs.amqp_load)], f"--nodes {nodes} --idle {self.load.count}")
        if not any(line.endswith("are open") for line in tool.lines(self.data_limit_s)):
            raise RuntimeError("the connections could not be opened")
        return {"rss_mib": (resident_kib(brokers) - before) / 1024}

    def hold_partitions(self) -> Report:
        return {"rss_mib": many_partitions.node_peak_mib(self.driver.cluster, self.load.count)}

    def fetch_idle_partitions(self) -> Report:
        return {"broker_cpu_us_per_msg": many_partitions.fetch_cost_us(self.driver.cluster, self.java, self.load.count)}

    def second_half(self, tool: Generator, parse: Callable[[str], dict[str, float]]) -> Report:
        """Lets a tool warm up for `--tool-seconds` from its first figures, and averages those of as long again."""
        samples: list[tuple[dict[str, float], counters.Reading]] = []
        seconds, started = self.options.tool_seconds, None
        for figures in filter(None, map(parse, tool.lines(self.limit_s))):
            now = self.usage(tool.process.pid)
            started = started or now.at
            if round(now.at - started) >= seconds:
                now = now if samples else counters.read_first(self.driver.cluster, tool.process.pid)
                samples.append((figures, now))
                if round(now.at - samples[0][1].at) >= seconds:
                    # A stall makes an interval longer.
                    lengths = [later.at - earlier.at for (_, earlier), (_, later) in pairwise(samples)]
                    report = {key: fmean([its[key] for its, _ in samples[1:]], lengths) for key in figures}
                    ended = counters.read_all(self.driver.cluster, tool.process.pid)
                    return report | ended.per_message(samples[0][1], report["confirmed_per_s"])
        raise RuntimeError(f"the tool has ended early: {' / '.join(tool.last_lines)}")

    def cold_topics(self, number: int, mib: int) -> list[str]:
        topics = [self.filled(self.load.count, mib, self.load.options) for _ in range(number)]
        # Pushes them out of the brokers' own caches.
        self.filled(FILLER_PARTITIONS, self.options.filler_mib, LARGE_BATCHES)
        self.driver.cluster.evict_data()
        return topics

    def filled(self, partitions: int, mib: int, options: str) -> str:
        topic, records = self.topic(partitions), mib * RECORDS_PER_MIB
        # Otherwise, partitions on a faster broker would get more.
        tool = self.producer(topic, records, RECORD_BYTES, f"partitioner.adaptive.partitioning.enable=false {options}")
        if not any(line.startswith(f"{records} records sent") for line in list(tool.lines(self.data_limit_s))):
            raise RuntimeError(f"{topic} was not filled: {' / '.join(tool.last_lines)}")
        return topic

    def topic(self, partitions: int) -> str:
        name = f"{self.name}-{next(self.numbers)}"
        many_partitions.create_topic(name, partitions)
        self.cleanup.callback(delete_topic, name)
        return name

    def producer(self, topic: str, records: int, size: int, options: str) -> Generator:
        words = f"--record-size {size} --throughput -1 --reporting-interval 1000 --command-property acks=all {options}"
        return self.kafka_tool("ProducerPerformance", f"{selection(topic, records)} {words}")

    def consumer(self, topic: str, mib: int) -> Generator:
        return self.kafka_tool("ConsumerPerformance", self.consumer_arguments(topic, mib))

    def consumer_arguments(self, topic: str, mib: int) -> str:
        # A new group reads from the beginning.
        group = f"{topic}-{next(self.numbers)}"
        words = f"--group {group} --show-detailed-stats --reporting-interval 50 --timeout {PAUSE_MS_MAX}"
        words += "".join(f" --command-property {name}.timeout.ms={PAUSE_MS_MAX}" for name in ("session", "request"))
        return f"{selection(topic, mib * RECORDS_PER_MIB)} {words}"

    def kafka_tool(self, name: str, words: str) -> Generator:
        return self.start(self.java.command(f"org.apache.kafka.tools.{name}", JVM), words)

    def start(self, command: list[str], words: str) -> Generator:
        tool = Generator([*command, *words.split()])
        self.cleanup.callback(tool.kill)
        return tool

    def usage(self, tool_id: int) -> counters.Reading:
        return counters.read_times(self.driver.cluster, tool_id)

    def bytes_read(self) -> dict[str, int]:
        """`rchar` is what the brokers' system calls have read, and `read_bytes` what the disk has read for them."""
        files = [Path(f"/proc/{pid}/io").read_text().split() for pid in self.driver.cluster.process_ids()]
        return {key: sum(int(words[words.index(f"{key}:") + 1]) for words in files) for key in ("rchar", "read_bytes")}

    def reads_per_byte(self, before: dict[str, int], records: int) -> Report:
        fetched = records * RECORD_BYTES
        return {f"{key}_per_byte": (after - before[key]) / fetched for key, after in self.bytes_read().items()}


def selection(topic: str, records: int) -> str:
    return f"--bootstrap-server {SERVERS} --topic {topic} --num-records {records}"


def is_ending(reader: Generator, mib: int) -> bool:
    """A consumer takes a while to leave its group, in which it no longer loads the brokers."""
    return (progress.of_consumer(reader.newest_line) or 0) >= 0.9 * mib * RECORDS_PER_MIB or not reader.is_running()


def delete_topic(name: str) -> None:
    admin = AdminClient({"bootstrap.servers": SERVERS, "log_level": 3})
    admin.delete_topics([name])[name].result()


def delete_queues(names: list[str]) -> None:
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", Skein.ports[0])) as connection:
        channel = connection.channel()
        for name in names:
            channel.queue_delete(name)
