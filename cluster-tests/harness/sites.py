"""Two clusters that share an archive, as its primary and its standby."""

import base64
import json
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import START_LIMIT_S, Skein, wait_until


class SecondSite(Skein):
    """The same node ids at other addresses."""

    grpc_base, http_base = 7110, 7210
    ports = (5682, 5683, 5684)
    kafka_ports = (9102, 9103, 9104)


@dataclass(frozen=True)
class Archive:
    node: Path
    command_line: Path
    # For the key and the settings.
    directory: Path
    # The lines of `[archive]`, without the key.
    lines: str

    def __post_init__(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / "archive.key").write_bytes(base64.b64encode(bytes(32)))
        (self.directory / "archive.toml").write_text(self.section())

    def section(self, standby: str = "") -> str:
        role = f"standby = '{standby}'\n" if standby else ""
        return f"[archive]\n{self.lines}\nkey_file = '{self.directory / 'archive.key'}'\n{role}"

    def command(self, *arguments: str) -> list[str]:
        return [str(self.node), "archive", "--config", str(self.directory / "archive.toml"), *arguments]

    def skein(self, site: Skein, *arguments: str) -> list[str]:
        servers = ",".join(f"127.0.0.1:{site.grpc_base + node}" for node in site.nodes)
        return [str(self.command_line), "--servers", servers, *arguments]

    def wait_archived(self, primary: Skein) -> None:
        """Waits until the archive has all that is confirmed."""
        now_ms, status = time.time() * 1000, self.skein(primary, "--json", "cluster", "status")
        wait_until("the archive", lambda: (output(status)["archive"]["restorable_at_ms"] or 0) > now_ms, pause_s=0.2)

    def wait_promotable(self, standby: Skein) -> None:
        def is_reported() -> bool:
            reports = output(self.command("list", "--json"))["standbys"]
            return len([it for it in reports if it["state_at_ms"] and not it["problem"]]) == len(standby.nodes)

        wait_until("the standby's reports", is_reported, pause_s=0.2)


def output(command: list[str]) -> Any:
    """Returns the JSON in a command's last line."""
    return json.loads(subprocess.check_output(command, timeout=START_LIMIT_S).splitlines()[-1])
