"""Calls the management API of either broker, checks its answers, and compares their fields and types."""

import base64
import json
import re
import time
from collections import defaultdict
from collections.abc import Sequence
from fnmatch import fnmatch
from http.client import HTTPConnection
from itertools import cycle
from pathlib import Path
from typing import Any

MANUAL = Path(__file__).parents[2] / "docs/operate/management-api.md"
STATISTICS_LIMIT_S = 15


class Api:
    """Each call goes to the next node, so every read also checks that a write is seen everywhere."""

    def __init__(self, ports: Sequence[int], is_skein: bool) -> None:
        self.ports = cycle(ports)
        self.is_skein = is_skein
        self.login = "guest:guest"
        self.location = ""
        self.call_count = 0
        self.faults: list[str] = []
        self.types: dict[str, set[str]] = defaultdict(set)

    def __call__(
        self, line: str, status: int, body: Any = None, like: Any = ..., lags: bool = False, **headers: str
    ) -> Any:
        """`line` is a method and a path. Only statistics may lag; RabbitMQ serves most reads from them."""
        lags = lags or (not self.is_skein and line.startswith("GET"))
        deadline = time.monotonic() + (STATISTICS_LIMIT_S if lags else 0)
        self.call_count += 1
        while True:
            got, answer = self.send(line, body, headers)
            if got == status and matches(like, answer):
                self.note(re.split("[ /?]", line)[1] if got < 400 else "error", answer)
                return answer
            if time.monotonic() >= deadline:
                self.faults.append(f"{line}: expected {status} {like}, got {got} {answer}"[:1500])
                print(f"FAILED on {'Skein' if self.is_skein else 'RabbitMQ'}: {self.faults[-1]}", flush=True)
                return answer
            time.sleep(0.2)

    def get(self, path: str, like: Any = ..., lags: bool = False) -> Any:
        return self(f"GET {path}", 200, like=like, lags=lags)

    def converge(self, path: str, body: dict[str, Any], like: Any = None) -> None:
        """As Terraform: what is missing is created, reads back as it was written, and can be written again."""
        self(f"GET {path}", 404)
        self(f"PUT {path}", 201, body)
        self.get(path, like or body)
        self(f"PUT {path}", 204, body)

    def delete(self, path: str) -> None:
        self(f"DELETE {path}", 204)
        self(f"GET {path}", 404)
        self(f"DELETE {path}", 404)

    def send(self, line: str, body: Any, headers: dict[str, str]) -> tuple[int, Any]:
        method, path = line.split(" ")
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        login = base64.b64encode(sent.pop("login", self.login).encode()).decode()
        sent |= {"authorization": f"Basic {login}", "content-type": "application/json"}
        connection = HTTPConnection("127.0.0.1", next(self.ports), timeout=120)
        connection.request(method, f"/api/{path}", body if isinstance(body, str | None) else json.dumps(body), sent)
        response = connection.getresponse()
        self.location, text = response.getheader("location", ""), response.read()
        connection.close()
        return response.status, json.loads(text or "null")

    def note(self, field: str, value: Any) -> None:
        for item in value if isinstance(value, list) else [value]:
            for name, inner in item.items() if isinstance(item, dict) else []:
                kinds = self.types[f"{field}.{name}"]
                kinds.update([] if inner is None else [type(inner).__name__.replace("float", "int")])
                self.note(f"{field}.{name}", inner)


def matches(like: Any, value: Any) -> bool:
    """An object may have more fields than `like`, and `...` stands for anything."""
    if isinstance(like, dict) and isinstance(value, dict):
        return all(name in value and matches(inner, value[name]) for name, inner in like.items())
    if isinstance(like, list) and isinstance(value, list):
        return len(like) == len(value) and all(map(matches, like, value))
    return like is ... or bool(like == value)


def compare(ours: dict[str, set[str]], theirs: dict[str, set[str]]) -> bool:
    """Whether common fields have the same types, and the manual has a reason for each field that one broker lacks."""
    rows = re.findall(r"^\|([^|]*)\|", MANUAL.read_text().partition("\n## Fields")[2], re.MULTILINE)
    explained = re.findall("`([^`]+)`", " ".join(rows))
    common = ours.keys() & theirs.keys()
    faults = [f"{f} is {ours[f]}, not {theirs[f]}" for f in sorted(common) if theirs[f] and ours[f] - theirs[f]]
    differing = [f for f in sorted(ours.keys() ^ theirs.keys()) if f.count(".") == 1 or f.rpartition(".")[0] in common]
    for field in differing:
        if not any(fnmatch(f".{field}", f"*.{pattern}") for pattern in explained):
            faults.append(f"only {'Skein' if field in ours else 'RabbitMQ'} has {field}")
    print(
        f"{len(common)} fields in common, {len(differing)} on one broker only, {len(faults)} faults", *faults, sep="\n"
    )
    return not faults
