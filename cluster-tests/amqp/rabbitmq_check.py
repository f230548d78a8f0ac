"""Runs `skein check rabbitmq` on a RabbitMQ that has one of each thing that would differ."""

import json
import socket
import subprocess
from pathlib import Path
from typing import Any

from harness import is_listening, wait_until
from management import RABBITMQ_PORT
from management_api import Api
from rabbitmq import RabbitMq
from stream_queues import connect

PLUGINS = ("rabbitmq_management", "rabbitmq_prometheus", "rabbitmq_random_exchange", "rabbitmq_stomp")
STOMP_PORT = 61613
DEFINITIONS = {
    "exchanges/%2F/lottery": {"type": "x-random"},
    "operator-policies/%2F/cap": {"pattern": ".*", "definition": {"max-length": 100}},
    "vhost-limits/%2F/max-queues": {"value": 50},
    "users/ann": {"password": "geese", "tags": "impersonator"},
}
EXPECTED = {
    ("blocker", 'exchange "lottery" in vhost "/"'),
    ("blocker", "protocol STOMP 1.2"),
    ("warning", "message sizes"),
    ("warning", 'operator policy "cap" in vhost "/"'),
    ("warning", 'permission "guest" in vhost "/"'),
    ("warning", "plugin rabbitmq_prometheus"),
    ("warning", "plugin rabbitmq_random_exchange"),
    ("warning", "plugin rabbitmq_stomp"),
    ("warning", 'user "guest"'),
    ("warning", 'user tag "impersonator of ann"'),
    ("warning", 'vhost limits "limits" in vhost "/"'),
    ("unchecked", "rabbitmq.conf"),
}


def run(rabbitmq: RabbitMq, command_line: Path) -> bool:
    def check(password: str) -> subprocess.CompletedProcess[str]:
        file = rabbitmq.directory / "password"
        file.write_text(password)
        login = ["--user", "guest", "--password-file", str(file)]
        command = [str(command_line), "--json", "check", "rabbitmq", f"http://127.0.0.1:{RABBITMQ_PORT}", *login]
        return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    rabbitmq.plugins = PLUGINS
    with rabbitmq, socket.socket() as stomp:
        wait_until("RabbitMQ's plugins", lambda: is_listening(RABBITMQ_PORT) and is_listening(STOMP_PORT))
        api = Api([RABBITMQ_PORT], is_skein=False)
        for path, body in DEFINITIONS.items():
            assert api.send(f"PUT {path}", body, {})[0] in (201, 204), path
        connect(rabbitmq.ports[0]).basic_publish("", "nobody", bytes(12_000_000))
        stomp.connect(("127.0.0.1", STOMP_PORT))
        stomp.sendall(b"CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest\n\n\0")
        before = api.get("definitions")
        # RabbitMQ lists a connection only with its next statistics.
        wait_until("the connection", lambda: "protocol STOMP" in check("guest").stdout, pause_s=0.5)
        ran = check("guest")
        print(ran.stdout)
        lines: list[Any] = [json.loads(line) for line in ran.stdout.splitlines()[:-1]]
        checks = {
            "it finds exactly these": {(line["level"], line["subject"]) for line in lines} == EXPECTED,
            "a blocker fails it": ran.returncode == 1,
            "it changes nothing": api.get("definitions") == before,
            "a wrong password is named": "tag administrator" in check("swans").stderr,
        }
    print(checks)
    return all(checks.values())
