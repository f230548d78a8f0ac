"""Writes the results of a run into the documentation, between markers."""

import json
import re
import textwrap
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path

import chart
import releases
from loads import ALL_TOOL_LOADS, LOADS, README_LOADS, SOLOS, SYSTEMS, TOOL_LOADS, Metric, ToolLoad
from results import (
    CLUSTER_ROWS,
    FAULT_ROWS,
    IDLE,
    IDLE_ROWS,
    MEMORY_AT_ONCE,
    WARM_UP,
    Loss,
    Results,
    Row,
    Run,
    advantage,
    columns,
    compared,
    figure,
    fraction,
    losses,
    pairs,
    quotients,
    reports_of,
    was_run,
)
from wording import amount, number, table, times, title

PUBLISHED = "docs/learn/performance.json"
PAGE = "docs/learn/performance.md"
COMMANDS_PAGE = "docs/contribute/benchmarks.md"
README = "README.md"
PAGE_COLUMNS = 120

NO_PEER = "No peer was measured."

LOAD_METRICS: tuple[Metric, ...] = ("rate", "cpu", "p50", "p99")

CPU_HEADING = ("Skein's CPU", "Peer's CPU")

COUNTER_TABLES: dict[str, tuple[Metric, Metric]] = {
    "Raft entries / durable writes, per message": ("entries", "writes"),
    "TCP segments / sleeps of the nodes' threads, per message": ("segments", "sleeps"),
}

DURABILITY = {
    **dict.fromkeys(("skein", "skein-amqp", "skein-kafka"), "fsynced on two of three nodes"),
    **dict.fromkeys(SOLOS, "fsynced on the only node"),
    "rabbitmq": "fsynced on two of three nodes (quorum queues)",
    "kafka-fsync": "fsynced on all in-sync replicas, at least two (`acks=all`, `flush.messages=1`)",
    "kafka": "in the page cache of all in-sync replicas, at least two (`acks=all`)",
    "nats": "in the page cache of two of three servers (JetStream's default)",
}


def files(results: Results, root: Path) -> dict[str, str]:
    """Returns what the published files must contain, by their paths from `root`."""
    return {
        PUBLISHED: json.dumps(results, indent=1) + "\n",
        PAGE: fill((root / PAGE).read_text(), sections(results)),
        COMMANDS_PAGE: fill((root / COMMANDS_PAGE).read_text(), {"loads": load_list()}),
        README: fill((root / README).read_text(), {"tools": readme_table(results)}),
        "docs/images/performance.svg": chart.draw(results),
    }


def fill(text: str, parts: dict[str, str]) -> str:
    for name, part in parts.items():
        begin, end = f"<!-- bench: {name} -->", "<!-- /bench -->"
        # With its end marker missing, a part would swallow the text up to the next one's.
        found = re.findall(f"{begin}(?:(?!<!-- bench).)*?{end}", text, re.DOTALL)
        if len(found) != 1:
            raise ValueError(f"expected one {begin}, followed by {end}")
        text = text.replace(found[0], f"{begin}\n\n{part}\n\n{end}")
    return text


def sections(results: Results) -> dict[str, str]:
    headlines = compared(results)
    others = [row for metric in LOAD_METRICS for row in load_rows(metric) if row not in headlines]
    lost = losses(results, headlines + sorted(others, key=lambda row: [load.key for load in LOADS].index(row.key)))
    return {
        "run": run(results),
        "comparisons": comparisons(results),
        "losses": loss_list(lost) if headlines else NO_PEER,
        "rate": load_table(results, "rate"),
        "cpu": "\n\n".join([load_table(results, "cpu"), *counter_tables(results)]),
        "latency": load_table(results, "p50", "p99"),
        "cluster": "\n\n".join([cluster_table(results), *idle_tables(results)]),
        "release": releases.published_table(results),
    }


def run(results: Results) -> str:
    text = conditions(results)
    if results["not_installed"]:
        text += f" Not installed: {'; '.join(SYSTEMS[system] for system in results['not_installed'])}."
    for report in reports_of(results, "kafka", WARM_UP):
        outcome = "until its rate was steady" if report["is_steady"] else "and its rate was not yet steady"
        text += f" Kafka was warmed for {report['span_s']:.0f} s, {outcome}."
    for later, faults in groupby(FAULT_ROWS, lambda row: results.get("amended", {}).get(row.key)):
        if later:
            titles = " and ".join(f'"{row.title}"' for row in faults)
            text += f"\n\nThe figures for {titles} were measured separately. {conditions(later)}"
    text = "\n\n".join(textwrap.fill(part, PAGE_COLUMNS, break_on_hyphens=False) for part in text.split("\n\n"))
    rows = [[SYSTEMS[system], results["systems"][system]["version"], DURABILITY[system]] for system in columns(results)]
    return f"{text}\n\n{table(['System', 'Reported version', 'A confirmed message is'], rows, 3)}"


def conditions(results: Run) -> str:
    machine, options = results["machine"], results["options"]
    return (
        f"The run of {results['date']} took {results['minutes']:.0f} minutes on {machine['cores']} cores "
        f"({machine['cpu']}) with {machine['memory_gib']} GiB and Linux {machine['kernel']}. The load average before "
        f"it was {machine['load_average']:.1f}. The disk ({machine['file_system']}) took "
        f"{machine['disk_mb_per_s']:,} MB/s from one writer that fsyncs every MiB. Generated loads ran for "
        f"{options['seconds']} s each; [the raw results](performance.json) have all options and rounds."
    )


def comparisons(results: Results) -> str:
    rows = []
    for load in compared_tools(results):
        wanted = [Row(load.key, load.title, load.metric)]
        if load.metric == "rchar":
            wanted.append(Row(load.key, load.title, "disk"))
        rows += [[title(row), SYSTEMS[load.systems[1]], *tool_cells(results, load, row)] for row in wanted]
    return table(["Load", "Peer", "On Skein", "On the peer", "Ratio", *CPU_HEADING], rows, 2) if rows else NO_PEER


def readme_table(results: Results) -> str:
    loads = {load.key: load for load in compared_tools(results)}
    wanted = [Row(key, name, "rate") for key, name in README_LOADS.items() if key in loads]
    if not wanted:
        return NO_PEER
    rounds = len(reports_of(results, loads[wanted[0].key].systems[1], wanted[0].key))
    basis = f"Medians of {rounds} rounds, with the range of their ratios," if rounds > 1 else "One round,"
    note = f"{basis} on {results['date']}. CPU is that of the three brokers, per message."
    rows = [[row.title, *tool_cells(results, loads[row.key], row)] for row in wanted]
    return f"{table(['Tool and load', 'Skein', 'Peer', 'Ratio', *CPU_HEADING], rows)}\n\n{note}"


def compared_tools(results: Results) -> list[ToolLoad]:
    return [load for load in TOOL_LOADS if reports_of(results, load.systems[1], load.key)]


def tool_cells(results: Results, load: ToolLoad, row: Row) -> list[str]:
    """Returns both figures, their ratio with its range, and beside rates the brokers' CPU."""
    ours, theirs = load.systems
    ratio, each = advantage(results, ours, theirs, row), quotients(*fraction(results, ours, theirs, row))
    ends = f" ({times(min(each))}–{times(max(each))})".replace("×", "") if len(each) > 1 else ""
    cpu = [amount(figure(results, system, Row(row.key, "", "cpu")), "cpu") for system in load.systems]
    return [
        *(amount(figure(results, system, row), row.metric) for system in load.systems),
        "" if ratio is None else marked(ratio) + ends,
        *(cpu if row.metric == "rate" else ["", ""]),
    ]


def tool_cpu(results: Results) -> str:
    rows = []
    for load in (load for load in TOOL_LOADS if was_run(results, load.key)):
        parts = [Row(load.key, load.title, "cpu"), Row(load.key, load.title, "tool-cpu")]
        cells = [amount(figure(results, system, part), "cpu") for part in parts for system in load.systems]
        rows.append([load.title, *cells])
    heading = ["CPU per message", "Skein's nodes", "the peer's nodes", "the tool, on Skein", "the tool, on the peer"]
    return table(heading, rows) if rows else "The peers' tools were not part of this run."


def marked(ratio: float) -> str:
    return f"**{times(ratio)}**" if ratio < 1 else times(ratio)


def ratios(results: Results) -> str:
    if not compared(results):
        return NO_PEER

    def cell(ours: str, theirs: str, row: Row) -> str:
        ratio = advantage(results, ours, theirs, row)
        if ratio is not None:
            return marked(ratio)
        if not (peer := figure(results, theirs, row)).values:
            return amount(peer, row.metric)
        return f"Skein: {amount(figure(results, ours, row), row.metric)}"

    own = [system for system in columns(results) if system == "skein"]
    heading = ["", *(SYSTEMS[system] for system in own), *(pair_name(*pair) for pair in pairs(results))]
    rows = [
        [
            title(row),
            *(amount(figure(results, system, row), row.metric) for system in own),
            *(cell(*pair, row) for pair in pairs(results)),
        ]
        for row in compared(results)
    ]
    return table(heading, rows)


def pair_name(ours: str, theirs: str) -> str:
    return f"vs {SYSTEMS[theirs]}" + ("" if ours == "skein" else ", same client")


def loss_list(lost: Iterable[Loss]) -> str:
    def against(loss: Loss) -> str:
        return f"{'no result' if loss.ratio is None else times(loss.ratio)} {pair_name(loss.ours, loss.theirs)}"

    lines = [f"- {title(row)}: {'; '.join(map(against, its))}." for row, its in groupby(lost, lambda loss: loss.row)]
    return "\n".join(lines) or "- Nowhere."


def load_rows(metric: Metric) -> list[Row]:
    return [Row(load.key, load.title, metric) for load in LOADS]


def counter_tables(results: Results) -> Iterator[str]:
    for heading, metrics in COUNTER_TABLES.items():
        rows = load_rows(metrics[0])
        if systems := [its for its in columns(results) if any(figure(results, its, row).values for row in rows)]:
            yield f"### {heading}\n\n{load_table(results, *metrics, systems=systems)}"


def idle_tables(results: Results) -> Iterator[str]:
    if was_run(results, IDLE):
        rows = [
            [SYSTEMS[system], *(amount(figure(results, system, row), row.metric) for row in IDLE_ROWS)]
            for system in columns(results)
        ]
        yield table(["A new, idle cluster", "CPU of all nodes", "memory"], rows)


def load_table(results: Results, *metrics: Metric, systems: list[str] | None = None) -> str:
    def cell(system: str, key: str) -> str:
        parts = [amount(figure(results, system, Row(key, "", metric)), metric, has_unit=False) for metric in metrics]
        has_result = figure(results, system, Row(key, "", metrics[0])).values
        return " / ".join(parts) if has_result else parts[0]

    systems = systems or columns(results)
    loads = [load for load in LOADS if was_run(results, load.key)]
    rows = [[load.title, *(cell(system, load.key) for system in systems)] for load in loads]
    return table(["", *(SYSTEMS[system] for system in systems)], rows)


def cluster_table(results: Results) -> str:
    memories, rows = (Row(MEMORY_AT_ONCE, "", "memory"), CLUSTER_ROWS[0]), []
    for system in columns(results):
        cells = [amount(figure(results, system, row), "memory") for row in memories]
        for gaps in (figure(results, system, row) for row in FAULT_ROWS):
            cells += [amount(gaps, "gap"), "; ".join(number(gap) for gap in sorted(gaps.values))]
        rows.append([SYSTEMS[system], *cells])
    faults = [text for row in FAULT_ROWS for text in (f"{row.title.lower()}: median gap", "each, ms")]
    return table(["", "memory as the last load ends", "after a pause", *faults], rows)


def load_list() -> str:
    rows = []
    for load in LOADS:
        words = [*load.arguments(), *(["--connection-per-client"] if load.has_connection_per_client else [])]
        setting = f"; this tree's nodes have `{' = '.join(load.setting)}`" if load.setting else ""
        rows.append([load.title, f"`{load.key}`", f"`{' '.join(words)}`{setting}"])
    rows += [[load.title, f"`{load.key}`", load.options and f"`{load.options}`"] for load in ALL_TOOL_LOADS]
    return table(["load", "name", "options of `skein bench`, or of the tool that produces"], rows, 3)
