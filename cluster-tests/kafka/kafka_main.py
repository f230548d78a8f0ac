"""Checks the Kafka listener with clients that we did not write, and against Kafka. `cargo xtask kafka` runs this."""

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

import compacted_bytes
import exactly_once
import followers
import frozen_kafka
import kafka_applications
import kafka_check
import kafka_mirror
import kafka_move
import kafka_operators
import kafka_tools
import librdkafka
import promoted_standby
import renewed_tokens
import restarted_coordinator
import rolling_protocol
import shares
import topic_changes
import widest_topic
from apache import SERVERS, Java, Kafka, SingleKafka
from harness import ISOLATED, Skein, isolate


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask kafka", description=__doc__)
    for hidden in ("--node", "--programs", "--tools"):
        parser.add_argument(hidden, type=Path, required=True, help=argparse.SUPPRESS)
    commands = parser.add_subparsers(dest="command", required=True)
    suite = commands.add_parser("librdkafka", help="librdkafka's broker tests; needs make and g++")
    suite.add_argument("numbers", nargs="*", help="such as 0081; default: all")
    suite.add_argument("--part", action="store_true", help="only a part, in about two minutes")
    suite.add_argument("--kafka", action="store_true", help="against Kafka; later runs are compared with this one")
    suite.add_argument("--protocol", choices=("classic", "consumer"), default="classic", help="of consumer groups")
    suite.add_argument("--jobs", type=int, default=10, help="how many tests run at once")
    commands.add_parser("applications", help="the Java client and tools, kcat, Streams and Connect, under kills")
    commands.add_parser("exactly-once", help="Streams and a Connect source with transactions, under kills")
    commands.add_parser("shares", help="Java's share consumer with dead letters, a filter and order by key")
    commands.add_parser("flink", help="a Flink job with transactions, under kills, and restored from a checkpoint")
    changes = commands.add_parser("changes", help="running clients whose topics grow, are created again and restored")
    changes.add_argument("--kafka", action="store_true", help="against Kafka, with the same expectations")
    commands.add_parser("mirror", help="MirrorMaker 2, from a Kafka broker into Skein")
    tools = commands.add_parser("tools", help="Kafka's command line tools, and requests that are not supported")
    tools.add_argument("--kafka", action="store_true", help="against Kafka, which confirms the expected output")
    commands.add_parser("compression", help="the bytes that consumers get from compacted topics, for each codec")
    commands.add_parser("move", help="docs/operate/moving-from-kafka.md under live traffic, to Skein and back")
    commands.add_parser("check", help="skein check kafka, on a Kafka broker")
    acted = commands.add_parser("operators", help="random actions of an operator on Kafka and on Skein")
    acted.add_argument("--seed", type=int, default=1, help="the first seed")
    acted.add_argument("--seeds", type=int, default=150)
    commands.add_parser("rolling", help="groups that change between the classic protocol and KIP-848, under kills")
    commands.add_parser("tokens", help="Java and librdkafka with OAuth tokens that expire every few seconds")
    commands.add_parser("frozen", help="librdkafka with short timeouts, whose leader freezes")
    commands.add_parser("standby", help="librdkafka consumers that have read records which a promotion loses")
    workers = commands.add_parser("workers", help="an exactly-once librdkafka worker, whose coordinator restarts")
    workers.add_argument("--kafka", action="store_true", help="against Kafka")
    workers.add_argument("--down", type=float, default=2, help="for how many seconds the coordinator is down")
    commands.add_parser("followers", help="consumers that fetch from a follower, which fails in several ways")
    commands.add_parser("widest", help="clients of every protocol on a topic with the most partitions")
    return parser.parse_args()


def run_command(options: argparse.Namespace, java: Java, scratch: Path) -> bool:
    if options.command == "tools":
        return kafka_tools.run(None if options.kafka else options.node, java, scratch)
    if options.command == "tokens":
        return renewed_tokens.run(options.node, options.programs / "skein", java, scratch)
    if options.command == "frozen":
        with Skein(options.node, scratch / "skein") as skein:
            return frozen_kafka.run(skein)
    if options.command == "standby":
        return promoted_standby.run(options.node, options.programs / "skein", scratch)
    if options.command == "workers":
        with Kafka(java, scratch / "kafka") if options.kafka else Skein(options.node, scratch / "skein") as brokers:
            return restarted_coordinator.run(brokers, options.down)
    if options.command == "compression":
        with Skein(options.node, scratch / "skein", sections="shards = 2"):
            return compacted_bytes.run(java)
    if options.command == "applications":
        with Skein(options.node, scratch / "skein") as skein:
            return kafka_applications.run(skein, options.programs / "skein", java)
    if options.command == "exactly-once":
        with Skein(options.node, scratch / "skein") as skein:
            return exactly_once.run(skein, options.programs / "skein", java)
    if options.command == "shares":
        with Skein(options.node, scratch / "skein") as skein:
            return shares.run(skein, options.programs / "skein", java)
    if options.command == "flink":
        with Skein(options.node, scratch / "skein") as skein:
            return exactly_once.run_flink(skein, options.programs / "skein", Java(options.tools, "flink"))
    if options.command == "changes" and options.kafka:
        with SingleKafka(java, scratch / "kafka", topic_changes.KAFKA_SETTINGS) as single:
            return topic_changes.run(topic_changes.KafkaBrokers(single), java, scratch)
    if options.command == "changes":
        with Skein(options.node, scratch / "skein", sections=topic_changes.SKEIN_SETTINGS) as skein:
            return topic_changes.run(topic_changes.SkeinBrokers(skein, options.programs / "skein"), java, scratch)
    if options.command == "mirror":
        source = SingleKafka(java, scratch / "kafka", kafka_mirror.SOURCE_SETTINGS, kafka_mirror.SOURCE_PORT)
        with source, Skein(options.node, scratch / "skein") as skein:
            return kafka_mirror.run(skein, java, Java(options.tools, "mirror"))
    if options.command == "move":
        source = SingleKafka(java, scratch / "kafka", kafka_move.KAFKA_SETTINGS, kafka_mirror.SOURCE_PORT)
        with source, Skein(options.node, scratch / "skein") as skein:
            return kafka_move.run(skein, java, Java(options.tools, "mirror"))
    if options.command == "check":
        return kafka_check.run(options.node, options.programs / "skein", java, scratch)
    if options.command == "operators":
        source = SingleKafka(java, scratch / "kafka", kafka_operators.KAFKA_SETTINGS, kafka_mirror.SOURCE_PORT)
        with source, Skein(options.node, scratch / "skein", sections=kafka_operators.SKEIN_SETTINGS):
            seeds = range(options.seed, options.seed + options.seeds)
            return kafka_operators.run(seeds, (kafka_mirror.SOURCE, SERVERS))
    if options.command == "rolling":
        with Skein(options.node, scratch / "skein", sections="shards = 2") as skein:
            return rolling_protocol.run(skein, java)
    if options.command == "followers":
        with Skein(options.node, scratch / "skein", sections=followers.SKEIN_SETTINGS, has_zones=True) as skein:
            return followers.run(skein, options.programs / "skein", java)
    if options.command == "widest":
        with Skein(options.node, scratch / "skein", sections="[http]\napi = true") as skein:
            return widest_topic.run(skein, options.programs / "skein")
    suite = librdkafka.Suite(options.tools, java, options.protocol)
    numbers = options.numbers or (librdkafka.PART if options.part else suite.numbers())
    found: dict[str, str] = {}
    for index, group in enumerate(librdkafka.by_cluster(numbers)):
        # The suite expects topics with four partitions.
        broker: Skein | Kafka
        if options.kafka:
            broker = Kafka(java, scratch / f"kafka-{index}", partitions=4)
        else:
            broker = Skein(options.node, scratch / f"skein-{index}", sections="[kafka]\ndefault_partitions = 4")
        with broker:
            found |= suite.run(group, broker, options.jobs)
    return suite.judge(broker.name, found, is_whole=not (options.numbers or options.part))


def main() -> None:
    options = parse()
    java = Java(options.tools)
    if ISOLATED not in os.environ:
        if options.command not in ("frozen", "standby"):
            java.build()
        if options.command == "librdkafka":
            librdkafka.build(options.tools)
        if options.command in ("mirror", "flink"):
            Java(options.tools, options.command).build()
        if options.command == "move":
            Java(options.tools, "mirror").build()
        isolate()
    scratch = Path(tempfile.mkdtemp(prefix="skein-kafka-"))
    print(f"logs are in {scratch}, which stays after a failure", flush=True)
    if not run_command(options, java, scratch):
        sys.exit(1)
    shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
