"""Turns the plain text of comments and help into Markdown."""

import re
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# Code spans, the paths of pages, and what is code without being marked: options, variables, URLs and settings.
CODE = re.compile(
    r"(`[^`]+`|\b(?:docs|deploy)/[\w/-]+\.md|(?<![\w-])--[a-z][\w-]*|\$?\b[A-Z]+_[A-Z_]+\b|\b\w+://\S*[\w/]"
    r"|\[[a-z.]+\]|\{\w+\}|(?<!\S)(?:[a-z.]+_|(?:amqp|auth|cluster|http|kafka|listen|runtime|tls)\.)\w+)"
)


def read(path: str | Path) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


def inline(text: str) -> str:
    """Returns one line that renders as the text reads."""
    parts = CODE.split(" ".join(text.split()))
    parts[::2] = [re.sub(r"([\\*<\[\]~$&]|\b_|_\b)", r"\\\1", part) for part in parts[::2]]
    parts[1::2] = [link(part) if part.endswith(".md") else f"`{part.strip('`')}`" for part in parts[1::2]]
    return "".join(parts)


def link(page: str) -> str:
    return f"[{Path(page).name}]({f'../../{page}'.replace('../docs/', '')})"


def sentence(text: str) -> str:
    text = text.strip()
    return text if not text or text.endswith((".", ":")) else f"{text}."


def paragraph(text: str) -> str:
    return textwrap.fill(inline(sentence(text)), 120, break_long_words=False, break_on_hyphens=False)


def fence(language: str, text: str) -> str:
    return f"```{language}\n{textwrap.dedent(text).strip()}\n```"


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a table of plain-text cells, or nothing if there are no rows."""
    body = [[inline(cell).replace("|", r"\|") for cell in row] for row in rows]
    return "\n".join(f"| {' | '.join(row)} |" for row in [heads, ["---"] * len(heads), *body]) if body else ""
