"""Prints the Rust API of a release as a listing for `node/tests/released_api`, which describes the format."""

import argparse
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from rustdoc import Crate, Item, Json, Printer, UnnameableError, exports

# The crates that users depend on. The first path to an item is the one by which the listing names it.
CRATES = ["skein_proto", "skein_amqp", "skein_kafka", "skein_coordinator", "skein_client", "skein_node"]

# rustdoc lists these for nearly every type, and no program relies on them.
IGNORED_TRAITS = set("Drop Freeze RefUnwindSafe StructuralPartialEq TrivialClone Unpin UnsafeUnpin UnwindSafe".split())

# The variables that stand for a function's parameters.
PARAMETERS = "abcdefghijklmnopqrstuvwxyz"

Modules = dict[str, list[tuple[str, Item | None]]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("docs", type=Path, help="the folder with rustdoc's JSON of all crates of the workspace")
    parser.add_argument("earlier", type=Path, nargs="*", help="listings whose lines need not be repeated")
    arguments = parser.parse_args()
    workspace: dict[str, Crate] = {}
    for path in arguments.docs.glob("skein*.json"):
        workspace[path.stem] = Crate(path, workspace)
    modules: Modules = {}
    for name in CRATES:
        collect(name, workspace[name].root, modules)
    public_paths: dict[tuple[str, int], str] = {}
    # A deprecated module has second names.
    for module in sorted(modules, key=lambda module: module in ("skein_node::api", "skein_node::formation")):
        for name, item in modules[module]:
            if item:
                public_paths.setdefault(item.key, f"{module}::{name}")

    listed = {each for path in arguments.earlier for each in read_listing(path)}
    print("const _: () = {")
    for module, names in modules.items():
        head = f"{{ use {module} as this;"
        print(head)
        for name, item in names:
            described = describe(name, item, Printer(item.crate, public_paths, module)) if item else []
            for line in (f"api!({line});" for line in list(described) or [f"use {name}"]):
                if (head, line) not in listed:
                    print(line)
        print("}")
    print("};")


def read_listing(path: Path) -> Iterator[tuple[str, str]]:
    """Yields each line with the one that opens its module."""
    head = ""
    for line in path.read_text().splitlines():
        head = line if line.startswith("{ use ") else head
        yield head, line


def collect(path: str, module: Item, modules: Modules) -> None:
    names = list(exports(module))
    modules[path] = [(name, item) for name, item in names if not item or item.kind != "module"]
    for name, item in names:
        if item and item.kind == "module":
            collect(f"{path}::{name}", item, modules)


def describe(name: str, item: Item, printer: Printer) -> Iterator[str]:
    """Yields the lines of an item. What has no public type is left out."""
    first_path = printer.public_paths[item.key]
    is_generic = bool(isinstance(item.inner, dict) and item.inner.get("generics", {}).get("params"))
    with suppress(UnnameableError):
        if item.kind == "function":
            yield from function(f"this::{name}", item, printer)
        elif item.kind == "constant":
            yield f"const this::{name}: {replace(printer, infers=True).type(item.inner['type'])}"
        elif item.kind == "type_alias" and not is_generic:
            yield f"type {name} = {printer.type(item.inner['type'])}"
        elif item.kind in ("struct", "enum") and first_path == f"{printer.module}::{name}":
            yield from data_type(name, item, printer)
        elif item.kind in ("struct", "enum") and not is_generic:
            yield f"type {name} = {first_path}"
        elif item.kind == "trait" and not is_generic and "tokio::io" not in printer.bounds(item.inner["bounds"]):
            yield from trait(name, item, printer)


def data_type(name: str, item: Item, printer: Printer) -> Iterator[str]:
    parameters, predicates = printer.generics(item.inner["generics"])
    printer = replace(printer, self_type=f"this::{name}")
    rest = ", .." if "non_exhaustive" in item.json["attrs"] else ""
    if item.kind == "enum":
        variants = item.children(item.inner["variants"])
        body = "{ " + ", ".join(f"{each.json['name']} {fields(each, printer)}" for each in variants) + rest + " }"
    else:
        body = fields(item, printer)
    impls = [impl for impl in item.children(item.inner["impls"]) if not impl.inner["blanket_impl"]]
    traits = implemented_traits(impls, printer)
    own = traits.pop(f"this::{name}", [])
    yield f"{generic(parameters, predicates)}{item.kind} {name} {body}" + (f": {' + '.join(own)}" if own else "")
    yield from (f"impl {type}: {' + '.join(bounds)}" for type, bounds in traits.items())
    # tonic's clients and servers follow from the schema, and would double the time that the listing takes to check.
    if not printer.module.endswith(("_client", "_server")) or printer.module == "skein_client":
        for impl in (impl for impl in impls if not impl.inner["trait"]):
            yield from members(name, impl, printer)


def fields(item: Item, printer: Printer) -> str:
    kind = item.inner["kind"]
    named = kind.get("plain") or kind.get("struct") or {} if isinstance(kind, dict) else {}
    ids = named.get("fields") or (kind.get("tuple", []) if isinstance(kind, dict) else [])
    printer = replace(printer, infers=True)
    listed = [f"{field.json['name']}: {printer.type(field.inner)}" for field in item.children(ids)]
    if named.get("has_stripped_fields") or None in ids or "non_exhaustive" in item.json["attrs"]:
        listed.append("..")
    return "{ " + ", ".join(listed) + " }" if listed else "{}"


def implemented_traits(impls: list[Item], printer: Printer) -> dict[str, list[str]]:
    """Returns the traits of each type that these implement without parameters, as `From<Error>` for `Status`."""
    traits: dict[str, list[str]] = {}
    for impl in (each.inner for each in impls):
        if impl["trait"] and not (impl["is_negative"] or impl["generics"]["params"]):
            with suppress(UnnameableError):
                if impl["trait"]["path"].rpartition("::")[2] not in IGNORED_TRAITS:
                    type, bound = printer.type(impl["for"]), re.sub("&(?!')", "&'static ", printer.path(impl["trait"]))
                    traits.setdefault(type, []).append(bound)
    return {type: sorted(bounds) for type, bounds in traits.items()}


def members(name: str, impl: Item, printer: Printer) -> Iterator[str]:
    printer = replace(printer, self_type=printer.type(impl.inner["for"]))
    for member in impl.children(impl.inner["items"]):
        path = f"this::{name}::{member.json['name']}"
        with suppress(UnnameableError):
            if member.kind == "function":
                yield from function(path, member, printer, impl.inner["generics"])
            elif not impl.inner["generics"]["params"]:
                yield f"const {path}: {replace(printer, infers=True).type(member.inner['type'])}"


def function(path: str, item: Item, printer: Printer, *outer: Json) -> Iterator[str]:
    signature = item.inner["sig"]
    try:
        prefix = generic(*printer.generics(*outer, item.inner["generics"]))
        inputs = [
            f"{name}: {printer.type(type)}" for name, (_, type) in zip(PARAMETERS, signature["inputs"], strict=False)
        ]
    except UnnameableError:
        # Only the node's own crates can name its parameters.
        return
    inferring, output = replace(printer, infers=True), signature["output"] or {"tuple": []}
    result = inferring.type(output)
    is_async = item.inner["header"]["is_async"]
    if "impl_trait" in output and not is_async:
        # The first bound says what it is, as `Iterator<Item = u64>`.
        with suppress(UnnameableError):
            result = "impl " + inferring.bounds(output["impl_trait"][:1])
    kind = "const_fn" if item.inner["header"]["is_const"] else "async fn" if is_async else "fn"
    yield f"{prefix}{kind} {path}({', '.join(inputs)}) -> {result}"


def trait(name: str, item: Item, printer: Printer) -> Iterator[str]:
    """Yields an implementation, which breaks if a method is changed or a required one is added."""
    listed = []
    for member in item.children(item.inner["items"]):
        try:
            listed.append(method(member, printer) if member.kind == "function" else stream_type(member, printer))
        except UnnameableError:
            if not member.inner.get("has_body"):
                raise
    yield f"trait {name} " + " ".join(f"[{each}]" for each in listed)


def method(item: Item, printer: Printer) -> str:
    signature, (parameters, predicates) = item.inner["sig"], printer.generics(item.inner["generics"])
    inputs = [f"{'self' if name == 'self' else '_'}: {printer.type(type)}" for name, type in signature["inputs"]]
    output = f" -> {printer.type(signature['output'])}" if signature["output"] else ""
    generics = f"<{', '.join(parameters)}>" if parameters else ""
    bounds = f" where {', '.join(predicates)}" if predicates else ""
    return f"fn {item.json['name']}{generics}({', '.join(inputs)}){output}{bounds} {{ loop {{}} }}"


def stream_type(item: Item, printer: Printer) -> str:
    """The only associated types are the response streams of tonic's servers."""
    return f"type {item.json['name']} = std::pin::Pin<Box<dyn {printer.bounds(item.inner['bounds'])}>>;"


def generic(parameters: list[str], predicates: list[str]) -> str:
    return f"for [{', '.join(parameters)}] [{', '.join(predicates)}] " if parameters else ""


if __name__ == "__main__":
    main()
