"""Generates commands.md from the `--help` of both programs and of all their commands."""

import re
import subprocess
from collections.abc import Iterator

from nodes import program

from markup import fence, inline, paragraph, sentence, table

OPENING = """\
# Commands

This page lists every command and option of [`skein`](#skein), the command line client, and of
[`skein-node`](#skein-node), the broker. Each command prints the same text when you add `--help`:

```sh
skein queue create --help
```

For an introduction, see [the command line](../build-services/command-line.md)."""

# The help of each command repeats these from that of the program.
REPEATED = ("Global options:", "For --servers, ")


def blocks() -> Iterator[str]:
    yield OPENING
    yield from command(program("SKEIN_BIN"), ["skein"])
    yield from command(program("SKEIN_NODE_BIN"), ["skein-node"])


def command(path: str, words: list[str]) -> Iterator[str]:
    # Without a terminal, COLUMNS decides where lines wrap.
    options = [*words, "--help"]
    ran = subprocess.run(
        options, executable=path, env={"COLUMNS": "1000"}, input="", capture_output=True, encoding="utf-8", check=True
    )
    about, rest = ran.stdout.split("\nUsage: ")
    usage, *sections = re.split(r"\n\n(?=\S)", rest.strip())
    yield f"{'#' * min(len(words) + 1, 4)} {' '.join(words)}"
    yield from prose(about)
    yield f"Usage: `{usage}`"
    children, arguments = [], []
    for section in sections:
        title, _, body = section.partition(":\n")
        rows = entries(body)
        if section.startswith(REPEATED):
            continue
        if not rows or title.startswith("Example"):
            yield from prose(section)
        elif rows[0][0][0].isalpha():
            names = [name for name, _ in rows if name != "help"]
            children += names
            links = (f"[`{name}`](#{'-'.join([*words, name])})" for name in names)
            yield f"{inline(title)}:\n" + ",\n".join(links)
        else:
            arguments += [
                (f"`{name}`", description(text))
                for name, text in rows
                if len(words) == 1 or name not in ("-h, --help", "-V, --version")
            ]
            # Arguments share the table of the options, which always follow them.
            if title != "Arguments":
                yield table(["Argument or option" if title == "Options" else inline(title), "Description"], arguments)
                arguments = []
    for child in children:
        yield from command(path, [*words, child])


def prose(text: str) -> Iterator[str]:
    """Indented lines are commands, with remarks after a gap."""
    for index, part in enumerate(re.split(r"(?m)(?:^Examples?:\n)?((?:^  .*\n?)+)", text)):
        if index % 2:
            yield fence("sh", re.sub(r"(?m)^( +\S.*?  +)(?=[^\s#])", r"\1# ", part))
        else:
            yield from map(paragraph, part.split("\n\n"))


def entries(body: str) -> list[tuple[str, str]]:
    """Splits a list into names and their texts, which stand beside or below them."""
    parts = re.split(r"(?m)^(?:  | {6}(?=--))(\S+(?: \S+)*)", body)
    return list(zip(parts[1::2], parts[2::2], strict=True))


def description(text: str) -> str:
    text = re.sub(r"(?m)^ +- ([\w-]+): +", r"\n`\1`: ", text)
    text = re.sub(r"\[env:\s+(\w+)=?\]", r"\n\nEnvironment: \1", text)
    note = r"\[(default|possible\s+values|alias(?:es)?):([^\]]*)\]"
    text = re.sub(note, lambda found: f"\n\n{found[1].capitalize()}:{found[2]}", text)
    return " ".join(map(sentence, re.split(r"\n\s*\n", text)))
