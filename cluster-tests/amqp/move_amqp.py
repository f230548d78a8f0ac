"""Runs the commands of docs/operate/moving-from-rabbitmq.md under traffic, and counts every message."""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

from harness import KILLS, Killer, Skein, wait_until
from rabbitmq import RabbitMq
from stream_queues import Reader, connect, count

PAGE = Path(__file__).parents[2] / "docs/operate/moving-from-rabbitmq.md"


class Application:
    """Repeats a step on one broker, until it is stopped or moved. A failure is raised then."""

    def __init__(self, step: Callable[[Any], None], port: int) -> None:
        self.step, self.thread, self.stopping = step, ThreadPoolExecutor(1), Event()
        self.running = self.thread.submit(self.run, port)

    def run(self, port: int) -> None:
        channel = connect(port)
        while not self.stopping.wait(0.02):
            self.step(channel)
        channel.connection.close()

    def stop(self) -> None:
        self.stopping.set()
        self.running.result()

    def move(self, port: int) -> None:
        self.stop()
        self.stopping.clear()
        self.running = self.thread.submit(self.run, port)


class Move:
    def __init__(self, skein: Skein, rabbitmq: RabbitMq, programs: Path) -> None:
        self.skein, self.rabbitmq, self.programs = skein, rabbitmq, programs
        self.blocks = re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)
        self.sent: Counter[str] = Counter()
        self.worked: Counter[int] = Counter()
        self.copied = 0
        port = rabbitmq.ports[0]
        channel = connect(port)
        channel.exchange_declare("shop", durable=True)
        for queue, kind in (("orders", "quorum"), ("events", "stream")):
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
            channel.queue_bind(queue, "shop", queue)
        self.orders = Application(lambda channel: self.publish(channel, "orders"), port)
        self.events = Application(lambda channel: self.publish(channel, "events"), port)
        self.worker = Application(self.work, port)

    def publish(self, channel: Any, key: str) -> None:
        channel.basic_publish("shop", key, str(self.sent[key]), mandatory=True)
        self.sent[key] += 1

    def work(self, channel: Any) -> None:
        for method, _, body in channel.consume("orders", inactivity_timeout=0.005):
            if method is None:
                return
            self.worked[int(body)] += 1
            channel.basic_ack(method.delivery_tag)

    def run_next_block(self) -> None:
        variables = {
            "PATH": f"{self.programs}:{self.rabbitmq.path}",
            "HOME": str(self.rabbitmq.directory),
            "RABBITMQ_NODENAME": f"r{self.rabbitmq.ports[0]}@localhost",
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.rabbitmq.directory / "plugins"),
            "SKEIN": f"amqp://guest:guest@127.0.0.1:{self.skein.ports[0]}/%2F",
            "COPIED": str(self.copied),
        }
        command = ["sh", "-ec", self.blocks.pop(0)]
        subprocess.run(command, check=True, cwd=self.rabbitmq.directory, env=os.environ | variables)

    def wait_for_orders(self) -> None:
        sent = set(range(self.sent["orders"]))
        wait_until("the orders so far", lambda: sent <= set(self.worked))

    def move_to(self, port: int) -> None:
        self.run_next_block()
        self.worker.move(port)
        with Killer(self.skein, self.programs / "skein") as killer:
            pass
        assert killer.kills == KILLS
        self.orders.move(port)
        self.events.stop()
        self.copied, channel = self.sent["events"], connect(port)
        wait_until("the stream's copy", lambda: count(channel, "events") >= self.copied)
        self.events.move(port)
        self.wait_for_orders()
        self.run_next_block()
        sent = self.sent["events"]
        assert Reader(connect(port), "events", "first").wait(sent)[:sent] == [(n, n) for n in range(sent)]


def run(skein: Skein, rabbitmq: RabbitMq, programs: Path) -> bool:
    move = Move(skein, rabbitmq, programs)
    try:
        move.run_next_block()
        move.move_to(skein.ports[0])
        move.move_to(rabbitmq.ports[0])
        move.orders.stop()
        move.wait_for_orders()
    finally:
        applications = (move.orders, move.events, move.worker)
        for application in applications:
            application.stopping.set()
        for application in applications:
            application.stop()
    left = sum(count(connect(broker.ports[0]), "orders") for broker in (skein, rabbitmq))
    repeated = move.worked.total() - move.sent["orders"]
    print(f"there and back: {dict(move.sent)}; none lost, {repeated} repeated, {left} left in a queue")
    return not (repeated or left or move.blocks)
