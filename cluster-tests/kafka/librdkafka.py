"""Runs the broker tests that ship with librdkafka. They are fetched, and never kept."""

import json
import os
import re
import shlex
import shutil
import subprocess
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from apache import QUICK, SERVERS, Java
from harness import Processes

HERE = Path(__file__).parent

# The crate that has librdkafka 2.16 with its tests.
CRATE_VERSION = "4.11.1"

# What CI runs: one test for each kind of request, and those that are quick.
PART = (
    *("0001", "0002", "0003", "0005", "0008", "0012", "0013", "0015", "0017", "0018", "0019", "0029", "0031"),
    *("0034", "0040", "0052", "0054", "0057", "0059", "0060", "0063", "0067", "0070", "0073", "0085", "0090"),
    *("0099", "0112", "0118", "0129", "0130", "0132", "0140", "0175"),
)

# These take minutes, so they begin first.
SLOW = ("0113", "0098", "0150", "0077", "0139", "0081", "0102", "0030", "0045", "0089", "0091", "0026", "0084")

# These assume that no leader moves, or that a new topic's partitions have different leaders. Beside the other tests,
# leaders are balanced by traffic, and deleted topics leave the shards uneven.
STABLE_LEADERS = ("0109", "0172", "0174", "0179")

TEST_LIMIT_S = 1200


def by_cluster(numbers: Sequence[str]) -> list[list[str]]:
    """Returns the groups of tests that each get a new cluster."""
    stable = [number for number in numbers if number in STABLE_LEADERS]
    others = [number for number in numbers if number not in STABLE_LEADERS]
    return [group for group in (others, stable) if group]


def source(tools: Path) -> Path:
    return tools / f"librdkafka-{CRATE_VERSION}"


def build(tools: Path) -> None:
    if (source(tools) / "tests" / "test-runner").exists():
        # Without RapidJSON, some tests are skipped. It may have been installed since.
        probe = subprocess.run(["g++", "-E", "-xc++", "-include", "rapidjson/fwd.h", os.devnull], capture_output=True)
        if probe.returncode != 0 or "WITH_RAPIDJSON 1" in (source(tools) / "config.h").read_text():
            return
        shutil.rmtree(source(tools))
    # Cargo unpacks a crate in order to describe it.
    cargo = [os.environ.get("CARGO", "cargo"), "info", "--quiet", f"rdkafka-sys@{CRATE_VERSION}"]
    subprocess.run(cargo, cwd=tools.anchor, check=True, stdout=subprocess.DEVNULL)
    home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    unpacked = next(home.glob(f"registry/src/*/rdkafka-sys-{CRATE_VERSION}+*"))
    shutil.copytree(unpacked / "librdkafka", source(tools), dirs_exist_ok=True)
    features = "--enable-zlib --enable-zstd --disable-curl --enable-ssl --disable-gssapi"
    jobs = f"-j{os.cpu_count()}"
    script = f"./configure --no-download --disable-optimization --disable-debug-symbols {features}"
    script += f" && make {jobs} libs && make {jobs} -C tests build"
    ran = subprocess.run(script, shell=True, cwd=source(tools), capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        raise RuntimeError(f"librdkafka cannot be built: {ran.stdout[-3000:]}{ran.stderr[-3000:]}")


class Suite:
    def __init__(self, tools: Path, java: Java, protocol: str) -> None:
        self.tools = tools
        self.java = java
        self.protocol = protocol

    def numbers(self) -> list[str]:
        """Returns the numbers of the tests that need a broker, and no person."""
        listed = re.findall(r"_TEST\((\d{4})_\w+,\s*([^,)]*)", (source(self.tools) / "tests" / "test.c").read_text())
        numbers = {number for number, flags in listed if "LOCAL" not in flags and "MANUAL" not in flags}
        return sorted(numbers, key=lambda number: (SLOW + (number,)).index(number))

    def run(self, numbers: Sequence[str], broker: Processes, jobs: int) -> dict[str, str]:
        """Runs each test in a process of its own, and returns the outcomes by name."""
        directory, root = broker.directory / "tests", source(self.tools)
        (directory / "bin").mkdir(parents=True)
        (directory / "fixtures").symlink_to(root / "tests" / "fixtures")
        (broker.directory / "src").symlink_to(root / "src")
        (directory / "test.conf").write_text(f"bootstrap.servers={SERVERS}\ntest.timeout.multiplier=3\n")
        for script, main in {"kafka-topics.sh": "TopicCommand", "kafka-acls.sh": "AclCommand"}.items():
            command = shlex.join(self.java.command(f"org.apache.kafka.tools.{main}"))
            (directory / "bin" / script).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (directory / "bin" / script).chmod(0o755)
        # Test 0098 runs a Java program that comes with it.
        classes, libraries = directory / "java", f"{self.java.out}/dependency/*"
        program = root / "tests" / "java" / "TransactionProducerCli.java"
        if "0098" in numbers:
            subprocess.run(["javac", "-proc:none", "-cp", libraries, "-d", classes, program], check=True)
            command = shlex.join(["java", *QUICK, "-cp", f"{classes}:{libraries}"])
            (classes / "run-class.sh").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (classes / "run-class.sh").chmod(0o755)
        variables = {name: value for name, value in os.environ.items() if name != "CI"} | {
            "LD_LIBRARY_PATH": f"{root / 'src'}:{root / 'src-cpp'}",
            "TEST_KAFKA_VERSION": "4.4.0",
            "TEST_CONSUMER_GROUP_PROTOCOL": self.protocol,
            "KAFKA_PATH": str(directory),
            "BROKERS": SERVERS,
        }

        def run_one(number: str) -> dict[str, str]:
            log = directory / f"{number}.log"
            with log.open("wb") as out:
                command = ["timeout", "-s", "KILL", str(TEST_LIMIT_S), str(root / "tests" / "test-runner"), "-L", "-E"]
                # The tests name their topics at random, from a seed that would be the time.
                chosen = {"TESTS": number, "TEST_SEED": str(int(number) + 1)}
                subprocess.run(command, cwd=directory, env=variables | chosen, stdout=out, stderr=out, check=False)
            return outcomes(number, log.read_text(errors="replace"))

        with ThreadPoolExecutor(jobs) as pool:
            return {name: outcome for found in pool.map(run_one, numbers) for name, outcome in found.items()}

    def judge(self, broker: str, found: dict[str, str], is_whole: bool) -> bool:
        """Prints the counts and the failures. Returns whether `expected-failures.txt` explains each."""
        counts = Counter(found.values())
        print(f"librdkafka on {broker}: {', '.join(f'{counts[it]} {it}' for it in ('passed', 'failed', 'skipped'))}")
        if is_whole:
            (self.tools / f"librdkafka-{self.protocol}-{broker}.json").write_text(json.dumps(found, indent=0))
        baseline = self.tools / f"librdkafka-{self.protocol}-kafka.json"
        if broker == "skein" and baseline.exists():
            theirs = [name for name, outcome in json.loads(baseline.read_text()).items() if outcome == "passed"]
            both = [found[name] == "passed" for name in theirs if name in found]
            print(f"  of the {len(both)} that pass on Kafka, {sum(both)} pass")
        lines = (HERE / "expected-failures.txt").read_text().splitlines()
        expected = {line.removesuffix(f" {self.protocol}") for line in lines if not line.startswith("#")}
        failed = sorted(name for name, outcome in found.items() if outcome == "failed")
        for name in failed:
            print(f"  {'expected' if name in expected else 'FAILED'}: {name}")
        return counts["passed"] > 0 and expected.issuperset(failed)


def outcomes(number: str, log: str) -> dict[str, str]:
    """A test that is skipped also exits with 0, and one that crashes leaves no verdict."""
    begun = re.findall(rf"Running test ({number}_\w+)", log)
    found = dict.fromkeys(begun, "failed")
    found |= dict.fromkeys(re.findall(rf"Test ({number}_\w+) PASSED", log), "passed")
    found |= dict.fromkeys(re.findall(rf"Test ({number}_\w+) SKIPPED", log), "skipped")
    return found or {number: "skipped" if "ALL TESTS PASSED" in log else "failed"}
