"""The raw results of a run, as they are saved, and the figures, ratios and losses that follow from them."""

import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NotRequired, TypedDict

from loads import LOADS, PAIRS, SYSTEMS, Metric

# What a load generator has printed, or under the key `missing` one of the following.
Report = dict[str, Any]
FAILED, TIMED_OUT, NO_COUNTERPART, NOT_RUN = "failed", "timed out", "no counterpart", "not run"
# A report lacks this figure.
NOT_COUNTED = "not counted"

# What is reported beside those of the loads.
MEMORY, MEMORY_AT_ONCE, KILL, VANISH = "memory", "memory-now", "kill", "vanish"
WARM_UP, IDLE = "warm-up", "idle"
FAULTS = (KILL, VANISH)

KEYS: dict[Metric, str] = {
    "cpu": "broker_cpu_us_per_msg",
    "tool-cpu": "tool_cpu_us_per_msg",
    "rchar": "rchar_per_byte",
    "disk": "read_bytes_per_byte",
    "memory": "rss_mib",
    "gap": "gap_ms_max",
    "idle-cpu": "cpu_ms_per_s",
    "entries": "entries_per_msg",
    "writes": "durable_writes_per_msg",
    "segments": "tcp_segments_per_msg",
    "sleeps": "broker_sleeps_per_msg",
    "faults": "page_faults_per_mib",
}
COUNTERS: tuple[Metric, ...] = ("entries", "writes", "segments", "sleeps")


class System(TypedDict):
    version: str
    # By the key of a load, one report for each round; and under each of `FAULTS`, one for each failover.
    reports: dict[str, list[Report]]


class Run(TypedDict):
    date: str
    minutes: float
    machine: dict[str, Any]
    options: dict[str, int]


class Results(Run):
    # The commit of the system `old`.
    release: str
    systems: dict[str, System]
    not_installed: list[str]
    # The faults whose reports come from another run.
    amended: NotRequired[dict[str, Run]]


@dataclass(frozen=True)
class Row:
    key: str
    title: str
    metric: Metric


@dataclass(frozen=True)
class Figure:
    # For each round or kill, its result or why it had none.
    rounds: tuple[float | str, ...]

    @property
    def values(self) -> list[float]:
        return [found for found in self.rounds if not isinstance(found, str)]

    @property
    def missing(self) -> list[str]:
        return [found for found in self.rounds if isinstance(found, str)]

    @property
    def median(self) -> float | None:
        return statistics.median(self.values) if self.values else None

    @property
    def has_failed(self) -> bool:
        return FAILED in self.missing or TIMED_OUT in self.missing


@dataclass(frozen=True)
class Loss:
    row: Row
    ours: str
    theirs: str
    # `None` if Skein has no result.
    ratio: float | None


FAULT_ROWS = (Row(KILL, "Leader killed", "gap"), Row(VANISH, "Leader's host vanishes", "gap"))
CLUSTER_ROWS = (Row(MEMORY, "Memory after all loads", "memory"), *FAULT_ROWS)
IDLE_ROWS = (Row(IDLE, "A new, idle cluster", "idle-cpu"), Row(IDLE, "Memory of a new, idle cluster", "memory"))
# A load that tunes only Skein is no fair comparison.
HEADLINES = (*(Row(load.key, load.title, load.metric) for load in LOADS if not load.setting), *IDLE_ROWS, *CLUSTER_ROWS)


def amend(results: Results, later: Results) -> None:
    """Takes the failovers of a later run. A row is replaced whole, so that its figures were measured side by side."""
    faults = [fault for fault in FAULTS if was_run(later, fault)]
    if not faults:
        raise ValueError(f"that run has no failovers; measure with --loads {','.join(FAULTS)}")
    run = Run(date=later["date"], minutes=later["minutes"], machine=later["machine"], options=later["options"])
    for fault in faults:
        results.setdefault("amended", {})[fault] = run
        for key, system in results["systems"].items():
            system["reports"].pop(fault, None)
            if (found := later["systems"].get(key)) and fault in found["reports"]:
                system["reports"][fault] = found["reports"][fault]
                if found["version"] != system["version"]:
                    raise ValueError(f"{key} is {found['version']} in that run, and {system['version']} is published")


def reports_of(results: Results, system: str, key: str) -> list[Report]:
    return results["systems"][system]["reports"].get(key, []) if system in results["systems"] else []


def was_run(results: Results, key: str) -> bool:
    return any(key in system["reports"] for system in results["systems"].values())


def figure(results: Results, system: str, row: Row) -> Figure:
    reports = reports_of(results, system, row.key) or [{"missing": NOT_RUN}]
    return Figure(tuple(report.get("missing") or value(report, row.metric) for report in reports))


def value(report: Report, metric: Metric) -> float | str:
    if metric == "rate":
        found = rate(report) if {"confirmed_per_s", "received_per_s"} & set(report) else None
    elif metric in ("p50", "p99"):
        found = report.get("confirm_ms", {}).get(metric)
    elif metric == "per-entry":
        found = 1 / entries if (entries := report.get(KEYS["entries"])) else None
    else:
        found = report.get(KEYS[metric])
    return NOT_COUNTED if found is None else float(found)


def rate(report: Report) -> float:
    return min(float(report[key]) for key in ("confirmed_per_s", "received_per_s") if key in report)


def quotient(above: Figure, below: Figure) -> float | None:
    return above.median / below.median if above.median is not None and below.median else None


def quotients(above: Figure, below: Figure) -> list[float]:
    """Divides round by round, where both have a result."""
    rounds = zip(above.rounds, below.rounds, strict=False)
    return [one / other for one, other in rounds if not isinstance(one, str) and not isinstance(other, str) and other]


def advantage(results: Results, ours: str, theirs: str, row: Row) -> float | None:
    """Returns how many times better our figure is: below 1, it is worse."""
    return quotient(*fraction(results, ours, theirs, row))


def fraction(results: Results, ours: str, theirs: str, row: Row) -> tuple[Figure, Figure]:
    """Returns the numerator and the denominator of our advantage."""
    above, below = (ours, theirs) if row.metric == "rate" else (theirs, ours)
    return figure(results, above, row), figure(results, below, row)


def columns(results: Results) -> list[str]:
    return [system for system in SYSTEMS if system in results["systems"] and system != "old"]


def pairs(results: Results) -> list[tuple[str, str]]:
    return [pair for pair in PAIRS if set(pair) <= set(results["systems"])]


def compared(results: Results) -> list[Row]:
    """Returns the headline rows that some peer has run."""
    peers = [theirs for _, theirs in pairs(results)]
    return [row for row in HEADLINES if any(figure(results, peer, row).values for peer in peers)]


def keeps_up(results: Results, system: str, row: Row) -> bool:
    """Returns whether the row is the rate of a paced load, and the system reaches it. A peer exceeds that rate only
    while it catches up on a backlog."""
    fixed = next((load.rate for load in LOADS if load.key == row.key and row.metric == "rate"), 0)
    # The margin is for messages in flight when the span ends.
    return fixed > 0 and (figure(results, system, row).median or 0) >= 0.99 * fixed


def losses(results: Results, rows: list[Row]) -> Iterator[Loss]:
    for row in rows:
        for ours, theirs in pairs(results):
            if keeps_up(results, ours, row):
                continue
            ratio = advantage(results, ours, theirs, row)
            only_we_failed = figure(results, ours, row).has_failed and figure(results, theirs, row).values
            if only_we_failed if ratio is None else ratio < 1:
                yield Loss(row, ours, theirs, ratio)
