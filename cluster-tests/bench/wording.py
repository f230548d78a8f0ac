"""Puts figures and ratios into words, for the tables and the chart."""

import math

from loads import Metric
from results import KEYS, Figure, Report, Row

MEANINGS: dict[Metric, str] = {
    "rate": "messages a second",
    "cpu": "CPU per message",
    "p50": "median confirm",
    "p99": "p99 of confirms",
    "memory": "three nodes",
    "gap": "gap in confirms",
    "rchar": "bytes read per byte fetched",
    "disk": "bytes from disk per byte fetched",
    "idle-cpu": "CPU of the nodes",
    "entries": "entries per message",
    "per-entry": "messages per entry",
    "writes": "durable writes per message",
    "segments": "TCP segments per message",
    "sleeps": "sleeps per message",
    "faults": "page faults per MiB",
}
UNITS: dict[Metric, str] = {
    "rate": "/s",
    "cpu": " µs",
    "p50": " ms",
    "p99": " ms",
    "memory": " MiB",
    "gap": " ms",
    "idle-cpu": " ms/s",
}


def number(value: float, digits: int = 3) -> str:
    """Rounds to significant digits."""
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.{max(0, digits - 1 - math.floor(math.log10(abs(rounded))))}f}" if rounded else "0"


def amount(figure: Figure, metric: Metric, has_unit: bool = True) -> str:
    if figure.median is None:
        return figure.missing[0]
    text = number(figure.median) + (UNITS.get(metric, "") if has_unit else "")
    count = len(figure.values) + len(figure.missing)
    return f"{text} ({len(figure.missing)} of {count} {figure.missing[0]})" if figure.missing else text


def times(ratio: float) -> str:
    # Rounding must not turn a loss into a draw.
    return number(min(ratio, 0.99) if ratio < 1 else ratio, 2) + "×"


def title(row: Row) -> str:
    return row.title if row.metric in ("rate", "memory") else f"{row.title}: {MEANINGS[row.metric]}"


def table(heading: list[str], rows: list[list[str]], text_columns: int = 1) -> str:
    rule = "|" + "---|" * text_columns + "--:|" * (len(heading) - text_columns)
    first, *rest = (f"| {' | '.join(row)} |" for row in [heading, *rows])
    return "\n".join([first, rule, *rest])


def summary(report: Report) -> str:
    """Returns the main figures of a report, for the terminal."""
    keys = ("confirmed_per_s", "received_per_s", "p50_ms", "p99_ms", "latency_ms", *KEYS.values(), "span_s")
    figures = report | {f"{name}_ms": ms for name, ms in report.get("confirm_ms", {}).items()}
    return report.get("missing") or "  ".join(f"{key} {number(figures[key])}" for key in keys if key in figures)
