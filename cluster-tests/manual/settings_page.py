"""Generates settings.md from deploy/node.example.toml, and checks that the file has every setting.

A test in node/config/src/lib.rs checks the defaults.
"""

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field

from nodes import program

from markup import fence, paragraph, read, table

SOURCE = "deploy/node.example.toml"

OPENING = """\
# Settings

This page lists every setting of a node's configuration file. For the settings of a queue, see
[`skein queue create`](commands.md#skein-queue-create).

Most settings are optional. This is a complete `node.toml` for the first of three nodes on one machine:"""

USE = """\
Check the file and the files that it names, and then start the node:

```sh
skein-node run --check --config node.toml
skein-node run --config node.toml
```

[`skein-node init`](commands.md#skein-node-init) writes such files for a cluster with TLS and logins. Some defaults
depend on the node's memory, and are given in [budgets](../operate/limits.md#memory)."""

# A comment, and the header or setting below it, which may be commented out.
ENTRY = re.compile(r"((?:^#.*\n)*?)^(# )?(?:(\[+[\w.]+\]+)|(\w+) = (\[\n(?:.*\n)*?\]|.*?)(  # example)?)$", re.M)


@dataclass
class Section:
    header: str
    about: str
    names: set[str] = field(default_factory=set)
    rows: list[list[str]] = field(default_factory=list)


def blocks() -> Iterator[str]:
    text = read(SOURCE)
    sections = parse(text)
    check_complete(sections)
    written = re.sub(r"(?m)^(#.*)?\n", "", text)
    without_empty_sections = re.sub(r"(?m)^\[.*\n(?=\[|\Z)", "", written)
    yield from (OPENING, fence("toml", without_empty_sections.replace("\n[", "\n\n[")), USE)
    for section in sections.values():
        yield f"## `{section.header}`" if section.header else "## Top level"
        yield paragraph(section.about)
        yield table(["Setting", "Description"], section.rows)


def parse(text: str) -> dict[str, Section]:
    section = Section("", "")
    sections = {"": section}
    for comment, commented_out, header, name, value, example in ENTRY.findall(text):
        comment = re.sub(r"(?m)^#", "", comment)
        if header:
            section = sections[header.strip("[]")] = Section(header, comment)
            continue
        section.names.add(name)
        kind = "Default" if commented_out and not example else "Example"
        if comment:
            section.rows.append([f"`{name}`", comment if "\n" in value else f"{comment} {kind}: `{value}`."])
        else:
            # It shares the comment of the setting before it.
            names, described = section.rows.pop()
            section.rows.append([f"{names}, `{name}`", f"{described.removesuffix('.')} and `{value}`."])
    return sections


def check_complete(sections: dict[str, Section]) -> None:
    for path, section in sections.items():
        listed = section.names | (sections["clients"].names if path == "listeners" else set())
        listed |= {other.rpartition(".")[2] for other in sections if other and other.rpartition(".")[0] == path}
        if differing := listed ^ accepted(section.header):
            sys.exit(f"{SOURCE} and the node disagree on {section.header or 'the top level'}: {sorted(differing)}")


def accepted(header: str) -> set[str]:
    """Returns the settings of a section, which the node lists when it refuses an unknown one."""
    with tempfile.NamedTemporaryFile("w") as file:
        print(f"{header}\nunknown = 1", file=file, flush=True)
        command = [program("SKEIN_NODE_BIN"), "run", "--check", "--config", file.name]
        refusal = subprocess.run(command, capture_output=True, text=True).stderr
    return set(re.findall(r"`(\w+)`", refusal.partition("unknown field `unknown`")[2]))
