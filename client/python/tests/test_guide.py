"""Runs the Python programs of docs/guide as they are written. The `text` block after each is what it prints."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from nodes import Cluster

GUIDE = Path(__file__).parents[3] / "docs" / "guide"
PAGES = {path.name: path.read_text(encoding="utf-8") for path in sorted(GUIDE.iterdir())}
EXAMPLE = re.compile(r"^```python\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.DOTALL | re.MULTILINE)


@pytest.fixture(scope="module")
def fresh_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Not the shared one: the programs use fixed names, create users and invite a node."""
    with Cluster(tmp_path_factory.mktemp("guide"), node_count=3) as cluster:
        yield cluster


@pytest.mark.parametrize("page", [name for name, text in PAGES.items() if re.search("```(python|rust)", text)])
def test_the_programs_print_what_the_guide_shows(
    page: str, fresh_cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SKEIN_SERVERS", ",".join(fresh_cluster.servers))
    examples = list(EXAMPLE.finditer(PAGES[page]))
    assert examples, "a page that shows Rust must show Python too"
    for example in examples:
        program, printed = example.groups("")
        # Tracebacks then have the page's line numbers.
        padding = "\n" * PAGES[page].count("\n", 0, example.start(1))
        exec(compile(padding + program, GUIDE / page, "exec"), {"__name__": "__main__"})
        assert capsys.readouterr().out == printed
