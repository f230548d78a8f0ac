"""Performs docs/learn/tutorial.md: the commands of its `console` blocks, in order, on a cluster of their own.

A line in brackets is the output of a service in the background, and `…` stands for anything.
"""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from nodes import PATIENCE, Cluster, program, until

PROJECT = Path(__file__).parent.parent
SHOP = PROJECT / "examples" / "shop"
PAGE = (PROJECT.parent.parent / "docs/learn/tutorial.md").read_text()


def test_the_page_shows_the_programs_as_they_are():
    shown = dict(re.findall(r"/shop/(\w+\.py)\):\n\n```python\n(.*?)```", PAGE, re.DOTALL))
    assert len(shown) == PAGE.count("```python")
    # The page leaves out the docstrings.
    assert shown == {file.name: file.read_text().split("\n\n", 1)[1] for file in SHOP.glob("*.py")}


@pytest.mark.timeout(240)
def test_the_commands_print_what_the_page_shows(tmp_path):
    session = "".join(re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL))
    announced = set()
    with Cluster(tmp_path, node_count=3, has_all_protocols=True) as cluster:
        terminal = Terminal(cluster, tmp_path)
        try:
            for step in re.split(r"^\$ ", session, flags=re.MULTILINE)[1:]:
                command, *lines = step.splitlines()
                print("$", command)
                terminal.perform(command, "\n".join(line for line in lines if not line.startswith("[")))
                announced.update(line for line in lines if line.startswith("[") and line != "[…]")
                until(lambda: announced <= terminal.service_lines())
            rush = {f"[notifications] Dear Cy, R-{n} is on its way." for n in range(1, 301)}
            rush |= {f"[loyalty{how}] Cy has {2 * n} points" for n in range(1, 301) for how in ("", "/kafka")}
            until(lambda: rush <= terminal.service_lines())
            assert terminal.service_lines() == announced | rush
            assert not terminal.jobs, "the page leaves services running"
        finally:
            for job in terminal.jobs.values():
                job.kill()
                job.wait()


def matches(expected, printed):
    """The widths of a table's columns do not count."""
    pattern = ".*".join(map(re.escape, re.sub(" +", " ", expected).split("…")))
    return re.fullmatch(pattern, re.sub(" +", " ", printed.strip()))


class Terminal:
    """Does what the reader's shell does, and the reader's part in killing a node."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.dir = directory
        self.jobs = {}
        paths = [os.path.dirname(sys.executable), os.path.dirname(program("SKEIN_BIN")), os.environ["PATH"]]
        variables = {
            "PATH": os.pathsep.join(paths),
            "PYTHONUNBUFFERED": "1",
            "PYTHONDONTWRITEBYTECODE": "1",
            "SKEIN_TIMEOUT": str(PATIENCE),
            "AMQP_URL": f"amqp://guest:guest@127.0.0.1:{cluster.amqp_port}/%2F",
            "KAFKA_SERVERS": f"127.0.0.1:{cluster.kafka_port}",
        }
        self.options = {"cwd": SHOP, "env": os.environ | cluster.environment | variables, "text": True}

    def perform(self, command, expected):
        match shlex.split(command):
            case ["python", script, "&"]:
                with open(self.dir / f"{script}.out", "a") as output:
                    self.jobs[script] = subprocess.Popen(["python", script], stdout=output, **self.options)
            case ["kill", *jobs]:
                for job in jobs:
                    [script] = [script for script in self.jobs if job.removeprefix("%?") in script]
                    self.jobs[script].terminate()
                    self.jobs.pop(script).wait()
            case ["python", "rush.py", _]:
                assert matches(expected, self.rush())
            case ["skein", "group", "list", *_]:
                # Acks may still be on their way.
                until(lambda: matches(expected, self.run(command)))
            case _:
                assert matches(expected, self.run(command))

    def run(self, command):
        printed = subprocess.check_output(command, shell=True, stdin=subprocess.DEVNULL, **self.options)
        print(printed, end="")
        return printed

    def rush(self):
        """Needs less time than a reader to kill the leader, and starts it again as `skein-node dev` does."""
        leader = int(re.search(r"led by node (\d+)", self.run("skein queue show orders"))[1])
        rush = self.jobs["rush.py"] = subprocess.Popen(
            ["python", "rush.py", "1"], stdout=subprocess.PIPE, **self.options
        )
        until(lambda: "[loyalty] Cy has 20 points" in self.service_lines())
        self.cluster.kill(leader)
        printed, _ = rush.communicate()
        del self.jobs["rush.py"]
        self.cluster.heal()
        return printed

    def service_lines(self):
        """A set, because delivery is at least once."""
        assert not [script for script, job in self.jobs.items() if job.poll()], "a service has failed"
        return {line for file in self.dir.glob("*.out") for line in file.read_text().split("\n")[:-1]}
