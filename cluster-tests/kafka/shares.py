"""Runs Java's share consumer with dead letters, a filter and order by key, while leaders are killed."""

import subprocess
from pathlib import Path

from apache import SERVERS, Java
from harness import KILLS, Killer, Skein, wait_until

LIMIT_S = 180


def run(cluster: Skein, command_line: Path, java: Java) -> bool:
    log = cluster.log("shares")

    def wait_for_progress() -> None:
        before = log.read_text().count("round\n")
        wait_until("a round", lambda: log.read_text().count("round\n") > before or client.poll() is not None, LIMIT_S)

    killer = Killer(cluster, command_line, wait_for_progress)
    for settings in (
        "dead",
        "jobs --partitions 2 --retention limits --dead-letter-queue dead",
        "keyed --partitions 2 --order-by-key --max-deliveries 100",
    ):
        killer.skein("queue", "create", *settings.split())
    killer.skein("group", "create", "jobs", "jobs", "--filter", 'not key = "SKIP"')
    with log.open("wb") as out:
        command = [*java.command("proof.Shares"), SERVERS]
        client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out, stderr=out)
    try:
        killer.run()
        client.communicate(b"\n", LIMIT_S)
    finally:
        client.kill()
        print("\n".join(log.read_text().splitlines()[-1 if client.returncode == 0 else -20 :]))
    left = killer.skein("group", "list", "jobs", "--json").splitlines()
    print(f"{KILLS} kills; native groups left after their share groups were deleted: {left}")
    return client.returncode == 0 and not left
