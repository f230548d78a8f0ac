"""Generates metrics.md by scraping a cluster.

A node leaves out a metric that has no sample, so the cluster is scraped until it has shown each one that the sources
name.
"""

import base64
import re
import ssl
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from confluent_kafka import Consumer
from nodes import PATIENCE, Cluster, program, until

from markup import ROOT, read, table

OPENING = """\
# Metrics

This page lists the Prometheus metrics that a node serves on its HTTP port. Scrape every node, because only the leader
of a queue reports it. See [monitoring](../operate/watching.md) for what to watch.

```shell
$ curl -s http://127.0.0.1:7201/metrics | grep '^skein_queue_messages{'
skein_queue_messages{queue="orders"} 2
```

- A metric is absent while there is nothing to report. For example, a node without TLS has no TLS metrics.
- A node reports the 20 queues with the longest backlog, up to 20 more that have parked messages, and the 20 Kafka
  groups that lag most. Ask for more with `/metrics?queues=100` or `/metrics?queues=all`.
- Outside the default namespace, the `skein_` series of queues, groups, limits and open transactions also have the label
  `queue_namespace`.
- A histogram consists of the series `_bucket`, `_sum` and `_count`."""

RABBITMQ = """\
RabbitMQ's metrics

These are for dashboards and alerts that were written for RabbitMQ. `/metrics/rabbitmq` adds up the node's queues, and
`/metrics/rabbitmq/per-object` reports each of them with the labels `queue` and `vhost`."""

# A metric is in the first section whose pattern matches the start of its name.
SECTIONS = {
    "Queues and messages": "skein_(queue|messages|topic)_",
    "Consumer groups": "skein_group_",
    "Transactions": "skein_transactions_",
    "Clients and limits": "skein_(admission|connections|delivery|evicted|limit|quota|streams)",
    "AMQP and Kafka": "skein_(amqp|kafka)_",
    "Security": "skein_(access|jwt|logins|tls)_",
    "Storage": "skein_(archive|checkpoints|disk|log|page|standby)_",
    "Shards and replication": "skein_(confirm|replicas|shard|snapshot|state)",
    "Nodes and the cluster": "(?!rabbitmq_)",
    RABBITMQ: "rabbitmq_",
}


@dataclass
class Metric:
    kind: str
    help: str
    labels: set[str] = field(default_factory=set)


def blocks() -> Iterator[str]:
    metrics = collect()
    yield OPENING
    for heading, pattern in SECTIONS.items():
        rows = []
        for name in sorted(name for name in metrics if re.match(pattern, name)):
            metric = metrics.pop(name)
            labels = ", ".join(f"`{label}`" for label in sorted(metric.labels - {"le"}))
            rows.append((f"`{name}`", metric.kind, labels, metric.help))
        yield f"## {heading}"
        yield table(["Metric", "Type", "Labels", "Description"], rows)


def collect() -> dict[str, Metric]:
    missing = names_in_sources()
    metrics: dict[str, Metric] = {}
    with (
        tempfile.TemporaryDirectory() as directory,
        prepare(Path(directory)) as cluster,
        exercise(cluster) as consumer,
    ):
        of_standby = scrape_standby(Path(directory))
        deadline = time.monotonic() + 2 * PATIENCE
        while missing:
            if time.monotonic() > deadline:
                sys.exit(f"no node reports {sorted(missing)}: give them a sample in exercise() of {__file__}")
            cluster.cli("--timeout", f"{PATIENCE}s", "publish", "dropping", input="one\ntwo\n")
            consumer.poll(0.3)
            text = "".join(scrape(cluster, "metrics", "metrics/rabbitmq/per-object")) + of_standby
            for name, about, kind, samples in re.findall(r"# HELP (\w+) (.*)\n# TYPE \1 (\w+)\n((?:\w.*\n)+)", text):
                metric = metrics.setdefault(name, Metric(kind, about))
                metric.labels.update(re.findall(r'[{,](\w+)="', samples))
                # Some labels are named like metrics.
                missing -= {name, *metric.labels}
    return metrics


def names_in_sources() -> set[str]:
    sources = (read(path).split("#[cfg(test)]\nmod tests {")[0] for path in ROOT.glob("node/**/src/**/*.rs"))
    code = "".join(text for text in sources if re.search(r"\b(Scrape|Metrics)\b|metrics\s*\.register", text))
    names = set(re.findall(r'"((?:skein|rabbitmq)_\w+)"', code))
    assert names, "the sources of the metrics have moved"
    return names


def prepare(directory: Path) -> Cluster:
    """Returns a cluster with every feature that has metrics."""
    cluster = Cluster(directory, node_count=3, is_secure=True, has_all_protocols=True)
    cluster.configure(archive_in(directory))
    return cluster


def archive_in(directory: Path) -> str:
    archive, key = directory / "archive", directory / "archive.key"
    archive.mkdir()
    key.write_bytes(base64.b64encode(bytes(32)))
    return f'[archive]\nurl = "file://{archive}"\nkey_file = "{key}"\n'


def scrape_standby(directory: Path) -> str:
    home = directory / "standby"
    home.mkdir()
    standby = Cluster(home, node_count=1, is_secure=True)
    standby.configure(archive_in(home) + 'standby = "west"\n')

    def answer() -> str:
        try:
            return "".join(scrape(standby, "metrics"))
        except OSError:
            return ""

    command = [program("SKEIN_NODE_BIN"), "run", "--config", standby.dir / "node-1/node.toml"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as node:
        try:
            return str(until(answer))
        finally:
            node.kill()


def exercise(cluster: Cluster) -> Consumer:
    """Creates what some metrics need in order to have a sample. Returns a member of a Kafka group."""
    for command in (
        "queue create limited --max-messages 10 --max-bytes 1MB",
        "queue create dropping --max-messages 1 --overflow drop-oldest",
        "group create dropping mail",
        "publish limited one",
        "consume limited --group mail --count 1",
    ):
        cluster.cli("--timeout", f"{PATIENCE}s", *command.split())
    consumer = Consumer(
        {
            "bootstrap.servers": f"127.0.0.1:{cluster.kafka_port}",
            "group.id": "audit",
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(cluster.ca),
            "sasl.mechanism": "PLAIN",
            "sasl.username": cluster.login["user"],
            "sasl.password": cluster.login["password"],
        }
    )
    consumer.subscribe(["limited"])
    return consumer


def scrape(cluster: Cluster, *paths: str) -> Iterator[str]:
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=cluster.ca))
    opener = urllib.request.build_opener(tls, urllib.request.ProxyHandler({}))
    login = base64.b64encode("{user}:{password}".format(**cluster.login).encode()).decode()
    opener.addheaders = [("Authorization", f"Basic {login}")]
    for config in cluster.dir.glob("node-*/node.toml"):
        address = tomllib.loads(read(config))["listen"]["http"]
        for path in paths:
            with opener.open(f"https://{address}/{path}", timeout=PATIENCE) as response:
                yield response.read().decode()
