"""Takes one cluster through the loads and the failovers. Whatever fails is recorded, and the rest goes on."""

import itertools
import json
import os
import subprocess
import time
from statistics import geometric_mean

from confluent_kafka import KafkaException
from pika.exceptions import AMQPError

import counters
import vanishing
from drivers import Driver, OnSkein, Span
from harness import resident_kib
from loads import (
    ALL_TOOL_LOADS,
    BY_AMQP,
    CURRENT,
    LARGE,
    LOADS,
    MANY,
    OLD,
    README_LOADS,
    SINGLE,
    SMALL,
    TOOL_LOADS,
    Load,
    Options,
    ToolLoad,
)
from peer_tools import ToolRun
from progress import is_steady
from results import (
    FAILED,
    IDLE,
    KEYS,
    MEMORY,
    MEMORY_AT_ONCE,
    NO_COUNTERPART,
    TIMED_OUT,
    VANISH,
    WARM_UP,
    Report,
    System,
    rate,
)
from wording import summary

# The span in which a leader is killed, and the time from its first line to the kill. `skein bench` prints its first
# line after a second.
KILL_SPAN_S, KILL_AFTER_S = 3, 0.3

# How many times longer each load's warm-up is with a JVM, which compiles anew when the work changes.
JVM_FACTOR = 3

# A round of the warm-up runs each of these loads for so many seconds.
WARM_UP_LOADS, WARM_UP_SPAN_S = (SMALL, LARGE, SINGLE, MANY), 4

# Allocators and garbage collectors return memory some seconds after it was freed.
MEMORY_PAUSE_S = 6

# An idle cluster is measured for so many spans, because some of its work is periodic.
IDLE_SPANS = 2
# Kafka's brokers are left idle for this long first, so that compiling their start does not count.
JVM_START_S = 45

ERRORS = (OSError, RuntimeError, subprocess.SubprocessError, KafkaException, AMQPError)


class Measurement:
    def __init__(self, driver: Driver, options: Options, systems: dict[str, System]) -> None:
        """`systems` are those that run on the driver's cluster. Their reports are added to."""
        self.driver, self.options, self.systems = driver, options, systems
        self.numbers = itertools.count()
        # The systems and keys that have a report from this cluster.
        self.recorded: set[tuple[str, str]] = set()
        # The node that was killed, until it is needed again.
        self.victim: int | None = None
        # The node that has vanished, until its gap is measured. It is then killed.
        self.vanished: int | None = None

    def run(self, named: list[str], faults: list[str], tool_rounds: int) -> None:
        """Runs the loads that are named; without names, the default ones."""
        cluster = self.driver.cluster
        states = [key for key in (IDLE, MEMORY) if not named or key in named]
        try:
            cluster.__enter__()
            if IDLE in states:
                self.measure_idle()
            self.warm_jvms()
            for system in self.systems:
                self.run_loads(system, [load for load in chosen(named) if not (load.setting and system in OLD)])
                if MEMORY in states:
                    self.measure_memory(system)
            for system in self.systems:
                for load in chosen_tools(system, named):
                    self.run_tool(system, load, tool_rounds if load.key in README_LOADS else 1)
            # After the loads, because a JVM that was restarted is cold.
            for fault, system in itertools.product(faults, self.systems):
                self.run_faults(system, fault)
            for system, generated in itertools.product(self.systems, chosen(named)):
                if generated.setting and system in OLD and isinstance(self.driver, OnSkein):
                    self.driver.renew(*generated.setting)
                    self.victim = None
                    self.run_loads(system, [generated])
        except ERRORS as error:
            print(f"{', '.join(self.systems)}: the cluster has failed: {error}", flush=True)
            for system in self.systems:
                keys = [load.key for load in chosen(named)] + [load.key for load in chosen_tools(system, named)]
                for key in (key for key in [*keys, *states, *faults] if (system, key) not in self.recorded):
                    self.record(system, key, {"missing": FAILED}, time.monotonic())
        finally:
            self.driver.close()
            cluster.__exit__()

    def measure_idle(self) -> None:
        begun, cluster = time.monotonic(), self.driver.cluster
        time.sleep(JVM_START_S if "kafka" in self.systems or "kafka-fsync" in self.systems else MEMORY_PAUSE_S)
        before = counters.read_times(cluster)
        time.sleep(self.options.seconds * IDLE_SPANS)
        us_per_s = counters.read_times(cluster).per_message(before, 1)[KEYS["cpu"]]
        report = {KEYS["idle-cpu"]: us_per_s / 1e3, "rss_mib": resident_kib(cluster.process_ids()) / 1024}
        for system in self.systems:
            self.record(system, IDLE, report, begun)

    def warm_jvms(self) -> None:
        begun, limit_s = time.monotonic(), self.options.jvm_warm_up * self.driver.jvm_share
        rates: list[float] = []
        while time.monotonic() - begun < limit_s and not is_steady(rates):
            reports = [self.attempt("kafka", load, Span(self.name(), 0, WARM_UP_SPAN_S)) for load in WARM_UP_LOADS]
            if not any("missing" in report for report in reports):
                rates.append(geometric_mean(map(rate, reports)))
        report = {"span_s": time.monotonic() - begun, "is_steady": is_steady(rates), "rates": rates}
        for system in self.systems if limit_s else ():
            self.record(system, WARM_UP, report, begun)

    def run_loads(self, system: str, loads: list[Load]) -> None:
        # Loads that differ only in what this generator has no option for are run once.
        done: dict[str, Report] = {}
        warm_up = self.options.warm_up * (JVM_FACTOR if self.driver.jvm_share else 1)
        for load in (load for load in loads if CURRENT.get(system, system) in BY_AMQP or not load.is_amqp1):
            begun, work = time.monotonic(), str(self.driver.arguments(system, load))
            if work not in done:
                done[work] = self.attempt(system, load, Span(self.name(), warm_up, self.options.seconds * load.spans))
            self.record(system, load.key, done[work], begun)

    def run_tool(self, system: str, load: ToolLoad, rounds: int) -> None:
        begun = time.monotonic()
        try:
            for report in ToolRun(self.driver, self.options, load, self.name()).run(rounds):
                self.record(system, load.key, report, begun)
                begun = time.monotonic()
        except ERRORS as error:
            print(f"{system} {load.key}: {error}", flush=True)
            self.record(system, load.key, {"missing": TIMED_OUT if isinstance(error, TimeoutError) else FAILED}, begun)
            # Its generator may be in the middle of the load.
            self.driver.close()

    def measure_memory(self, system: str) -> None:
        for key, pause_s in ((MEMORY_AT_ONCE, 0), (MEMORY, MEMORY_PAUSE_S)):
            time.sleep(pause_s)
            memory = {"rss_mib": round(resident_kib(self.driver.cluster.process_ids()) / 1024)}
            self.record(system, key, memory, time.monotonic())

    def run_faults(self, system: str, fault: str) -> None:
        deadline = time.monotonic() + self.options.kills_limit
        for _ in range(self.options.kills):
            begun = time.monotonic()
            report = self.attempt(system, SINGLE, Span(self.name(), self.options.warm_up, KILL_SPAN_S, fault))
            self.record(system, fault, report, begun)
            if time.monotonic() > deadline:
                return

    def record(self, system: str, key: str, report: Report, begun: float) -> None:
        self.systems[system]["reports"].setdefault(key, []).append(report)
        self.recorded.add((system, key))
        print(f"{system:12}{key:19}{time.monotonic() - begun:4.0f} s  {summary(report)}", flush=True)

    def attempt(self, system: str, load: Load, span: Span) -> Report:
        arguments = self.driver.arguments(system, load)
        if arguments is None:
            return {"missing": NO_COUNTERPART}
        self.recover()
        os.sync()
        report: Report = {}
        try:
            self.follow(arguments, span, report)
        except ERRORS as error:
            print(f"{system} {load.key}: {error}", flush=True)
            # A result stands if only deleting the queues has failed.
            if not report:
                return {"missing": TIMED_OUT if isinstance(error, TimeoutError) else FAILED}
        if not load.consumers:
            report.pop("received_per_s", None)
        if not report or report.get("lost") or report.get("failed") or not rate(report):
            print(f"{system} {load.key}: messages were lost, or none got through: {report}", flush=True)
            return {"missing": FAILED}
        return report

    def recover(self) -> None:
        if self.victim:
            self.driver.restart(self.victim)
            self.victim = None

    def follow(self, arguments: list[str], span: Span, report: Report) -> None:
        """Runs a generator, acts on its lines, and puts its result into `report`."""
        generator = self.driver.launch(arguments, span)
        marks: list[counters.Reading] = []
        try:
            for line in generator.lines(span.warm_up + span.seconds + self.options.load_limit):
                is_begin = line.startswith(("begin", "1 s "))
                if span.fault and is_begin:
                    self.fail_leader(span, line)
                elif not span.fault and (line.startswith("begin") or line == "end"):
                    marks.append((counters.read_all if marks else counters.read_first)(self.driver.cluster))
                elif line.startswith("{") and '"confirmed_per_s"' in line:
                    report.update(json.loads(line))
                    # Otherwise, deleting the queues would wait for the node.
                    self.kill_vanished()
                    if marks and report["confirmed_per_s"]:
                        report.update(marks[1].per_message(marks[0], report["confirmed_per_s"]))
        except BaseException:
            generator.kill()
            raise
        finally:
            self.kill_vanished()
        if span.fault and not self.victim:
            report.clear()
            raise RuntimeError("no leader was killed")

    def fail_leader(self, span: Span, line: str) -> None:
        begun = time.monotonic()
        time.sleep(KILL_AFTER_S)
        leader = self.driver.leader(span, line)
        if time.monotonic() - begun > KILL_SPAN_S / 2:
            raise RuntimeError("the leader was found too late to kill it within the span")
        if span.fault == VANISH:
            self.vanished = leader
            vanishing.vanish(self.driver.process_id(leader))
        else:
            self.driver.kill(leader)
        self.victim = leader

    def kill_vanished(self) -> None:
        if self.vanished:
            self.victim, self.vanished = self.vanished, None
            vanishing.restore_network()
            self.driver.kill(self.victim)

    def name(self) -> str:
        return f"load{next(self.numbers)}"


def chosen(named: list[str]) -> list[Load]:
    return [load for load in LOADS if (load.key in named if named else not load.is_optional)]


def chosen_tools(system: str, named: list[str]) -> list[ToolLoad]:
    loads = [load for load in ALL_TOOL_LOADS if load.key in named] if named else TOOL_LOADS
    return [load for load in loads if CURRENT.get(system, system) in load.systems]
