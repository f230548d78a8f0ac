"""Checks the AMQP listener with clients that we did not write, and against RabbitMQ. `cargo xtask amqp` runs this."""

import argparse
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import amqp1_apps
import applications
import differential
import frozen_amqp
import management
import move_amqp
import operator_actions
import oslo_fanout
import rabbit_hole
import rabbitmq_check
import rabbitmq_metrics
import routing
import stream_cases
import stream_queues
import suites
import tx_commits
from harness import ISOLATED, Certificates, Skein, is_listening, isolate, peer_program, wait_until
from management_api import Api
from rabbitmq import RabbitMq

RABBITMQ_PORTS = (5682, 5683, 5684)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask amqp", description=__doc__)
    parser.add_argument("--node", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--tools", type=Path, required=True, help=argparse.SUPPRESS)
    commands = parser.add_subparsers(dest="command", required=True)
    suite = commands.add_parser("suites", help="the integration tests of aiormq, aio-pika, kombu and Celery")
    suite.add_argument("names", nargs="*", help="default: all")
    suite.add_argument("--part", action="store_true", help="only the part that CI runs")
    suite.add_argument(
        "--rabbitmq", action="store_true", help="against RabbitMQ; later runs are compared with this one"
    )
    suite.add_argument("-k", help="only the tests that match, as for pytest")
    compared = commands.add_parser("differential", help="random operations on RabbitMQ and on Skein")
    compared.add_argument("--seed", type=int, default=1, help="the first seed")
    compared.add_argument("--seeds", type=int, default=100)
    compared.add_argument("--steps", type=int, default=200, help="operations for each seed")
    acted = commands.add_parser("operators", help="random actions of an operator on RabbitMQ and on Skein")
    acted.add_argument("--seed", type=int, default=1, help="the first seed")
    acted.add_argument("--seeds", type=int, default=200)
    acted.add_argument(
        "--plugins", type=Path, help="a directory with the delayed-message plugin, to compare delays too"
    )
    commands.add_parser("celery", help="a Celery application, while leaders are killed")
    commands.add_parser("spring", help="a Spring AMQP application, while leaders are killed; needs Java 17 and Maven")
    amqp1 = commands.add_parser("amqp1", help="Spring Boot, Qpid JMS and conversions over AMQP 1.0; needs Maven")
    amqp1.add_argument("--rabbitmq", action="store_true", help="against RabbitMQ, with the same expectations")
    commands.add_parser("routing", help="consistent hashing, reject-publish-dlx, and a get after a dead letter")
    commands.add_parser("streams", help="stream queues, also as Kafka topics and while leaders are killed")
    commands.add_parser("oslo", help="oslo.messaging's stream fanout, while leaders are killed")
    commands.add_parser("move", help="the move from RabbitMQ and back, as the documentation describes it")
    commands.add_parser("frozen", help="pika with short timeouts, whose node freezes")
    commands.add_parser("transactions", help="tx.commit with pika, also while leaders are killed")
    managed = commands.add_parser("management", help="the calls that tools make of the management API")
    managed.add_argument("--rabbitmq", action="store_true", help="also against RabbitMQ, and with its rabbitmqadmin")
    metrics = commands.add_parser("metrics", help="the rabbitmq_* metrics after a known piece of work")
    metrics.add_argument("--rabbitmq", action="store_true", help="against RabbitMQ, with the same expectations")
    commands.add_parser("check", help="skein check rabbitmq, on a RabbitMQ")
    commands.add_parser("rabbit-hole", help="the integration tests of that client of the management API; needs Go")
    return parser.parse_args()


def chosen_suites(options: argparse.Namespace) -> list[suites.Suite]:
    known = [suite.name for suite in suites.SUITES]
    if unknown := set(options.names) - set(known):
        sys.exit(f"there is no suite {unknown.pop()!r}; there are {', '.join(known)}")
    chosen = [suite for suite in suites.SUITES if suite.name in (options.names or known)]
    return [suite for suite in chosen if suite.part or not options.part]


def install(options: argparse.Namespace) -> None:
    """Fetches all that the command needs, while there is still a network."""
    if options.command == "suites":
        for suite in chosen_suites(options):
            suites.fetch(suite, options.tools)
            if suite.name == "celery":
                peer_program(options.tools, "redis-server")
    if options.command in ("check", "differential", "move", "operators") or getattr(options, "rabbitmq", False):
        peer_program(options.tools, "rabbitmq-server")
    if options.command in ("amqp1", "spring"):
        applications.build(options.tools, options.command)
    if options.command == "rabbit-hole":
        rabbit_hole.build(options.tools)
    if options.command == "oslo":
        oslo_fanout.install(options.tools)


def run_suites(options: argparse.Namespace, scratch: Path) -> bool:
    certificates = Certificates(options.node, scratch / "certificates")
    verdicts = []
    for suite in chosen_suites(options):
        broker: Skein | RabbitMq
        if options.rabbitmq:
            broker = RabbitMq(options.tools, scratch / suite.name, [5672], certificates)
        else:
            broker = Skein(options.node, scratch / suite.name, certificates)
        arguments = [*(suite.part if options.part else suite.whole), *(["-k", options.k] if options.k else [])]
        found = suites.run(suite, arguments, broker, certificates, options.tools)
        if not (options.part or options.k):
            (options.tools / f"{suite.name}-{broker.name}.json").write_text(json.dumps(found, indent=0))
        verdicts.append(suites.judge(suite, broker.name, found, options.tools))
    return all(verdicts)


def compare_operators(options: argparse.Namespace, skein: Skein, scratch: Path) -> bool:
    rabbitmq = RabbitMq(options.tools, scratch / "rabbitmq", RABBITMQ_PORTS[:1])
    rabbitmq.plugins = ("rabbitmq_management", *(["rabbitmq_delayed_message_exchange"] if options.plugins else []))
    rabbitmq.more_plugins = options.plugins
    with rabbitmq:
        wait_until("RabbitMQ's management API", lambda: is_listening(management.RABBITMQ_PORT))
        apis = Api([management.RABBITMQ_PORT], is_skein=False), Api([7201], is_skein=True)
        seeds = range(options.seed, options.seed + options.seeds)
        return operator_actions.run(seeds, (RABBITMQ_PORTS[0], skein.ports[0]), apis, options.plugins is not None)


def run_command(options: argparse.Namespace, scratch: Path) -> bool:
    if options.command == "suites":
        return run_suites(options, scratch)
    if options.command == "management":
        peer = RabbitMq(options.tools, scratch / "rabbitmq", RABBITMQ_PORTS[:1]) if options.rabbitmq else None
        with management.Cluster(options.node, scratch / "skein") as cluster:
            return management.run(cluster, peer)
    if options.command == "check":
        rabbitmq = RabbitMq(options.tools, scratch / "rabbitmq", RABBITMQ_PORTS[:1])
        return rabbitmq_check.run(rabbitmq, options.programs / "skein")
    if options.command == "metrics" and options.rabbitmq:
        rabbitmq = RabbitMq(options.tools, scratch / "rabbitmq", RABBITMQ_PORTS[:1])
        rabbitmq.plugins = ("rabbitmq_prometheus",)
        with rabbitmq:
            return rabbitmq_metrics.run("RabbitMQ", rabbitmq.ports, rabbitmq_metrics.RABBITMQ_URLS)
    if options.command == "amqp1" and options.rabbitmq:
        with RabbitMq(options.tools, scratch / "rabbitmq", [5672]) as rabbitmq:
            return amqp1_apps.run(rabbitmq, options.tools)
    sections = "[http]\napi = true" if options.command in ("transactions", "rabbit-hole", "operators") else ""
    sections += stream_queues.SECTIONS if options.command == "streams" else ""
    skein = Skein(options.node, scratch / "skein", sections=sections)
    with skein:
        if options.command == "rabbit-hole":
            return rabbit_hole.run(skein, options.tools)
        if options.command == "amqp1":
            return amqp1_apps.run(skein, options.tools)
        if options.command == "frozen":
            return frozen_amqp.run(skein)
        if options.command == "transactions":
            return tx_commits.run(skein, options.programs / "skein")
        if options.command == "routing":
            return routing.run(skein, options.programs / "skein")
        if options.command == "streams":
            return stream_queues.run(skein, options.programs / "skein")
        if options.command == "oslo":
            return oslo_fanout.run(skein, options.programs / "skein", options.tools)
        if options.command == "move":
            with RabbitMq(options.tools, scratch / "rabbitmq", RABBITMQ_PORTS[:1]) as rabbitmq:
                return move_amqp.run(skein, rabbitmq, options.programs)
        if options.command == "metrics":
            return rabbitmq_metrics.run("Skein", skein.ports, rabbitmq_metrics.SKEIN_URLS)
        if options.command == "operators":
            return compare_operators(options, skein, scratch)
        if options.command == "celery":
            return applications.celery(skein, options.programs / "skein")
        if options.command == "spring":
            return applications.spring(skein, options.programs / "skein", options.tools)
        with RabbitMq(options.tools, scratch / "rabbitmq", RABBITMQ_PORTS[:1]):
            seeds = range(options.seed, options.seed + options.seeds)
            streams_agree = stream_cases.run(RABBITMQ_PORTS[0], skein.ports)
            return differential.run(seeds, options.steps, RABBITMQ_PORTS[0], skein.ports) and streams_agree


def main() -> None:
    options = parse()
    if ISOLATED not in os.environ:
        install(options)
        isolate()
    scratch = Path(tempfile.mkdtemp(prefix="skein-amqp-"))
    print(f"logs are in {scratch}, which stays after a failure", flush=True)
    if not run_command(options, scratch):
        sys.exit(1)
    shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
