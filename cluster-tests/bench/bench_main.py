"""Measures Skein beside its latest release, RabbitMQ, Kafka and NATS JetStream, and writes the tables and the chart.
`cargo xtask bench` runs this."""

import argparse
import dataclasses
import datetime
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import archive_bench
import cores
import drivers
import jetstream
import pages
import releases
from apache import Java
from harness import ISOLATED, allow_all_files, disk_mb_per_s, isolate, peer_program
from loads import ALL_TOOL_LOADS, BY_AMQP, CURRENT, LATEST_RELEASE, LOADS, SOLOS, SYSTEMS, Options
from measuring import Measurement, chosen_tools
from peer_tools import perf_test_jars
from results import FAILED, FAULTS, IDLE, MEMORY, TIMED_OUT, VANISH, Results, System, amend
from schedule import DEFAULT_SYSTEMS, turns, wanted_systems

ROOT = Path(__file__).parents[2]

MEMORY_MIB = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2**20
# Skein's log cache takes up to 1/64 of the memory. The margin is for shards that get less of the filler.
FILLER_MIB = max(512, MEMORY_MIB // 40)

DRIVERS: dict[str, Callable[[drivers.Programs, Path], drivers.Driver]] = {
    "skein": drivers.SkeinGrpc,
    "skein-amqp": drivers.SkeinAmqp,
    "skein-kafka": drivers.SkeinKafka,
    "rabbitmq": drivers.Rabbit,
    "kafka": drivers.Kafka,
    "kafka-fsync": drivers.Kafka,
    "nats": drivers.Nats,
    **dict.fromkeys(SOLOS, drivers.SkeinSolo),
}

# What a system needs in the tools' directory, and the program that installs it.
JARS = ("java/dependency", "mvn")
NEEDS = {
    "rabbitmq": ("rabbitmq-server/bin/rabbitmq-server", "micromamba"),
    "nats": ("nats/bin/nats-server", "go"),
    "skein-kafka": JARS,
    "kafka": JARS,
    "kafka-fsync": JARS,
}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask bench", description=__doc__)
    add = parser.add_argument
    loads = [*(load.key for load in LOADS), *(load.key for load in ALL_TOOL_LOADS), IDLE, MEMORY, *FAULTS]
    add("--systems", type=among(list(SYSTEMS)), default=[], help=f"only these, with commas: {', '.join(SYSTEMS)}")
    add("--loads", type=among(loads), default=[], help=f"only these, with commas: {', '.join(loads)}")
    for name, least, default, meaning in (
        ("--seconds", 1, 4, "the measured span of each load"),
        ("--warm-up", 0, 1, "seconds before each span; three times as many with a JVM"),
        ("--tool-seconds", 1, 8, "the measured span with a peer's tool, and the warm-up before it"),
        ("--cold-mib", 16, 1024, "the data of a cold read; each of three readers gets half as much"),
        ("--filler-mib", 1, FILLER_MIB, "what is written after that data; it must exceed a node's log cache"),
        ("--jvm-warm-up", 0, 300, "the most seconds for Kafka's rate to settle; its client alone gets a quarter"),
        ("--rounds", 1, 3, f"how often Skein runs in turn with {LATEST_RELEASE}, and the README's loads run"),
        ("--kills", 0, 3, "how often the leader of each system is killed, and how often its host vanishes"),
        ("--kills-limit", 0, 12, "seconds after which a system gets no further fault of a kind"),
        ("--load-limit", 1, 60, "seconds that a load may take beyond its span and warm-up"),
    ):
        add(name, type=at_least(least), default=default, metavar="N", help=f"{meaning} (default: {default})")
    add("--set", type=setting, action="append", default=[], help="for this tree's nodes, such as runtime.threads=2")
    add("--cores", action="store_true", help="measure only the serial parts of a node, and model 16 cores")
    parts = list(archive_bench.PARTS)
    add("--archive", type=among(parts), nargs="?", const=parts, help=f"measure only the archive: {', '.join(parts)}")
    add("--install", action="store_true", help="install missing peers, with micromamba, Maven and Go")
    add("--render", type=Path, metavar="FILE", help="measure nothing, and publish the results in this file")
    add("--only-failovers", action="store_true", help="with --render: keep the published results of all other loads")
    add("--results", type=Path, metavar="FILE", help="where the raw results go (default: bench.json among the tools)")
    add("--programs", type=Path, metavar="DIR", help="take skein-node, skein and amqp-load from here; build nothing")
    add("--node", type=Path, metavar="FILE", help="take this skein-node instead")
    add("--old", type=Path, metavar="DIR", help=f"take skein-node of {LATEST_RELEASE} from here")
    add("--tools", type=Path, metavar="DIR", help="where the peers are: rabbitmq-server/, java/ and nats/")
    options = parser.parse_args()
    if not (options.render or (options.programs and options.tools)):
        parser.error("give --programs and --tools, or --render")
    if options.only_failovers and not options.render:
        parser.error("--only-failovers needs --render")
    # Nodes run in directories of their own.
    vars(options).update({name: path.absolute() for name, path in vars(options).items() if isinstance(path, Path)})
    return options


def among(known: list[str]) -> Callable[[str], list[str]]:
    def names(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(known):
            raise argparse.ArgumentTypeError(f"there is no {unknown.pop()!r}; there are {', '.join(known)}")
        return text.split(",")

    return names


def setting(text: str) -> tuple[str, str]:
    if not (found := re.fullmatch(r"(\w+\.[\w.]+)=(.+)", text)):
        raise argparse.ArgumentTypeError("give section.key=value, with the value in TOML")
    return found[1], found[2]


def at_least(least: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"give at least {least}")
        return int(text)

    return number


def is_installed(system: str, options: argparse.Namespace) -> bool:
    if system in CURRENT:
        return options.old is not None and is_installed(CURRENT[system], options)
    return system not in NEEDS or bool((options.tools / NEEDS[system][0]).exists())


def prepare(options: argparse.Namespace) -> None:
    """Installs peers and builds their load generators, while there is still a network."""
    builds: dict[str, Callable[[], object]] = {
        "micromamba": lambda: peer_program(options.tools, "rabbitmq-server"),
        "mvn": Java(options.tools).build,
        "go": lambda: jetstream.build(options.tools),
    }
    for system in options.systems or DEFAULT_SYSTEMS:
        installer = NEEDS[system][1] if system in NEEDS else None
        if installer and shutil.which(installer) and (options.install or is_installed(system, options)):
            builds[installer]()
        if not is_installed(system, options):
            how = f"--install fetches it, with {installer} on the path" if installer else "--old names its programs"
            print(f"{system} is skipped: it is not installed; {how}", flush=True)
        elif system in BY_AMQP and any(load.method == "perf_test" for load in chosen_tools(system, options.loads)):
            jars = perf_test_jars(options.tools)
            if options.install and shutil.which("mvn"):
                jars.build()
            if not (jars.out / "built").exists():
                sys.exit("PerfTest is not installed; --install fetches it, with mvn on the path")


def machine(scratch: Path) -> dict[str, Any]:
    load_average = os.getloadavg()[0]
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    os.sync()
    rate = disk_mb_per_s(scratch)
    (scratch / "disk").unlink()
    return {
        "cpu": model[1] if model else platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(MEMORY_MIB / 1024),
        "kernel": ".".join(platform.release().split(".")[:2]),
        "file_system": subprocess.check_output(["df", "--output=fstype", scratch], text=True).split()[-1],
        "disk_mb_per_s": round(rate),
        "load_average": round(load_average, 2),
    }


def programs_of(system: str, options: argparse.Namespace) -> drivers.Programs:
    node, settings = options.node or options.programs / "skein-node", dict(options.set)
    if system in CURRENT:
        node, settings = options.old / "skein-node", {}
    if threads := SOLOS.get(CURRENT.get(system, system)):
        settings["runtime.threads"] = str(threads)
    return drivers.Programs(node, options.programs / "skein", options.programs / "amqp-load", options.tools, settings)


def measure(options: argparse.Namespace, scratch: Path, saved: Path) -> Results:
    settings = Options(**{field.name: getattr(options, field.name) for field in dataclasses.fields(Options)})
    wanted, begun = options.systems or DEFAULT_SYSTEMS, time.monotonic()
    results = Results(
        date=datetime.date.today().isoformat(),
        minutes=0,
        machine=machine(scratch),
        options=dataclasses.asdict(settings),
        release=LATEST_RELEASE,
        systems={},
        not_installed=[system for system in wanted if not is_installed(system, options)],
    )
    faults = [fault for fault in FAULTS if fault in (options.loads or FAULTS)]
    if VANISH in faults and not shutil.which("nft"):
        print(f"{VANISH} is skipped: it needs nft, of nftables, on the path", flush=True)
        faults.remove(VANISH)
    installed = [system for system in wanted_systems(options.systems) if is_installed(system, options)]
    for number, turn in enumerate(turns(installed, settings.rounds)):
        first = turn.systems[0]
        driver = DRIVERS[CURRENT.get(first, first)](programs_of(first, options), scratch / f"{number}-{first}")
        version = driver.version()
        found = {key: results["systems"].setdefault(key, System(version=version, reports={})) for key in turn.systems}
        Measurement(driver, settings, found).run(options.loads, faults if turn.has_faults else [], turn.tool_rounds)
        driver.delete_data()
        results["minutes"] = round((time.monotonic() - begun) / 60, 1)
        saved.write_text(json.dumps(results))
    return results


def published_with(failovers: Results) -> Results:
    results: Results = json.loads((ROOT / pages.PUBLISHED).read_text())
    try:
        amend(results, failovers)
    except ValueError as error:
        sys.exit(str(error))
    return results


def publish(results: Results) -> None:
    for path, text in pages.files(results, ROOT).items():
        (ROOT / path).write_text(text)
        print(f"wrote {path}")


def main() -> None:
    options = parse()
    if options.render:
        results = json.loads(options.render.read_text())
        return publish(published_with(results) if options.only_failovers else results)
    if ISOLATED not in os.environ:
        for programs in (programs_of(system, options) for system in ("skein", "old") if is_installed(system, options)):
            for program in (programs.node, programs.command_line):
                if not program.is_file():
                    sys.exit(f"there is no program {program}")
        if not (options.cores or options.archive):
            prepare(options)
        isolate()
    allow_all_files()
    if options.archive:
        programs = programs_of("skein", options)
        return archive_bench.run(programs, options.archive, options.rounds)
    if options.cores:
        programs = programs_of("skein", options)
        return cores.run(programs.node, programs.command_line, programs.sections(), options.seconds)
    scratch, saved = Path(tempfile.mkdtemp(prefix="skein-bench-")), options.results or options.tools / "bench.json"
    saved.parent.mkdir(parents=True, exist_ok=True)
    print(f"logs are in {scratch}, which stays after a failure; raw results go to {saved}", flush=True)
    results = measure(options, scratch, saved)
    tables = [draw(results) for draw in (pages.comparisons, pages.tool_cpu, pages.ratios)] + releases.tables(results)
    print(*(f"\n{table}\n" for table in tables if table.startswith("|")), sep="", end="")
    if options.systems or options.loads or options.set:
        print(f"\na part of a run is not published; --render {saved} does that, and --only-failovers keeps the rest")
    else:
        publish(results)
    reports = [report for system in results["systems"].values() for its in system["reports"].values() for report in its]
    if any(report.get("missing") in (FAILED, TIMED_OUT) for report in reports):
        sys.exit("some loads have failed")
    shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
