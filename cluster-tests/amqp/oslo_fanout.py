"""OpenStack's oslo.messaging with `rabbit_stream_fanout`: two servers get every cast, while leaders are killed."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

from harness import KILLS, Killer, Skein, wait_until

PACKAGE = "oslo.messaging==18.4.0"
CONFIG = """[oslo_messaging_rabbit]
rabbit_stream_fanout = true
rabbit_quorum_queue = true
rabbit_transient_quorum_queue = true
rabbit_qos_prefetch_count = 1
"""


class Endpoint:
    def __init__(self) -> None:
        self.got: list[int] = []

    def note(self, _context: object, number: int) -> None:
        self.got.append(number)

    def ping(self, _context: object) -> str:
        return "pong"


def install(tools: Path) -> None:
    """Its dependencies conflict with Celery's, so it gets a directory of its own."""
    if not (tools / "oslo").exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", tools / "oslo", PACKAGE], check=True)


def run(cluster: Skein, command_line: Path, tools: Path) -> bool:
    sys.path.insert(0, str(tools / "oslo"))
    oslo, config = import_module("oslo_messaging"), import_module("oslo_config.cfg").CONF
    (cluster.directory / "oslo.conf").write_text(CONFIG)
    config(["--config-file", str(cluster.directory / "oslo.conf")])
    transport = oslo.get_rpc_transport(config, f"rabbit://guest:guest@127.0.0.1:{cluster.ports[0]}/")
    client, sent = oslo.get_rpc_client(transport, oslo.Target(topic="compute")), 0
    endpoints = {"a": Endpoint(), "b": Endpoint()}
    for name, endpoint in endpoints.items():
        oslo.get_rpc_server(transport, oslo.Target(topic="compute", server=name), [endpoint]).start()
        assert client.prepare(server=name).call({}, "ping") == "pong"
    with Killer(cluster, command_line) as killer:
        assert b"stream" in killer.skein("queue", "show", "compute_fanout", "--json")
        while killer.thread.is_alive():
            client.prepare(fanout=True).cast({}, "note", number=sent)
            sent += 1
            killer.thread.join(0.02)
    wait_until("all casts", lambda: all(len(endpoint.got) >= sent for endpoint in endpoints.values()))
    print(f"oslo.messaging: {sent} casts, of which the servers got {[len(each.got) for each in endpoints.values()]}")
    return killer.kills == KILLS and all(sorted(each.got) == list(range(sent)) for each in endpoints.values())
