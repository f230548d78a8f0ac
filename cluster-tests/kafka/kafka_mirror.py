"""Runs MirrorMaker 2 from a Kafka broker into Skein."""

from apache import SERVERS, Java
from harness import Skein, wait_until

SOURCE_PORT = 9192
SOURCE = f"127.0.0.1:{SOURCE_PORT}"
SOURCE_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}

INTERNAL_TOPICS = ("checkpoints.topic", "offset-syncs.topic", "config.storage", "offset.storage", "status.storage")
INTERVALS = ("refresh.topics", "refresh.groups", "emit.checkpoints", "sync.group.offsets", "sync.topic.configs")

SETTINGS = {
    "clusters": "old,new",
    "old.bootstrap.servers": SOURCE,
    "new.bootstrap.servers": SERVERS,
    "old->new.enabled": "true",
    "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
    # Most settings of the worker reach it only with the name of its target before them.
    "new.plugin.discovery": "service_load",
    # Heartbeats would start a second worker, for the other direction.
    "emit.heartbeats.enabled": "false",
    "sync.group.offsets.enabled": "true",
    # With these, the offset of a group that has read everything is translated exactly, and soon.
    "offset.lag.max": 0,
    "new.offset.flush.interval.ms": 500,
    "offset.storage.partitions": 1,
    "status.storage.partitions": 1,
    **{f"{topic}.replication.factor": 1 for topic in INTERNAL_TOPICS},
    **{f"{task}.interval.seconds": 1 for task in INTERVALS},
}


def run(cluster: Skein, java: Java, mirror: Java) -> bool:
    """The Java program fills the source, and judges what arrives."""
    cluster.spawn("java", [*java.command("proof.Mirror"), SOURCE, SERVERS])
    process, log = cluster.running["java"], cluster.log("java")
    wait_until("the source's records", lambda: "filled\n" in log.read_text() or process.poll() is not None)
    config = cluster.directory / "mirror.properties"
    config.write_text("".join(f"{key}={value}\n" for key, value in SETTINGS.items()))
    cluster.spawn("mirror", [*mirror.command("org.apache.kafka.connect.mirror.MirrorMaker"), config])
    both = (process, cluster.running["mirror"])
    wait_until("the check to end", lambda: any(one.poll() is not None for one in both), limit_s=300)
    print("MirrorMaker has stopped" if process.poll() is None else log.read_text().splitlines()[-1])
    return process.poll() == 0
