"""Runs the AMQP 1.0 applications of `amqp1`, whose clients have default settings, on Skein or on RabbitMQ."""

import difflib
import subprocess
from pathlib import Path

import pika

import applications
from harness import Skein
from rabbitmq import RabbitMq

# Each main class, and the queues that it expects: generic clients cannot declare any.
APPLICATIONS = {
    "GenericStarter": ("questions", "answers"),
    "RabbitStarter": (),
    "Jms": ("jms",),
    "Conversions": ("converted",),
}
# The output of `Conversions` on RabbitMQ 4.2.
RECORDED = Path(__file__).parent / "amqp1" / "conversions.txt"
LIMIT_S = 120


def run(broker: Skein | RabbitMq, tools: Path) -> bool:
    failed = [name for name in APPLICATIONS if not passes(name, broker, tools)]
    print(f"AMQP 1.0 on {broker.name}: {len(APPLICATIONS)} applications; failed: {failed}")
    return not failed


def passes(name: str, broker: Skein | RabbitMq, tools: Path) -> bool:
    with pika.BlockingConnection(pika.URLParameters(applications.URL)) as connection:
        for queue in APPLICATIONS[name]:
            connection.channel().queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
    broker.spawn(name, [*applications.java(tools, "amqp1"), f"apps.{name}", broker.name])
    try:
        status = broker.running[name].wait(LIMIT_S)
    except subprocess.TimeoutExpired:
        broker.kill(name)
        status = None
    if status != 0:
        print(f"{name} {'timed out' if status is None else 'failed'}:\n{broker.log(name).read_text()}")
        return False
    return name != "Conversions" or is_as_recorded(broker.directory / RECORDED.name)


def is_as_recorded(output: Path) -> bool:
    recorded, found = (path.read_text().splitlines(keepends=True) for path in (RECORDED, output))
    print("".join(difflib.unified_diff(recorded, found, str(RECORDED), str(output), n=0)), end="")
    return found == recorded
