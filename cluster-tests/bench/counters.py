"""Reads the brokers' counters, which vary far less between runs than times do. One that cannot be read is absent."""

import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from harness import Processes, Skein, http
from results import KEYS, Report

# Only an entry's leader times it, so the sum over all nodes counts each entry once.
METRICS = {KEYS["entries"]: "skein_confirm_seconds_count", KEYS["writes"]: "skein_log_syncs_total"}


@dataclass(frozen=True)
class Reading:
    at: float
    # By the key in a report, and then by the process, thread or node that counts.
    counts: dict[str, dict[int, float]]

    def per_message(self, earlier: "Reading", rate: float) -> Report:
        messages = rate * (self.at - earlier.at)
        if not messages:
            raise RuntimeError("no message got through")
        return {
            key: sum(count - earlier.counts[key].get(source, 0) for source, count in counts.items()) / messages
            for key, counts in self.counts.items()
            if counts and earlier.counts.get(key)
        }


def read_times(cluster: Processes, tool_id: int | None = None) -> Reading:
    """Reads only the CPU times, which is cheap enough to repeat during a load."""
    counts = {KEYS["cpu"]: cpu_us(cluster.process_ids()), KEYS["tool-cpu"]: cpu_us([tool_id] if tool_id else [])}
    return Reading(time.monotonic(), counts)


def read_all(cluster: Processes, tool_id: int | None = None) -> Reading:
    times = read_times(cluster, tool_id)
    counts = times.counts | {KEYS["segments"]: segments(), KEYS["sleeps"]: sleeps(cluster.process_ids())}
    if isinstance(cluster, Skein):
        with suppress(OSError):
            counts |= of_metrics({node: http(node, "/metrics") for node in cluster.nodes})
    return Reading(times.at, counts)


def read_first(cluster: Processes, tool_id: int | None = None) -> Reading:
    """Begins a span. The times are read last, so that the cost of serving the metrics does not count."""
    counts, times = read_all(cluster, tool_id).counts, read_times(cluster, tool_id)
    return Reading(times.at, counts | times.counts)


def of_metrics(texts: dict[int, str]) -> dict[str, dict[int, float]]:
    """Returns the counters that every node has."""
    counts = {
        key: {node: float(found[1]) for node, text in texts.items() if (found := re.search(rf"(?m)^{name} (.+)", text))}
        for key, name in METRICS.items()
    }
    return {key: by_node for key, by_node in counts.items() if len(by_node) == len(texts)}


def cpu_us(process_ids: Sequence[int]) -> dict[int, float]:
    # The clock that clock_getcpuclockid(3) returns. The ticks in /proc are too coarse for an idle node.
    return {pid: time.clock_gettime(~pid << 3 | 2) * 1e6 for pid in process_ids}


def compiler_us(jvm_id: int) -> float:
    """Returns the CPU time of a JVM's compiler threads."""
    nanos = 0
    for thread in Path(f"/proc/{jvm_id}/task").iterdir():
        with suppress(OSError):
            if "CompilerThre" in (thread / "comm").read_text():
                nanos += int((thread / "schedstat").read_text().split()[0])
    return nanos / 1e3


def segments() -> dict[int, float]:
    """Counts the TCP segments of the network namespace, which has only the brokers and their clients."""
    with suppress(OSError, ValueError):
        names, values = (line.split() for line in re.findall("(?m)^Tcp:.*", Path("/proc/net/snmp").read_text()))
        return {0: int(values[names.index("OutSegs")])}
    return {}


def sleeps(process_ids: Sequence[int]) -> dict[int, float]:
    """Counts the voluntary context switches of each thread."""
    counts = {}
    for thread in (thread for pid in process_ids for thread in Path(f"/proc/{pid}/task").iterdir()):
        # A thread may end meanwhile.
        with suppress(OSError):
            if found := re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", (thread / "status").read_text()):
                counts[int(thread.name)] = float(found[1])
    return counts


def page_faults(process_ids: Sequence[int]) -> int:
    # The fields minflt and majflt. The name before them may contain anything.
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in process_ids]
    return sum(int(fields[7]) + int(fields[9]) for fields in stats)
