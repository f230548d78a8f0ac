"""Runs a Celery and a Spring AMQP application through node 1, while the other nodes lead all shards and are killed."""

import subprocess
import sys
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path

from harness import KILLS, Killer, Skein, wait_until

HERE = Path(__file__).parent
URL = f"amqp://guest:guest@127.0.0.1:{Skein.ports[0]}/"


def celery(cluster: Skein, command_line: Path) -> bool:
    """Every attempt of every task must run once, no task before its time, and nobody may notice a failure."""
    from celery_app import app, work

    app.conf.broker_url = URL
    runs = cluster.directory / "runs"
    variables = {"BROKER_URL": URL, "RUNS_FILE": str(runs), "PYTHONPATH": str(HERE), "C_FORCE_ROOT": "1"}
    program = [sys.executable, "-m", "celery", "-A", "celery_app"]
    cluster.spawn("worker", [*program, "worker", "--concurrency", "2", "--task-events", "-l", "info"], variables)
    wait_until("the worker", lambda: bool(app.control.ping(timeout=0.5)))
    expected: Counter[str] = Counter()
    faults, number = [], 0
    with Killer(cluster, command_line) as killer:
        while killer.thread.is_alive():
            # More tasks wait for their time than the worker prefetches.
            due = datetime.now(UTC) + timedelta(seconds=1)
            tasks = {n: work.apply_async((n, n % 3), eta=due if n % 2 else None) for n in range(number, number + 30)}
            for n, result in tasks.items():
                expected.update(f"{n} {retries}" for retries in range(n % 3 + 1))
                if result.get(timeout=60) != n * 2 or (n % 2 and datetime.now(UTC) < due):
                    faults.append(f"task {n} has a wrong result, or ran early")
            if not app.control.inspect(timeout=30, limit=1).ping():
                faults.append("inspect ping had no answer")
            number += len(tasks)
    found = Counter(runs.read_text().splitlines())
    if found != expected:
        faults.append(f"missing runs: {expected - found}; repeated runs: {found - expected}")
    faults += [line for line in cluster.log("worker").read_text().splitlines() if "ERROR/" in line or "lost" in line]
    cluster.kill("worker")
    print(f"Celery: {number} tasks, {found.total()} attempts, {killer.kills} leaders' nodes killed; faults: {faults}")
    return not faults and killer.kills == KILLS


def build(tools: Path, project: str) -> None:
    command = ["mvn", "-q", "-f", str(HERE / project / "pom.xml"), f"-Dout={tools / project}"]
    subprocess.run([*command, "compile", "dependency:copy-dependencies"], check=True)


def java(tools: Path, project: str) -> list[str]:
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{tools / project}/classes:{tools / project}/dependency/*"]


def spring(cluster: Skein, command_line: Path, tools: Path) -> bool:
    """The application judges its own run, which lasts until the file `stop` exists."""
    cluster.spawn("spring", [*java(tools, "spring"), "shop.Shop", URL + "%2F", "stop"])
    process, log = cluster.running["spring"], cluster.log("spring")
    wait_until("the application", lambda: "started" in log.read_text() or process.poll() is not None)
    with Killer(cluster, command_line) as killer:
        pass
    (cluster.directory / "stop").touch()
    status = process.wait(timeout=120)
    print(f"Spring AMQP, {killer.kills} leaders' nodes killed: {log.read_text().splitlines()[-1]}")
    return status == 0 and killer.kills == KILLS
