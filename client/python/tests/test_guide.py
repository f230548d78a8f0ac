"""Runs the manual's Python blocks that import skein. A `text` block directly after one is what it prints.

A block whose first line is a comment with a file name, such as `# worker.py`, is imported instead of run as the main
program, and the page's later blocks can import it. Functions whose names begin with `test_` are called.
"""

import asyncio
import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest
from nodes import Cluster

DOCS = Path(__file__).parents[3] / "docs"
PAGES = {
    f"{folder}/{path.name}": path.read_text(encoding="utf-8")
    for folder in ("learn", "build-services", "operate")
    for path in sorted((DOCS / folder).glob("*.md"))
    # It has a test of its own.
    if path.name != "tutorial.md"
}
EXAMPLE = re.compile(r"^```python\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.DOTALL | re.MULTILINE)
FILE_NAME = re.compile(r"# (\w+)\.py\b")
IMPORT = re.compile(r"^(?:import|from) (\w+)", re.MULTILINE)


@pytest.fixture(scope="module")
def fresh_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Not the shared one: the programs use fixed names, create users and invite a node."""
    with Cluster(tmp_path_factory.mktemp("guide"), node_count=3) as cluster:
        yield cluster


@pytest.mark.parametrize("page", [name for name, text in PAGES.items() if re.search("```(python|rust)", text)])
def test_the_programs_print_what_the_guide_shows(
    page: str,
    fresh_cluster: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("SKEIN_SERVERS", ",".join(fresh_cluster.servers))
    monkeypatch.chdir(tmp_path)
    examples = list(EXAMPLE.finditer(PAGES[page]))
    assert examples, "a page that shows Rust must show Python too"
    known = {"skein"}
    for example in examples:
        program, printed = example.groups("")
        named = FILE_NAME.match(program)
        module = ModuleType(named[1] if named else "__main__")
        if named:
            known.add(named[1])
            monkeypatch.setitem(sys.modules, named[1], module)
            Path(f"{named[1]}.py").write_text(program, encoding="utf-8")
        elif known.isdisjoint(IMPORT.findall(program)):
            continue
        # Tracebacks then have the page's line numbers.
        line = PAGES[page].count("\n", 0, example.start(1))
        exec(compile("\n" * line + program, DOCS / page, "exec"), vars(module))
        assert capsys.readouterr().out == printed, f"{page}:{line}"
        for name in re.findall(r"^(?:async )?def (test_\w+)", program, re.MULTILINE):
            if inspect.iscoroutine(result := getattr(module, name)()):
                asyncio.run(result)
        # As under pytest, what tests print is not shown.
        capsys.readouterr()
