"""Freezes the node of a pika client that has the manual's settings. The client must move to another node."""

import os
import signal
import time

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPConnectionError

from harness import Skein

SETTINGS = {"heartbeat": 5, "socket_timeout": 3, "stack_timeout": 3}


def connect(ports: tuple[int, ...]) -> BlockingChannel:
    nodes = [pika.ConnectionParameters("127.0.0.1", port, connection_attempts=5, **SETTINGS) for port in ports]
    channel = pika.BlockingConnection(nodes).channel()
    channel.confirm_delivery()
    channel.queue_declare("orders", durable=True)
    channel.queue_declare("own", exclusive=True)
    return channel


def run(cluster: Skein) -> bool:
    """The client gets its exclusive queue back, and finds every confirmed message."""
    channel = connect(cluster.ports[:1])
    channel.basic_publish("", "orders", b"before")
    node = cluster.running["node-1"]
    node.send_signal(signal.SIGSTOP)
    os.waitpid(node.pid, os.WUNTRACED)
    began = time.monotonic()
    try:
        channel.basic_publish("", "orders", b"unconfirmed")
    except AMQPConnectionError as error:
        print(f"pika: {error!r}")
    channel = connect(cluster.ports)
    channel.basic_publish("", "orders", b"after")
    bodies = [channel.basic_get("orders", auto_ack=True)[2] for _ in range(3)]
    print(f"pika went on after {time.monotonic() - began:.1f} s, and found {bodies}")
    return bodies == [b"before", b"after", None]
