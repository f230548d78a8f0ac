"""The loads of the comparison, and the systems that take them."""

from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

Counter = Literal["entries", "per-entry", "writes", "segments", "sleeps", "faults", "rchar", "disk"]
Metric = Literal["rate", "cpu", "p50", "p99", "memory", "gap", "tool-cpu", "idle-cpu"] | Counter


@dataclass(frozen=True)
class Options:
    seconds: int
    warm_up: int
    tool_seconds: int
    cold_mib: int
    filler_mib: int
    jvm_warm_up: int
    rounds: int
    kills: int
    kills_limit: int
    load_limit: int


@dataclass(frozen=True)
class Load:
    """The defaults are those of `skein bench`."""

    key: str
    title: str
    # The figure by which the load is judged.
    metric: Metric = "rate"
    size: int = 1024
    queues: int = 1
    producers: int = 3
    consumers: int = 3
    window: int = 512
    rate: int = 0
    bindings: int = 0
    has_connection_per_client: bool = False
    # Speaks AMQP 1.0, so only the systems of `BY_AMQP` take it.
    is_amqp1: bool = False
    # Runs only if `--loads` names it.
    is_optional: bool = False
    # How many spans it is measured for. A node that confirms in bursts, seconds apart, needs more than one.
    spans: int = 1
    # A setting and its value, with which this tree's nodes form a new cluster. Other systems keep their defaults.
    setting: tuple[str, str] | None = None

    def arguments(self) -> list[str]:
        """Returns the options that all load generators understand."""
        names = ["size", "queues", "producers", "consumers", "window"]
        names += [name for name in ("rate", "bindings") if getattr(self, name)]
        return [word for name in names for word in (f"--{name}", str(getattr(self, name)))]


MANY = Load("many", "100 queues, one message in flight each", queues=100, producers=100, consumers=100, window=1)
SINGLE = Load("single", "One message at a time", "p50", producers=1, consumers=1, window=1)
TOPIC = Load("topic", "A topic to 400 queues", queues=400, bindings=400, consumers=400)
TOPIC_400 = replace(TOPIC, key="topic-400", title=f"{TOPIC.title}, no consumers", consumers=0, is_optional=True)
TOPIC_4000 = replace(
    TOPIC_400, key="topic-4000", title="A topic to 4,000 queues, no consumers", queues=4000, bindings=4000, spans=2
)
PACED = Load("paced", "1,000 messages a second", "cpu", rate=1000)
PACED_MANY = replace(
    PACED, key="paced-many", title="1,000 a second over 100 queues", queues=100, producers=100, consumers=100
)
SPACED = replace(
    PACED_MANY, key="spaced", title=f"{PACED_MANY.title}, 10 ms setting", setting=("raft.entry_interval_ms", "10")
)
SMALL = Load("small", "Pipelined, 100 B", size=100)
LARGE = Load("large", "Pipelined, 1 KiB")

LOADS = (
    MANY,
    replace(MANY, key="many-apart", title="100 queues, a connection per client", has_connection_per_client=True),
    Load("fan-in", "One queue, 100 producers, one in flight each", producers=100, window=1),
    Load("slow", "100 messages a second", "cpu", rate=100),
    PACED,
    PACED_MANY,
    SPACED,
    SINGLE,
    SMALL,
    LARGE,
    TOPIC,
    TOPIC_400,
    TOPIC_4000,
    *(
        replace(load, key=f"{load.key}-amqp1", title=f"{load.title}, AMQP 1.0", is_amqp1=True, is_optional=True)
        for load in (SINGLE, SMALL, LARGE)
    ),
)

BY_KAFKA, BY_AMQP = ("skein-kafka", "kafka"), ("skein-amqp", "rabbitmq")
LARGE_BATCHES = "batch.size=524288"


@dataclass(frozen=True)
class ToolLoad:
    """A load for one protocol."""

    key: str
    title: str
    # Of `ToolRun`.
    method: str
    # Of partitions, queues or connections.
    count: int = 1
    # For the tool that produces.
    options: str = ""
    metric: Metric = "rate"
    size: int = 1024
    systems: tuple[str, ...] = BY_KAFKA


amqp_load, skein_load = partial(ToolLoad, systems=BY_AMQP), partial(ToolLoad, systems=BY_KAFKA[:1])

TOOL_LOADS = (
    ToolLoad("produce-small", "Produce 100 B, 1 partition", "produce", size=100),
    ToolLoad("produce", "Produce 1 KiB, 1 partition", "produce"),
    ToolLoad("produce-batched", "Produce 1 KiB, 1 partition, large batches", "produce", 1, LARGE_BATCHES),
    ToolLoad("produce-64", "Produce 1 KiB, 64 partitions", "produce", 64),
    ToolLoad("produce-64-batched", "Produce 1 KiB, 64 partitions, large batches", "produce", 64, LARGE_BATCHES),
    ToolLoad("cold", "Cold read, 1 partition", "read_cold", 1, LARGE_BATCHES),
    ToolLoad("cold-64", "Cold read, 64 partitions", "read_cold", 64),
    ToolLoad("cold-one", "Cold read, one of 64 partitions", "read_one_partition", 64, metric="rchar"),
    ToolLoad("cold-p99", "A producer beside three cold readers", "produce_beside_readers", 1, LARGE_BATCHES, "p99"),
    amqp_load("perf-pipelined", "PerfTest, pipelined", "perf_test", 1, "-x 3 -y 3 -c 512 -q 1000 -A 100"),
    amqp_load("perf-50", "PerfTest, 50 queues, one in flight each", "perf_test", 50, "-x 50 -y 50 -c 1"),
    amqp_load("perf-single", "PerfTest, one at a time", "perf_test", 1, "-x 1 -y 1 -c 1"),
)
# These run only if `--loads` names them, and are printed, not published.
OPTIONAL_TOOL_LOADS = (
    amqp_load("idle-connections", "Memory that 10,000 idle connections add", "hold_connections", 10_000),
    ToolLoad("tx-100ms", "Transactions of 100 ms", "produce", 1, "--transaction-duration-ms 100"),
    ToolLoad("tx-1ms", "Transactions of 1 ms", "produce", 1, "--transaction-duration-ms 1"),
    ToolLoad("tx-single", "Transactions of one record", "commit_singly"),
    skein_load("idle-partitions", "CPU of Fetches over 4,096 idle partitions", "fetch_idle_partitions", 4096),
    skein_load("partitions", "Memory of a node with 100,000 partitions", "hold_partitions", 100_000),
)
ALL_TOOL_LOADS = TOOL_LOADS + OPTIONAL_TOOL_LOADS

# The README's table. These loads run `--rounds` times.
README_LOADS = {
    "perf-pipelined": "RabbitMQ's PerfTest, 1 KiB, pipelined",
    "perf-single": "RabbitMQ's PerfTest, one message at a time",
    "produce-small": "Kafka's producer, 100 B, 1 partition",
    "produce-64": "Kafka's producer, 1 KiB, 64 partitions",
    "produce-64-batched": "the same with batches of 512 KiB",
    "cold": "Kafka's consumer, 1 KiB from disk, 1 partition",
    "cold-64": "Kafka's consumer, 1 KiB from disk, 64 partitions",
}

LATEST_RELEASE = "88e3fe2f"

# Clusters of one node, and their runtime threads. They run only if `--systems` names them.
SOLOS = {"solo-1": 1, "solo-2": 2}

SYSTEMS = {
    "skein": "Skein, gRPC",
    "skein-amqp": "Skein, AMQP",
    "skein-kafka": "Skein, Kafka protocol",
    "rabbitmq": "RabbitMQ",
    "kafka-fsync": "Kafka, fsync",
    "kafka": "Kafka, no fsync",
    "nats": "NATS, no fsync",
    "old": "Skein, earlier release",
    "solo-1": "Skein, one node, 1 thread",
    "solo-2": "Skein, one node, 2 threads",
}

# For each system of this tree, the same with the nodes of the latest release.
OLD = {"skein": "old", "skein-amqp": "old-amqp", "skein-kafka": "old-kafka"} | {solo: f"old-{solo}" for solo in SOLOS}
CURRENT = {old: system for system, old in OLD.items()}

# What is compared: Skein's own protocol with each peer, and then each peer with Skein under the same client.
PAIRS = (
    ("skein", "rabbitmq"),
    ("skein", "kafka-fsync"),
    ("skein", "kafka"),
    ("skein", "nats"),
    ("skein-amqp", "rabbitmq"),
    ("skein-kafka", "kafka-fsync"),
    ("skein-kafka", "kafka"),
)
