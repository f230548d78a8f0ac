"""Generates the stubs from the schema whenever the package is built, or when this file is run."""

import os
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
    files = sorted(str(file) for file in (schema / PACKAGE).glob("*.proto"))
    if not files:
        raise FileNotFoundError(f"there is no schema in {schema}; build from Skein's repository, or from an sdist")
    target.mkdir(parents=True, exist_ok=True)
    (target / "__init__.py").touch()
    (target.parent / "__init__.py").touch()
    with tempfile.TemporaryDirectory(dir=target.parent) as out:
        outputs = [f"--{kind}_out={out}" for kind in ("python", "pyi", "grpc_python")]
        if protoc.main(["protoc", f"--proto_path={schema}", *outputs, *files]) != 0:
            raise RuntimeError(f"the schema in {schema} does not compile")
        for file in (Path(out) / PACKAGE).iterdir():
            os.replace(file, target / file.name)


if __name__ == "__main__":
    generate()
