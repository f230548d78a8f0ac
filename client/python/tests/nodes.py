"""Runs clusters of real nodes, and the command line on them."""

import json
import os
import random
import signal
import socket
import subprocess
import time
from pathlib import Path

# A limit for conditions that come at once on an idle machine.
PATIENCE = 30


def program(variable):
    assert variable in os.environ, f"set {variable} to the path of the program"
    return str(Path(os.environ[variable]).resolve())


def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.01)
    return result


def free_ports(count):
    """Consecutive ports below the ephemeral ones, so that they stay free while a node restarts."""
    while True:
        first = random.SystemRandom().randrange(20_000, 32_000)
        try:
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return range(first, first + count)
        except OSError:
            continue


class Cluster:
    def __init__(self, directory, node_count, is_secure=False, has_all_protocols=False):
        self.dir = directory / "cluster"
        self.ids = range(1, node_count + 1)
        self.processes = {}
        self.is_hurt = False
        ports = free_ports(5 * node_count)
        self.servers = [f"127.0.0.1:{port}" for port in ports[:node_count]]
        self.amqp_port, self.kafka_port = ports[3 * node_count :: node_count] if has_all_protocols else (0, 0)
        options = f"--nodes {node_count} --amqp-port {self.amqp_port} --kafka-port {self.kafka_port} --port {ports[0]}"
        options += f" --http-port {ports[node_count]} --peer-port {ports[2 * node_count]}"
        self.node("init", "--out", self.dir, *options.split())
        self.environment = {"SKEIN_SERVERS": ",".join(self.servers), "SKEIN_CONTEXTS_FILE": str(directory / "none")}
        if is_secure:
            self.ca = self.dir / "ca.crt"
            self.login = {"user": "admin", "password": (self.dir / "admin-password").read_text().strip()}
            self.environment |= {"SKEIN_CA": str(self.ca), "SKEIN_USER": "admin"}
            self.environment |= {"SKEIN_PASSWORD": self.login["password"]}
        else:
            for config in self.dir.glob("node-*/node.toml"):
                sections = config.read_text().split("\n[")
                config.write_text("\n[".join(each for each in sections if not each.startswith(("tls]", "auth]"))))

    def __enter__(self):
        try:
            self.is_hurt = True
            self.heal()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node_id in list(self.processes):
            self.kill(node_id)

    def configure(self, section):
        for config in self.dir.glob("node-*/node.toml"):
            config.write_text(f"{config.read_text()}\n{section}")

    def heal(self):
        """Starts or wakes all nodes, and waits until each shard has a leader and all its replicas."""
        if not self.is_hurt:
            return
        for node_id in self.ids:
            if node_id in self.processes:
                self.processes[node_id].send_signal(signal.SIGCONT)
                continue
            home = self.dir / f"node-{node_id}"
            with open(home / "node.log", "a") as log:
                command = [program("SKEIN_NODE_BIN"), "run", "--config", home / "node.toml"]
                self.processes[node_id] = subprocess.Popen(command, stdout=log, stderr=log)
        self.cli("cluster", "wait")
        self.is_hurt = False

    def kill(self, node_id):
        self.is_hurt = True
        process = self.processes.pop(node_id)
        process.kill()
        process.wait()

    def freeze(self, node_id):
        self.is_hurt = True
        self.processes[node_id].send_signal(signal.SIGSTOP)

    def node(self, *arguments):
        subprocess.run([program("SKEIN_NODE_BIN"), *arguments], check=True, stdout=subprocess.DEVNULL)

    def cli(self, *arguments, input="", status=0):
        command = [program("SKEIN_BIN"), *arguments]
        ran = subprocess.run(command, env=os.environ | self.environment, input=input, capture_output=True, text=True)
        assert ran.returncode == status, ran.stderr
        return ran.stderr if status else ran.stdout

    def stored(self, queue):
        """All messages of a queue, as the Rust library reads them."""
        return [json.loads(line) for line in self.cli("browse", queue, "--json").splitlines()]
