"""Compiles the Go and TypeScript blocks of the manual, and the first one of each library's README.

Each block is a whole file, in a directory that is named after its page and line. If its first line is a comment with a
file name, it gets that name, and the page's later blocks can use it.
"""

import json
import os
import re
import shutil
import subprocess

import pytest

from conftest import CLIENT

DOCS = CLIENT.parent / "docs"
PAGES = [
    path for folder in (".", "learn", "build-services", "operate") for path in sorted((DOCS / folder).glob("*.md"))
]


@pytest.mark.parametrize("language", ["go", "typescript"])
def test_the_blocks_compile(language, tmp_path):
    readme = CLIENT / language / "README.md"
    for page in [*PAGES, readme]:
        text, named = page.read_text(encoding="utf-8"), {}
        blocks = list(re.finditer(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE))
        for block in blocks[:1] if page == readme else blocks:
            line = text.count("\n", 0, block.start(1))
            directory = tmp_path / f"{page.parent.name}-{page.stem}-{line}"
            directory.mkdir()
            # Errors then have the page's line numbers.
            code = "\n" * line + block[1]
            if name := re.match(r"// ([\w.-]+\.(?:go|m?ts))\b", block[1]):
                named[name[1]] = code
            for file, content in files(language, name and name[1], code, named).items():
                (directory / file).write_text(content, encoding="utf-8")
    (vet if language == "go" else tsc)(tmp_path)


def files(language, name, code, named):
    if language == "typescript":
        return named | {name or "block.ts": code}
    # A Go package has one main function, so a program leaves out the earlier ones, and their tests.
    earlier = dict(named)
    if "\nfunc main()" in code:
        earlier = {file: text for file, text in named.items() if not re.search(r"\nfunc (main\(|Test)", text)}
    return earlier | {name or ("block_test.go" if "\nfunc Test" in code else "block.go"): code}


def vet(directory):
    module = (CLIENT / "go/go.mod").read_text().replace("module skein", "module manual")
    (directory / "go.mod").write_text(f'{module}\nrequire skein v0.0.0\nreplace skein => "{CLIENT / "go"}"\n')
    shutil.copy(CLIENT / "go/go.sum", directory)
    subprocess.run(["go", "vet", "./..."], cwd=directory, env=os.environ | {"CGO_ENABLED": "0"}, check=True)


def tsc(directory):
    library, modules = CLIENT / "typescript", directory / "node_modules"
    subprocess.run(["node", "prepare.js"], cwd=library, check=True)
    modules.mkdir()
    (modules / "skein-client").symlink_to(library)
    (modules / "@types").symlink_to(library / "node_modules/@types")
    options = {"rootDir": ".", "noEmit": True, "allowImportingTsExtensions": True}
    config = {"extends": str(library / "tsconfig.json"), "compilerOptions": options, "include": ["*/*"]}
    (directory / "tsconfig.json").write_text(json.dumps(config))
    (directory / "package.json").write_text('{"type": "module"}')
    subprocess.run([library / "node_modules/.bin/tsc"], cwd=directory, check=True)
