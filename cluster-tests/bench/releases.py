"""Compares this tree with the latest release, and two threads with one."""

from loads import ALL_TOOL_LOADS, LOADS, OLD, SOLOS, SYSTEMS, TOPIC_400, TOPIC_4000, Load, Metric, ToolLoad
from results import CLUSTER_ROWS, COUNTERS, FAULT_ROWS, IDLE_ROWS, Figure, Results, Row, figure, quotient, quotients
from wording import amount, number, table, title

PUBLISHED_METRICS: dict[str, tuple[Metric, ...]] = {
    "many": ("per-entry", "cpu"),
    "slow": ("entries",),
    "paced-many": ("cpu", "p50"),
    "spaced": ("cpu", "p50"),
    "single": ("p50",),
}


def published_table(results: Results) -> str:
    if "old" not in results["systems"]:
        return "The previous release was not measured."
    rows = [Row(load.key, load.title, metric) for load in LOADS for metric in PUBLISHED_METRICS.get(load.key, ())]
    lines = []
    for row in (*rows, *IDLE_ROWS, *FAULT_ROWS):
        old, new = figure(results, "old", row), figure(results, "skein", row)
        lines.append([title(row), amount(old, row.metric), amount(new, row.metric), ratio(new, old)])
    return table(["", "Previous release", "This release", "This ÷ previous"], lines)


def tables(results: Results) -> list[str]:
    """Returns the full comparisons, for the terminal."""
    measured = set(results["systems"])
    found = [earlier_release(results, system) for system, old in OLD.items() if {system, old} <= measured]
    for name, (one, two) in (("now", list(SOLOS)), (results["release"], [OLD[system] for system in SOLOS])):
        if {one, two} <= measured:
            heading = [f"One node, {name}", "1 thread", "2 threads", "2 threads ÷ 1"]
            found.append(table(heading, side_by_side(results, one, two)))
    return found


def earlier_release(results: Results, system: str) -> str:
    rows = side_by_side(results, OLD[system], system)
    more, fewer = (Row(load.key, "", "rate") for load in (TOPIC_4000, TOPIC_400))
    scaling = [ratio(figure(results, its, more), figure(results, its, fewer)) for its in (OLD[system], system)]
    if any(scaling):
        rows.append(["The rate with 4,000 ÷ that with 400", *scaling, ""])
    return table([SYSTEMS[system], results["release"], "now", f"now ÷ {results['release']}"], rows)


def side_by_side(results: Results, first: str, second: str) -> list[list[str]]:
    loads: list[Load | ToolLoad] = [*LOADS, *ALL_TOOL_LOADS]
    metrics: tuple[Metric, ...] = ("rate", "p50", "cpu", "per-entry", *COUNTERS, "faults", "disk", "memory")
    rows = [Row(load.key, load.title, metric) for load in loads for metric in dict.fromkeys((load.metric, *metrics))]
    lines, listed = [], set()
    for row in (*rows, *IDLE_ROWS, *CLUSTER_ROWS):
        below, above = figure(results, first, row), figure(results, second, row)
        # A load that has failed is listed at least once.
        if below.values or above.values or ((below.has_failed or above.has_failed) and row.key not in listed):
            lines.append([title(row), spread(below, row.metric), spread(above, row.metric), ratio(above, below)])
            listed.add(row.key)
    return lines


def spread(of: Figure, metric: Metric) -> str:
    ends = f" ({number(min(of.values))}–{number(max(of.values))})" if len(of.values) > 1 else ""
    return amount(of, metric) + ends


def ratio(above: Figure, below: Figure) -> str:
    if (found := quotient(above, below)) is None:
        return ""
    each = quotients(above, below)
    return f"{found:.2f}" + (f" ({min(each):.2f}–{max(each):.2f})" if len(each) > 1 else "")
