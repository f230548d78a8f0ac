"""Runs the integration tests that ship with aiormq, aio-pika, kombu and Celery. They are fetched, and never kept."""

import html
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import urllib.parse
import urllib.request
from collections import Counter
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from xml.etree import ElementTree

from harness import Certificates, Processes, Skein, is_listening, peer_program, wait_until
from rabbitmq import RabbitMq

HERE = Path(__file__).parent


@dataclass(frozen=True)
class Suite:
    name: str
    whole: tuple[str, ...]
    # What CI runs: each of these tests with one of its many sets of parameters.
    part: tuple[str, ...]


SUITES = (
    Suite("aiormq", ("tests",), ("tests/test_channel.py", "-k", "amqp-amqp_channel0 or amqp_channel0-amqp]")),
    # test_robust_recovery.py starts RabbitMQ containers of its own.
    Suite("aio-pika", ("tests", "--ignore=tests/test_robust_recovery.py"), ("tests/test_amqp.py", "-k", "not robust")),
    Suite("kombu", ("t/integration/test_py_amqp.py",), ("t/integration/test_py_amqp.py",)),
    # These two test result backends in Azure and in SQL.
    Suite(
        "celery",
        ("t/integration", *(f"--ignore=t/integration/test_{kind}backend.py" for kind in ("", "database_"))),
        (),
    ),
)


def fetch(suite: Suite, tools: Path) -> None:
    """Unpacks the source distribution of the version that is installed, from the index that pip uses."""
    version = metadata.version(suite.name)
    if source_of(suite, tools).exists():
        return
    configured = subprocess.run([sys.executable, "-m", "pip", "config", "get", "global.index-url"], capture_output=True)
    index = os.environ.get("PIP_INDEX_URL") or configured.stdout.decode().strip() or "https://pypi.org/simple"
    page = f"{index.rstrip('/')}/{suite.name}/"
    links = re.findall(r'href="([^"]+)"', urllib.request.urlopen(page, timeout=120).read().decode())
    link = next(html.unescape(link) for link in links if f"-{version}.tar.gz" in link)
    archive = urllib.request.urlopen(urllib.parse.urljoin(page, link), timeout=120).read()
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(tools / "sources", filter="data")


def source_of(suite: Suite, tools: Path) -> Path:
    return tools / "sources" / f"{suite.name.replace('-', '_')}-{metadata.version(suite.name)}"


def run(
    suite: Suite, arguments: list[str], broker: Skein | RabbitMq, certificates: Certificates, tools: Path
) -> dict[str, str]:
    """Runs a suite in a copy of its sources, and returns each test's outcome."""
    source = shutil.copytree(source_of(suite, tools), broker.directory / suite.name)
    if suite.name in ("aiormq", "aio-pika"):
        # The suites start RabbitMQ with Docker, and trust its CA. These take the place of both.
        conftest = source / "tests" / "conftest.py"
        conftest.write_text(conftest.read_text() + (HERE / "fixtures.txt").read_text())
        (source / "tests" / "certs").mkdir(exist_ok=True)
        for ours, theirs in {"ca.crt": "ca.pem", "client.crt": "client.pem", "client.key": "client.key"}.items():
            shutil.copy(certificates.directory / ours, source / "tests" / "certs" / theirs)
    report = source / "report.xml"
    with broker, Processes(broker.directory) as others:
        if suite.name == "celery":
            others.spawn("redis", [peer_program(tools, "redis-server"), "--save", ""])
            wait_until("Redis", lambda: is_listening(6379))
        command = [sys.executable, "-m", "pytest", "-v", "--timeout=300", f"--junitxml={report}", *arguments]
        variables = os.environ | {"BROKER_TLS_PORT": str(broker.tls_port), "C_FORCE_ROOT": "1"}
        variables["PATH"] = f"{Path(sys.executable).parent}:{variables['PATH']}"
        if suite.name in ("kombu", "celery"):
            command += ["-p", "no:aiomisc", "-p", "celery.contrib.pytest"]
        with others.log("pytest").open("wb") as log:
            subprocess.run(command, cwd=source, env=variables, stdout=log, stderr=log, check=False)
    return outcomes(report)


def outcomes(report: Path) -> dict[str, str]:
    found: dict[str, str] = {}
    for case in ElementTree.parse(report).iter("testcase"):
        tags = {child.tag for child in case}
        outcome = "failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"
        name = f"{case.get('classname')}::{case.get('name')}"
        found[name] = "failed" if found.get(name) == "failed" else outcome
    return found


def judge(suite: Suite, broker: str, found: dict[str, str], tools: Path) -> bool:
    """Prints the counts and the failures. Returns whether `expected-failures.txt` explains each."""
    counts = Counter(found.values())
    print(
        f"{suite.name} on {broker}: {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped"
    )
    baseline = tools / f"{suite.name}-rabbitmq.json"
    if broker == "skein" and baseline.exists():
        theirs = [name for name, outcome in json.loads(baseline.read_text()).items() if outcome == "passed"]
        both = [found[name] == "passed" for name in theirs if name in found]
        print(f"  of the {len(both)} that pass on RabbitMQ, {sum(both)} pass")
    lines = (HERE / "expected-failures.txt").read_text().splitlines()
    expected = tuple(line.split()[1] for line in lines if line.startswith(f"{suite.name} "))
    failed = Counter(name.split("[")[0] for name, outcome in found.items() if outcome == "failed")
    for name, count in failed.items():
        print(f"  {'expected' if name.startswith(expected) else 'FAILED'}: {name} ({count})")
    return counts["passed"] > 0 and all(name.startswith(expected) for name in failed)
