"""Reads the progress lines of the peers' tools, and decides when a rate is steady."""

import re
from collections.abc import Sequence
from statistics import fmean

# Single rounds differ by more than a warming JVM gains in one, so the means of several are compared.
STEADY_ROUNDS, STEADY_GAIN = 3, 1.05


def is_steady(rates: Sequence[float]) -> bool:
    earlier, last = rates[-2 * STEADY_ROUNDS : -STEADY_ROUNDS], rates[-STEADY_ROUNDS:]
    return len(earlier) == STEADY_ROUNDS and 1 / STEADY_GAIN <= fmean(last) / fmean(earlier) <= STEADY_GAIN


def of_producer(line: str) -> dict[str, float]:
    """Returns the figures of one interval of ProducerPerformance; none for another line."""
    found = re.search(r"([\d.]+) records/sec .* ([\d.]+) ms avg latency, [\d.]+ ms max latency\.$", line)
    return {"confirmed_per_s": float(found[1]), "latency_ms": float(found[2])} if found else {}


def of_perf_test(line: str) -> dict[str, float]:
    """The same for PerfTest. The latency is the median of confirms."""
    found = re.search(r"confirmed: ([\d.]+) msg/s.* received: ([\d.]+) msg/s.* confirm latency: \d+/(\d+)/", line)
    if not found:
        return {}
    return {"confirmed_per_s": float(found[1]), "received_per_s": float(found[2]), "latency_ms": int(found[3]) / 1e3}


def of_consumer(line: str) -> int | None:
    """Returns how many records ConsumerPerformance has read so far."""
    if line.startswith("WARNING: Exiting"):
        raise RuntimeError(line)
    found = re.match(r"[\d-]+ [\d:]+, 0, [\d.]+, [\d.]+, (\d+),", line)
    return int(found[1]) if found else None
