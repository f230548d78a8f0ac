"""Follows docs/operate/moving-from-kafka.md under live traffic, to Skein and back, and counts every record."""

import re
import subprocess
import threading
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from apache import SERVERS, Java
from harness import Skein, wait_until
from kafka_mirror import INTERNAL_TOPICS, SOURCE
from traffic import PARTITIONS, TOPIC, Traffic

PAGE = Path(__file__).parents[2] / "docs/operate/moving-from-kafka.md"
GROUP = "mail"
TOOLS = {
    "kafka-consumer-groups.sh": "consumer.group.ConsumerGroupCommand",
    "kafka-get-offsets.sh": "GetOffsetShell",
    "kafka-topics.sh": "TopicCommand",
}
KAFKA_SETTINGS = {
    "auto.create.topics.enable": "false",
    **{f"transaction.state.log.{name}": "1" for name in ("replication.factor", "min.isr", "num.partitions")},
}

# What differs from the page: the addresses, a Kafka of one broker, and a quicker start.
OVERRIDES = {
    "kafka.bootstrap.servers": SOURCE,
    "skein.bootstrap.servers": SERVERS,
    "replication.factor": 1,
    **{f"{topic}.replication.factor": 1 for topic in INTERNAL_TOPICS},
    **{f"{cluster}.plugin.discovery": "service_load" for cluster in ("kafka", "skein")},
}


class Reader:
    """A group's only member, which adds the numbers that it reads to a list."""

    def __init__(self, servers: str, group: str, read: list[int]) -> None:
        settings = {"group.id": group, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 200}
        self.consumer = Consumer({"bootstrap.servers": servers, **settings})
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.poll, args=(read,), daemon=True)
        self.thread.start()

    def poll(self, read: list[int]) -> None:
        self.consumer.subscribe([TOPIC])
        while not self.stopping.is_set():
            if (message := self.consumer.poll(0.1)) is not None and not message.error():
                read.append(int(message.value() or b""))
        self.consumer.close()

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()


class Move:
    """The application, and the page's steps."""

    def __init__(self, cluster: Skein, java: Java, mirror: Java) -> None:
        self.cluster, self.java, self.mirror = cluster, java, mirror
        self.read: list[int] = []
        self.reader = Reader(SOURCE, GROUP, self.read)
        self.traffic = Traffic()
        self.traffic.start(SOURCE)
        self.await_fresh_records()

    def to(self, target: str, direction: str) -> bool:
        read_before = len(set(self.read))
        self.start_mirror(direction)
        offsets = Consumer({"bootstrap.servers": target, "group.id": GROUP})
        partitions = [TopicPartition(TOPIC, index) for index in range(PARTITIONS)]

        def has_caught_up() -> bool:
            return all(found.offset > read_before // PARTITIONS for found in offsets.committed(partitions, 60))

        wait_until("the translated offsets", has_caught_up, limit_s=300, pause_s=0.5)
        offsets.close()
        self.reader.stop()
        earlier: list[int] = []
        while (current := self.numbers("kafka-consumer-groups.sh", target, rf"{TOPIC} +\d+ +(\d+)")) != earlier:
            earlier = current
        moved_at, repeats_before = len(self.read), len(self.read) - len(set(self.read))
        self.reader = Reader(target, GROUP, self.read)
        self.await_fresh_records()

        self.traffic.stop()
        sent = self.traffic.sent
        wait_until("the last copies", lambda: sum(self.numbers("kafka-get-offsets.sh", target, r":\d+:(\d+)")) >= sent)
        self.traffic.start(target)
        self.cluster.kill("mirror")
        self.await_fresh_records()
        print(f"{direction}: {len(self.read) - len(set(self.read)) - repeats_before} records were read again")
        return len(current) == PARTITIONS and min(self.read[moved_at:]) >= read_before

    def start_mirror(self, direction: str) -> None:
        settings = PAGE.read_text().split("```properties\n")[1].split("```")[0].replace("kafka->skein", direction)
        config = self.cluster.directory / "mirror.properties"
        config.write_text(settings + "".join(f"{key}={value}\n" for key, value in OVERRIDES.items()))
        self.cluster.spawn("mirror", [*self.mirror.command("org.apache.kafka.connect.mirror.MirrorMaker"), config])

    def tool(self, script: str, target: str) -> str:
        """Runs the page's command."""
        (arguments,) = re.findall(rf"^{script} (.*)", PAGE.read_text().replace("$TARGET", target), re.MULTILINE)
        command = [*self.java.command(f"org.apache.kafka.tools.{TOOLS[script]}"), *arguments.split()]
        return subprocess.run(command, capture_output=True, text=True, timeout=180, check=True).stdout

    def numbers(self, script: str, target: str, pattern: str) -> list[int]:
        return sorted(map(int, re.findall(pattern, self.tool(script, target))))

    def await_fresh_records(self) -> None:
        wanted = set(range(self.traffic.sent + 5 * PARTITIONS))
        wait_until("the group to read every record", lambda: wanted <= set(self.read))


def abort_a_record() -> None:
    """It must not be copied, and makes the clusters' offsets differ."""
    producer = Producer({"bootstrap.servers": SOURCE, "transactional.id": "aborted"})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(TOPIC, "-1", partition=0)
    producer.flush()
    producer.abort_transaction()


def by_partition(numbers: list[int]) -> list[int]:
    return sorted(numbers, key=lambda number: number % PARTITIONS)


def run(cluster: Skein, java: Java, mirror: Java) -> bool:
    admin = AdminClient({"bootstrap.servers": SOURCE})
    admin.create_topics([NewTopic(TOPIC, PARTITIONS)])[TOPIC].result()
    abort_a_record()
    move = Move(cluster, java, mirror)
    checks = {"the group resumes in Skein": move.to(SERVERS, "kafka->skein")}
    move.tool("kafka-topics.sh", SOURCE)
    checks["the group resumes in Kafka"] = move.to(SOURCE, "skein->kafka")
    move.traffic.stop()

    sent = list(range(move.traffic.sent))
    stored: list[int] = []
    auditor = Reader(SOURCE, "audit", stored)
    wait_until("the last records", lambda: set(sent) <= set(stored) & set(move.read))
    auditor.stop()
    move.reader.stop()
    checks["the topic has each record once, in order"] = by_partition(stored) == by_partition(sent)
    checks["the group has read them in order"] = by_partition(list(dict.fromkeys(move.read))) == by_partition(sent)
    print(f"{len(sent)} records: {checks}")
    return all(checks.values())
