"""Measures the archive on MinIO, at the default interval: its cost, a promotion, and reads from the bucket.

`cargo xtask bench --archive` runs all parts, and `--archive cost,reads` only those.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from apache import SERVERS
from drivers import Programs
from harness import START_LIMIT_S, Processes, Skein, answers, wait_until
from sites import Archive, SecondSite, output

ADDRESS, USER, PASSWORD = "127.0.0.1:9000", "skein", "seven-geese"

# Each load spans two cuts.
STEADY = "--rate 1000 --seconds 10"
PIPELINED = "--size 100 --window 4096 --seconds 10"

PROMOTED_MIB = (32, 320)
READ_MIB = 256
# Written after the part that is read: it takes the place of that part in the log's cache, and may stay local.
FILLER_MIB = 48
SMALL_CACHE = "[log]\ncache_bytes = 33554432\n"


@contextmanager
def bucket(programs: Programs) -> Iterator[tuple[Archive, Processes]]:
    """Yields an empty archive, and its server. The directory stays after a failure."""
    scratch = Path(tempfile.mkdtemp(prefix="skein-bench-"))
    (scratch / "minio/data/backups").mkdir(parents=True)
    (scratch / "login").write_text(f"aws_access_key_id = {USER}\naws_secret_access_key = {PASSWORD}\n")
    lines = f"url = 's3://backups/bench'\nendpoint = 'http://{ADDRESS}'\ncredentials_file = '{scratch}/login'"
    variables = {"HOME": str(scratch), "MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "MINIO_CI_CD": "on"}
    variables |= dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
    with Processes(scratch / "minio") as server:
        # It stands for a store on other machines, so the nodes go first.
        server.spawn("minio", ["nice", "-n19", "minio", "server", "--quiet", "--address", ADDRESS, "data"], variables)
        wait_until("MinIO", lambda: answers(f"http://{ADDRESS}/minio/health/cluster"))
        yield Archive(programs.node, programs.command_line, scratch, lines), server
    shutil.rmtree(scratch)


def fill(archive: Archive, site: Skein, topic: str, mib: int, config: dict[str, str]) -> None:
    """Creates a topic with messages of 1 KiB that cannot be compressed."""
    admin = AdminClient({"bootstrap.servers": SERVERS})
    admin.create_topics([NewTopic(topic, 1, config=config)])[topic].result(START_LIMIT_S)
    one_line = bytes.maketrans(b"\r\n", b"rn")
    with tempfile.TemporaryFile() as lines:
        lines.writelines(os.urandom(1024).translate(one_line) + b"\n" for _ in range(mib * 1024))
        lines.seek(0)
        subprocess.run(archive.skein(site, "publish", topic), stdin=lines, stdout=subprocess.DEVNULL, check=True)


def report(title: str, pairs: list[tuple[float, float]]) -> None:
    ratios = [first / second for first, second in pairs]
    first, second = (median(values) for values in zip(*pairs, strict=True))
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    print(f"{title}: {first:,.1f} against {second:,.1f}; ratio {median(ratios):.2f} ({spread})", flush=True)


def loads(programs: Programs, is_on: bool) -> tuple[float, float]:
    """Returns the pipelined rate, and the p99 of confirms under the steady load."""
    with bucket(programs) as (archive, _):
        sections = programs.sections() + (archive.section() if is_on else "")
        with Skein(programs.node, archive.directory / "east", sections=sections) as east:
            if is_on:
                archive.wait_archived(east)
            os.sync()
            steady, pipelined = (output(archive.skein(east, "bench", *load.split())) for load in (STEADY, PIPELINED))
            if is_on:
                # An archive that falls behind costs less.
                print("after the loads:", output(archive.skein(east, "--json", "cluster", "status"))["archive"])
    return pipelined["confirmed_per_s"], steady["confirm_ms"]["p99"]


def cost(programs: Programs, rounds: int) -> None:
    pairs = [{is_on: loads(programs, is_on) for is_on in (turn % 2 == 0, turn % 2 == 1)} for turn in range(rounds)]
    for place, title in enumerate(("Pipelined, 100 B, messages/s", "p99 of confirms at 1,000/s, ms")):
        report(f"{title}, archive on against off", [(pair[True][place], pair[False][place]) for pair in pairs])


def promote(archive: Archive, standby: Skein, *arguments: str) -> float:
    """Returns the seconds from the command to the first confirm."""
    # A short timeout keeps the client's back-off out of the result.
    publish, begun = archive.skein(standby, "--timeout", "250ms", "publish", "kept", "probe"), time.monotonic()
    with subprocess.Popen(archive.command("promote", *arguments), stdout=subprocess.DEVNULL) as command:
        wait_until("a confirm", lambda: bool(command.poll()) or succeeds(publish), pause_s=0.01)
        seconds = time.monotonic() - begun
    if command.returncode:
        raise RuntimeError("the promotion has failed")
    return seconds


def succeeds(command: list[str]) -> bool:
    return subprocess.run(command, capture_output=True).returncode == 0


def promotion(programs: Programs, _rounds: int) -> None:
    node, own = programs.node, programs.sections()
    for mib in PROMOTED_MIB:
        with bucket(programs) as (archive, _):
            with Skein(node, archive.directory / "east", sections=own + archive.section()) as east:
                fill(archive, east, "kept", mib, {})
                archive.wait_archived(east)
            shutil.rmtree(east.directory)
            with SecondSite(node, archive.directory / "west", sections=own + archive.section("west")) as west:
                archive.wait_promotable(west)
                forced = promote(archive, west, "west", "--force")
                with Skein(node, east.directory, sections=own + archive.section("east")) as east:
                    archive.wait_promotable(east)
                    handed_over = promote(archive, east, "east")
        print(f"Promotion with {mib} MiB: {forced:.2f} s forced, {handed_over:.2f} s handed over", flush=True)


def written_mib(server: Processes) -> float:
    return int(re.findall(r"wchar: (\d+)", Path(f"/proc/{server.process_ids()[0]}/io").read_text())[0]) / 2**20


def read(site: Skein, server: Processes, topic: str, group: str) -> float:
    """Returns the MiB/s of one librdkafka consumer, without the page cache."""
    site.evict_data()
    server.evict_data()
    consumer = Consumer({"bootstrap.servers": SERVERS, "group.id": group, "fetch.queue.backoff.ms": 10})
    consumer.list_topics(topic, START_LIMIT_S)
    before_mib, begun, count = written_mib(server), time.monotonic(), 0
    consumer.assign([TopicPartition(topic, 0, 0)])
    while count < READ_MIB * 1024:
        if not (records := consumer.consume(1024, START_LIMIT_S)) or records[-1].error():
            raise RuntimeError(f"{topic} cannot be read")
        count += len(records)
    seconds, sent_mib = time.monotonic() - begun, written_mib(server) - before_mib
    consumer.close()
    print(f"{topic}: {READ_MIB} MiB in {seconds:.2f} s, while MinIO wrote or sent {sent_mib:.0f} MiB")
    return READ_MIB / seconds


def reads(programs: Programs, rounds: int) -> None:
    with bucket(programs) as (archive, server):
        sections = programs.sections() + SMALL_CACHE + archive.section()
        with Skein(programs.node, archive.directory / "east", sections=sections) as east:
            mib, cold = READ_MIB + FILLER_MIB, server.directory / "data/backups/bench/cold"
            fill(archive, east, "cold", mib, {"remote.storage.enable": "true", "local.retention.bytes": "0"})
            fill(archive, east, "local", mib, {})
            wanted = (READ_MIB + FILLER_MIB // 2) << 20
            wait_until("the uploads", lambda: sum(it.stat().st_size for it in cold.rglob("*")) > wanted, pause_s=0.5)
            archive.wait_archived(east)
            groups = (f"readers-{turn}" for turn in range(rounds))
            pairs = [(read(east, server, "cold", g), read(east, server, "local", g)) for g in groups]
    report("One consumer, MiB/s, bucket against local disk", pairs)


PARTS = {"cost": cost, "promotion": promotion, "reads": reads}


def run(programs: Programs, parts: list[str], rounds: int) -> None:
    if not shutil.which("minio"):
        sys.exit("minio is not on the path; conda-forge has it as minio-server")
    for part in parts:
        PARTS[part](programs, rounds)
