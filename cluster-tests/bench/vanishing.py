"""Makes a node vanish as its host would: it stops, and no packet reaches or leaves its sockets."""

import os
import re
import signal
import subprocess

TABLE = "inet vanished"


def vanish(process_id: int) -> None:
    """Changes the packet filter, so it is only for the benchmark's own network namespace."""
    # First, so that it opens no more sockets. That alone would leave its kernel acking data and accepting connections.
    os.kill(process_id, signal.SIGSTOP)
    sockets = subprocess.check_output(["ss", "--tcp", "--all", "--numeric", "--processes"], text=True)
    rules = "".join(f"{rule}\n" for rule in drop_rules(sockets, process_id))
    if not rules:
        raise RuntimeError(f"process {process_id} has no sockets")
    # On input, because the sender learns of a packet that is dropped on output.
    nft(f"table {TABLE} {{\nchain input {{\ntype filter hook input priority 0\n{rules}}}\n}}\n")


def restore_network() -> None:
    nft(f"add table {TABLE}\ndelete table {TABLE}\n")


def drop_rules(sockets: str, process_id: int) -> list[str]:
    """Returns nftables rules for the process's sockets among those that `ss` has listed."""
    rules = []
    for own, other in re.findall(rf":(\d+) +\S+:(\d+|\*) .*\bpid={process_id},", sockets):
        if other == "*":
            rules += [f"tcp dport {own} drop", f"tcp sport {own} drop"]
        else:
            # Both ports, because connections of other processes may have the same local one.
            rules += [f"tcp sport {own} tcp dport {other} drop", f"tcp sport {other} tcp dport {own} drop"]
    return rules


def nft(script: str) -> None:
    subprocess.run(["nft", "--file", "-"], input=script, text=True, check=True)
