"""The loads of the comparison, and the systems that take them."""

from dataclasses import dataclass, replace
from typing import Literal

Metric = Literal["rate", "cpu", "p50", "p99", "memory", "gap"]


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
    has_large_batches: bool = False
    # Shows how Skein scales. Other systems take it only on request: they need minutes to create that many queues.
    is_for_scaling: bool = False
    # How many spans it is measured for. A node that confirms in bursts, seconds apart, needs more than one.
    spans: int = 1

    def arguments(self) -> list[str]:
        """Returns the options that all load generators understand."""
        names = ["size", "queues", "producers", "consumers", "window"]
        names += [name for name in ("rate", "bindings") if getattr(self, name)]
        return [word for name in names for word in (f"--{name}", str(getattr(self, name)))]


MANY = Load("many", "100 queues, one message in flight each", queues=100, producers=100, consumers=100, window=1)
SINGLE = Load("single", "One message at a time", "p50", producers=1, consumers=1, window=1)
TOPIC = Load("topic", "A topic to 400 queues", queues=400, bindings=400, consumers=400)
TOPIC_400 = replace(TOPIC, key="topic-400", title=f"{TOPIC.title}, no consumers", consumers=0, is_for_scaling=True)
TOPIC_4000 = replace(
    TOPIC_400, key="topic-4000", title="A topic to 4,000 queues, no consumers", queues=4000, bindings=4000, spans=2
)
SMALL = Load("small", "Pipelined, 100 B", size=100)
LARGE = Load("large", "Pipelined, 1 KiB")

LOADS = (
    MANY,
    replace(MANY, key="many-apart", title="100 queues, a connection per client", has_connection_per_client=True),
    Load("fan-in", "One queue, 100 producers, one in flight each", producers=100, window=1),
    Load("paced", "1,000 messages a second", "cpu", rate=1000),
    SINGLE,
    SMALL,
    replace(SMALL, key="small-batched", title=f"{SMALL.title}, large Kafka batches", has_large_batches=True),
    LARGE,
    replace(LARGE, key="large-batched", title=f"{LARGE.title}, large Kafka batches", has_large_batches=True),
    TOPIC,
    TOPIC_400,
    TOPIC_4000,
)

FIRST_RELEASE = "13f3d92"

SYSTEMS = {
    "skein": "Skein, gRPC",
    "skein-amqp": "Skein, AMQP",
    "skein-kafka": "Skein, Kafka protocol",
    "rabbitmq": "RabbitMQ",
    "kafka-fsync": "Kafka, fsync",
    "kafka": "Kafka, no fsync",
    "nats": "NATS, no fsync",
    "old": f"Skein at {FIRST_RELEASE}",
}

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
