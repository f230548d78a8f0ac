"""Measures Skein and RabbitMQ with the same client: three nodes each, one broker after the other."""

import json
import os
import subprocess
from pathlib import Path

from harness import Skein, allow_all_files, disk_mb_per_s, resident_kib
from rabbitmq import RabbitMq

LOADS = {
    "3 queues, 512 in flight each": ["--name", "pipelined", "--queues", "3", "--window", "512"],
    "one at a time": ["--name", "single", "--queues", "1", "--window", "1"],
    "100 queues, 1 in flight each": ["--name", "many", "--queues", "100", "--window", "1"],
}
IDLE_CONNECTIONS = 10_000


def idle_kib(broker: Skein | RabbitMq, load: list[str]) -> float:
    """Returns what an idle connection with one channel adds to the resident memory of the nodes."""
    before = resident_kib(broker.process_ids())
    with subprocess.Popen([*load, f"--idle={IDLE_CONNECTIONS}"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as idle:
        if not (idle.stdout and idle.stdout.readline()):
            raise RuntimeError("the connections could not be opened")
        return (resident_kib(broker.process_ids()) - before) / IDLE_CONNECTIONS


def measure(broker: Skein | RabbitMq, program: Path, seconds: int) -> dict[str, float]:
    load = [str(program), "--nodes", ",".join(f"127.0.0.1:{port}" for port in broker.ports)]
    with broker:
        # First, because memory that a load has freed would hide the cost.
        figures = {"KiB for an idle connection": idle_kib(broker, load)}
        for name, arguments in LOADS.items():
            os.sync()
            report = json.loads(subprocess.check_output([*load, *arguments, f"--seconds={seconds}"]))
            if name == "one at a time":
                figures[f"{name}: median confirm, ms"] = report["confirm_median_ms"]
            else:
                figures[f"{name}: messages/s"] = min(report["confirmed_per_s"], report["consumed_per_s"])
    print(f"{broker.name}: {figures}", flush=True)
    return figures


def run(skein: Skein, rabbitmq: RabbitMq, program: Path, seconds: int) -> bool:
    allow_all_files()
    print(f"the disk writes and fsyncs {disk_mb_per_s(skein.directory):.0f} MB/s; bodies have 1 KiB")
    ours, theirs = measure(skein, program, seconds), measure(rabbitmq, program, seconds)
    print(f"{'':44}{'Skein':>10}{'RabbitMQ':>10}{'ratio':>8}")
    for name, figure in ours.items():
        digits = 0 if figure > 100 else 2
        print(f"{name:44}{figure:>10.{digits}f}{theirs[name]:>10.{digits}f}{figure / theirs[name]:>8.2f}")
    return True
