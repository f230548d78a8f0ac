"""Builds each library's driver, and runs it against clusters of real nodes."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from nodes import PATIENCE, Cluster, program, until

CLIENT = Path(__file__).parents[2] / "client"


def build_rust(_):
    return [Path(program("SKEIN_BIN")).with_name("library-driver")]


def build_python(directory):
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory]
    subprocess.run(build, cwd=CLIENT / "python", check=True)
    return ["env", f"PYTHONPATH={next(directory.glob('*.whl'))}", sys.executable, CLIENT / "python/tests/driver.py"]


def build_go(directory):
    build = ["env", "CGO_ENABLED=0", "go", "build", "-o", directory / "driver", "./internal/driver"]
    subprocess.run(build, cwd=CLIENT / "go", check=True)
    return [directory / "driver"]


def build_typescript(_):
    build = "npm ci --loglevel=error --ignore-scripts --no-audit --no-fund && npm run build"
    subprocess.run(build, shell=True, cwd=CLIENT / "typescript", check=True)
    return ["node", CLIENT / "typescript/test/driver.js"]


BUILDS = {"rust": build_rust, "python": build_python, "go": build_go, "typescript": build_typescript}


@pytest.fixture(scope="session", params=BUILDS)
def driver(request, tmp_path_factory):
    return BUILDS[request.param](tmp_path_factory.mktemp("build"))


@pytest.fixture(scope="session")
def three_nodes(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("three"), node_count=3) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def secure_node(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("secure"), node_count=1, is_secure=True) as cluster:
        yield cluster


@pytest.fixture
def steady(driver, secure_node, tmp_path, request):
    """One node with TLS and logins, so that no leader changes."""
    with Scenario(driver, secure_node, tmp_path, request.node.name) as scenario:
        yield scenario


@pytest.fixture
def faulty(driver, three_nodes, tmp_path, request):
    with Scenario(driver, three_nodes, tmp_path, request.node.name) as scenario:
        yield scenario
    three_nodes.heal()


class Scenario(ExitStack):
    """A test's queues and drivers."""

    def __init__(self, driver, cluster, directory, name):
        super().__init__()
        self.driver, self.cluster = driver, cluster
        self.gate, self.log = directory / "gate", directory / "begun"
        self.input, self.output, self.dead = (re.sub(r"\W", "-", name) + end for end in ("in", "out", "dead"))
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("SKEIN_")}
        self.variables = inherited | cluster.environment | {"GATE": str(self.gate)}

    def show(self, *arguments):
        return json.loads(self.cluster.cli("--timeout", f"{PATIENCE}s", "--json", *arguments))

    def create(self, *options):
        self.show("queue", "create", self.output)
        self.show("queue", "create", self.dead)
        self.show("queue", "create", self.input, "--dead-letter-queue", self.dead, *options)
        self.show("group", "create", self.input, "billing")

    def start(self, *arguments, **pipes):
        process = subprocess.Popen([*self.driver, *map(str, arguments)], env=self.variables, bufsize=0, **pipes)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def run(self, *arguments, lines=(), status=0):
        process = self.start(*arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        printed, errors = process.communicate("".join(f"{line}\n" for line in lines).encode(), 2 * PATIENCE)
        assert process.returncode == status, errors
        return (printed + errors if status else printed).decode().strip()

    def publish(self, lines):
        self.run("publish", self.input, lines=lines)

    def worker(self, concurrency=20, stop_ms=600_000):
        log = self.enter_context(self.log.open("a"))
        return self.start("process", self.input, "billing", self.output, concurrency, stop_ms, stdout=log)

    def begun(self):
        return sorted(self.log.read_text().splitlines())

    def group(self):
        return self.show("group", "show", self.input, "billing")

    def bodies(self, queue):
        return self.cluster.cli("--timeout", f"{PATIENCE}s", "browse", queue).splitlines()

    def wait_for_outputs(self, expected):
        until(lambda: self.group()["unacked_count"] == 0 and len(self.bodies(self.output)) >= len(expected))
        assert sorted(self.bodies(self.output)) == sorted(expected)
