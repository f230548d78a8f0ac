"""Measures the CPU time of a node's serial parts, and models three nodes with 16 cores each.

See docs/contribute/benchmarks.md.
"""

import os
import re
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from harness import Skein, cpu_seconds, http, wait_until

LOADS = {
    "100 queues, one in flight each": "--size 1024 --queues 100 --producers 100 --consumers 100 --window 1",
    "Pipelined, 100 B": "--size 100 --queues 8 --producers 8 --consumers 8 --window 2048",
    "Pipelined, 1 KiB": "--size 1024 --queues 8 --producers 8 --consumers 8",
}

# The modelled cluster, with the defaults for its machines.
NODES, CORES, THREADS, SHARDS, CONNECTIONS = 3, 3 * 16, 3 * 8, 12, 3 * 2 * 4
# Threads queue up at a lock that is held for more than this share of the time.
LOCK_SHARE_MAX = 0.5
# Added to each hold: a node subtracts the cost of reading the clock, and tends to overestimate that.
LOCK_MARGIN_MICROS = 0.3

# For each part: a pattern for its counters, and how many cores it can keep busy in the modelled cluster.
PARTS = {
    "whole process": ("^process", CORES),
    "runtime threads": ("^thread tokio", THREADS),
    "log writer": ("^thread log-writer", NODES),
    "connections to peers": ("^task .*peer/src/connections.rs", CONNECTIONS),
    "accepted connections, scheduler": ("^unattributed", CONNECTIONS),
    "proposer": ("^task .*raft/src/group.rs", SHARDS),
    "Raft core": ("^task .*openraft.*/raft/mod.rs", SHARDS),
    "apply": ("^task .*openraft.*/sm/worker.rs", SHARDS),
    "delivery": ("^task .*shard/src/delivery.rs", SHARDS),
    "log's lock": ("^lock log", NODES * LOCK_SHARE_MAX),
    "shard's lock": ("^lock shard", SHARDS * LOCK_SHARE_MAX),
    "delivery budget's locks": ("^lock unread", NODES * 16 * LOCK_SHARE_MAX),
}
MESSAGES = "skein_messages_published_total"

Counters = dict[str, float]


def read_counters(cluster: Skein) -> Counters:
    """Returns sums over all nodes. CPU times are in seconds."""
    counters: Counters = defaultdict(float, process=cpu_seconds(cluster.process_ids()))
    for node, pid in zip(cluster.nodes, cluster.process_ids(), strict=True):
        for name, labels, value in re.findall(r"(?m)^(\w+)(\{.*\})? (\S+)$", http(node, "/metrics")):
            part = labels.strip('{"}').replace('="', " ")
            keys = {"skein_profile_cpu_seconds": part, "skein_profile_runs": f"runs {part}"}
            counters[keys.get(name, name)] += float(value)
        for thread in Path(f"/proc/{pid}/task").iterdir():
            try:
                name, nanos = (thread / "comm").read_text().strip(), (thread / "schedstat").read_text().split()[0]
            except (FileNotFoundError, ProcessLookupError):
                continue
            counters[f"thread {name} {thread.name}"] = int(nanos) / 1e9
    return counters


def total(counters: Counters, pattern: str) -> float:
    found = [value for key, value in counters.items() if re.search(pattern, key)]
    if not found:
        raise RuntimeError(f"the nodes report nothing that matches {pattern}")
    return sum(found)


def measure(cluster: Skein, skein: Path, load: str, seconds: int) -> Counters:
    """Returns how much the counters grow in the middle of a load."""
    command = [str(skein), "--servers", "127.0.0.1:7101", "bench", *load.split(), "--seconds", str(seconds + 1)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as generator:
        wait_until("the load", lambda: generator.poll() is not None or read_counters(cluster)[MESSAGES] > 0)
        time.sleep(1)
        before = read_counters(cluster)
        time.sleep(seconds)
        grown = {key: value - before[key] for key, value in read_counters(cluster).items()}
    if generator.returncode:
        raise RuntimeError("the load has failed")
    return grown | {"unattributed": total(grown, "^thread tokio") - total(grown, "^task")}


def table(counters: Counters) -> str:
    messages, entries = counters[MESSAGES], counters["skein_shard_applied_index"]
    rows = [
        f"{messages * NODES / entries:.1f} messages per entry, "
        f"{entries / counters['skein_log_syncs_total']:.1f} entries per fsync\n",
        "| Part | µs per message | Runs per message | µs per run | Modelled ceiling, million messages/s |",
        "|---|--:|--:|--:|--:|",
    ]
    for part, (pattern, cores) in PARTS.items():
        micros, per_run = total(counters, pattern) * 1e6 / messages, "|"
        if pattern.startswith(("^task", "^lock")) and (runs := total(counters, f"^runs {pattern[1:]}") / messages):
            micros += runs * LOCK_MARGIN_MICROS if pattern.startswith("^lock") else 0
            per_run = f"{runs:.3f} | {micros / runs:.2f}"
        ceiling = f"{cores / micros:,.2f}" if micros > 0 else "too little to measure"
        rows.append(f"| {part} | {micros:.3f} | {per_run} | {ceiling} |")
    return "\n".join(rows)


def run(node: Path, skein: Path, sections: str, seconds: int) -> None:
    os.environ["SKEIN_PROFILE"] = "1"
    for title, load in LOADS.items():
        with tempfile.TemporaryDirectory() as scratch, Skein(node, Path(scratch), sections=sections) as cluster:
            counters = measure(cluster, skein, load, seconds)
        print(f"\n{title}: {counters[MESSAGES] / seconds:,.0f} messages/s, {table(counters)}", flush=True)
