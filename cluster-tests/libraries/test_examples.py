"""Builds and lints the Go, Java and TypeScript programs of `client/examples`, and kills the leader under them."""

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from nodes import Cluster

EXAMPLES = Path(__file__).parents[2] / "client/examples"
PATIENCE_S = 120
ORDERS = [f"order {number:03}" for number in range(500)]

# The build and run commands of each example. Java's lints are in pom.xml, and tsc is part of the build.
# The builds for Go and TypeScript also lint and test the package that the example uses.
LANGUAGES = {
    "go": ('../../go/check.sh && go build -o bin/example && go vet . && ! gofmt -l *.go | grep ""', "bin/example"),
    "java": (
        "mvn -B -q compile dependency:copy-dependencies",
        "java -XX:TieredStopAtLevel=1 -cp target/classes:target/dependency/* example.Main",
    ),
    "typescript": (
        "npm install --loglevel=error --no-audit --no-fund && npm run build && npm run lint"
        " && cd ../../typescript && npm run lint && npm test",
        "node dist/main.js",
    ),
}


@pytest.mark.parametrize("language", LANGUAGES)
def test_each_message_is_stored_once_and_handled(language, tmp_path):
    build(language, tmp_path)
    with Cluster(tmp_path, node_count=3) as cluster, ExitStack() as stack:

        def start(arguments, servers, **pipes):
            command = f"{LANGUAGES[language][1]} {arguments}".split()
            variables = os.environ | {"SKEIN_SERVERS": ",".join(servers)}
            process = subprocess.Popen(command, cwd=EXAMPLES / language, env=variables, bufsize=0, **pipes)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def show(*what):
            return json.loads(cluster.cli("--timeout", f"{PATIENCE_S}s", "--json", *what))

        def stored(queue):
            return sorted(cluster.cli("--timeout", f"{PATIENCE_S}s", "browse", queue).splitlines())

        show("queue", "create", "orders", "--retention", "limits", "--max-age", "1h")
        show("group", "create", "orders", "shipping")
        leader = until(lambda: show("queue", "show", "orders")["leader_node_id"])
        others = list(cluster.servers)
        address = others.pop(leader - 1)
        relay, output = Relay(address, stack), tmp_path / "handled"
        producer = start("produce orders", [relay.address, *others], stdin=subprocess.PIPE)
        worker = start("work orders shipping", [address, *others], stdout=stack.enter_context(output.open("w")))
        producer.stdin.write(lines(ORDERS[:250]))
        until(lambda: len(set(output.read_text().splitlines())) == 250)

        # The leader dies with messages that are stored but unconfirmed, and with others that are leased but unacked.
        relay.drops_answers = True
        worker.send_signal(signal.SIGSTOP)
        producer.stdin.write(lines(ORDERS[250:]))
        producer.stdin.close()
        until(lambda: len(stored("orders")) > 250)
        cluster.kill(leader)
        worker.send_signal(signal.SIGCONT)

        assert producer.wait(PATIENCE_S) == 0
        assert stored("orders") == ORDERS
        until(lambda: show("group", "show", "orders", "shipping")["unacked_count"] == 0)
        assert {json.loads(line) for line in output.read_text().splitlines()} == set(ORDERS)
        assert worker.poll() is None

        # A partitioned queue refuses an id's second call, which takes the path of a forgotten producer.
        show("queue", "create", "spread", "--partitions", "2")
        producer = start("produce spread", others, stdin=subprocess.PIPE)
        producer.communicate(lines(ORDERS[:50]), PATIENCE_S)
        assert (producer.returncode, stored("spread")) == (0, ORDERS[:50])


def build(language, tools):
    protoc = tools / "protoc"
    protoc.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m grpc_tools.protoc "$@"\n')
    protoc.chmod(0o755)
    variables = {"PATH": f"{tools}:{os.environ['PATH']}", "CGO_ENABLED": "0"}
    variables["MAVEN_OPTS"] = os.environ.get("MAVEN_OPTS", "") + " -XX:TieredStopAtLevel=1"
    subprocess.run(LANGUAGES[language][0], shell=True, check=True, cwd=EXAMPLES / language, env=os.environ | variables)


def lines(texts):
    return "".join(f"{text}\n" for text in texts).encode()


def until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.1)
    return result


class Relay:
    """Passes one connection on to a node, and can drop what the node answers."""

    def __init__(self, target, stack):
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.drops_answers = False
        threading.Thread(target=self.serve, args=(listener, target), daemon=True).start()

    def serve(self, listener, target):
        with listener.accept()[0] as client, socket.create_connection(target.split(":")) as node:
            listener.close()
            threading.Thread(target=self.copy, args=(client, node, False), daemon=True).start()
            self.copy(node, client, True)

    def copy(self, source, sink, is_answer):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if not (is_answer and self.drops_answers):
                    sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
