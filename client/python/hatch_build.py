"""Generates the stubs from the schema whenever the package is built, or when this file is run."""

import os
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

HERE = Path(__file__).resolve().parent
PACKAGE = "skein/broker/v1"


class GenerateStubs(BuildHookInterface):  # type: ignore[type-arg]  # Its parameters differ between releases.
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        # An sdist has the stubs and the licence, and no schema.
        if not (HERE / "PKG-INFO").exists():
            generate()
        licence = HERE / "LICENSE" if (HERE / "PKG-INFO").exists() else HERE.parent.parent / "LICENSE"
        build_data["force_include"][str(licence)] = "LICENSE" if self.target_name == "sdist" else "skein/LICENSE"


def generate() -> None:
    """Replaces each file at once, so that builds and checks can run at the same time."""
    schema, target = HERE.parent.parent / "proto" / "schema", HERE / "src" / PACKAGE
    if not any((schema / PACKAGE).glob("*.proto")):
        raise FileNotFoundError(f"there is no schema in {schema}; build from Skein's repository, or from an sdist")
    target.mkdir(parents=True, exist_ok=True)
    (target / "__init__.py").touch()
    (target.parent / "__init__.py").touch()
    # On the target's file system, but outside src, where another build would pack these files as they vanish.
    with tempfile.TemporaryDirectory(dir=HERE, prefix=".stubs", suffix="_cache") as out:
        copy = shutil.copytree(schema, Path(out) / "schema")
        track_presence(copy / PACKAGE / "queues.proto")
        files = sorted(str(file) for file in (copy / PACKAGE).glob("*.proto"))
        outputs = [f"--{kind}_out={out}" for kind in ("python", "pyi", "grpc_python")]
        if protoc.main(["protoc", f"--proto_path={copy}", *outputs, *files]) != 0:
            raise RuntimeError(f"the schema in {schema} does not compile")
        for file in (Path(out) / PACKAGE).iterdir():
            os.replace(file, target / file.name)


def track_presence(queues: Path) -> None:
    """Makes the fields of `QueueSettings` optional, so that `update_queue` can tell False and 0 from unset.

    They are the same on the wire. The schema itself cannot change, because that would change the types of other stubs.
    """
    before, start, rest = queues.read_text("utf-8").partition("message QueueSettings {")
    fields, end, after = rest.partition("\n}")
    fields = re.sub(r"^  (?=\w+ \w+ = \d+;)", "  optional ", fields, flags=re.MULTILINE)
    queues.write_text(before + start + fields + end + after, "utf-8")


if __name__ == "__main__":
    generate()
