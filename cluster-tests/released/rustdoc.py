"""Reads rustdoc's JSON, and prints its types as Rust that compiles outside their crates."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

FORMAT_VERSION = 57

PRELUDE = set(
    "AsRef Box Clone Copy Default DoubleEndedIterator Eq ExactSizeIterator Extend Fn FnMut FnOnce From FromIterator "
    "Future Into IntoIterator Iterator Option Ord PartialEq PartialOrd Result Send Sized String Sync TryFrom Unpin "
    "Vec".split()
)

# rustdoc names an outside item by the module that defines it, which is often private. These are the public modules,
# by the start of that path. `{1}` is its second segment, and `{all}` all of it. The first match counts.
PUBLIC_MODULES = [
    ("core::sync::atomic", "std::sync::atomic"),
    ("core", "std::{1}"),
    ("alloc", "std::{1}"),
    ("std", "std::{1}"),
    ("amq_protocol::frame", "amq_protocol::frame"),
    ("amq_protocol_types", "amq_protocol::types"),
    ("anyhow", "anyhow"),
    ("axum", "axum"),
    ("bytes", "bytes"),
    ("futures_core", "futures::{1}"),
    ("kafka_protocol::protocol", "kafka_protocol::protocol"),
    ("kafka_protocol::messages", "{all}"),
    ("prost::encoding", "prost::encoding"),
    ("prost", "prost"),
    ("rustls_pki_types", "rustls::pki_types"),
    ("serde_core", "serde"),
    ("tokio::sync::mpsc", "tokio::sync::mpsc"),
    ("tokio::sync::watch", "tokio::sync::watch"),
    ("tokio::sync::oneshot", "tokio::sync::oneshot"),
    ("tokio::runtime::task", "tokio::task"),
    ("tokio", "tokio::{1}"),
    ("tokio_util", "tokio_util::{1}"),
    ("tonic::transport", "tonic::transport"),
    ("tonic::service", "tonic::service"),
    ("tonic::metadata", "tonic::metadata"),
    ("tonic", "tonic"),
]


class UnnameableError(Exception):
    """A type has no public path: it belongs to an inner crate, or to a dependency that is not listed above."""


@dataclass(frozen=True)
class Item:
    crate: "Crate"
    json: Json

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Json:
        found: Json = self.json["inner"][self.kind]
        return found

    @property
    def key(self) -> tuple[str, int]:
        return self.crate.name, self.json["id"]

    def children(self, ids: list[int | None]) -> list["Item"]:
        """Returns the items with these ids, without the private ones."""
        return [Item(self.crate, self.crate.index[str(id)]) for id in ids if str(id) in self.crate.index]


class Crate:
    def __init__(self, path: Path, workspace: dict[str, "Crate"]) -> None:
        data = json.loads(path.read_text())
        if data["format_version"] != FORMAT_VERSION:
            raise SystemExit(f"{path} has format {data['format_version']}, and this script reads {FORMAT_VERSION}")
        self.name, self.workspace = path.stem, workspace
        self.index: dict[str, Json] = data["index"]
        self.paths: dict[str, Json] = data["paths"]
        self.root = Item(self, self.index[str(data["root"])])
        own = ((id, path) for id, path in self.paths.items() if path["crate_id"] == 0)
        self.ids = {(*path["path"], path["kind"]): id for id, path in own}

    def resolve(self, id: int) -> Item | None:
        """Finds an item in the crate of the workspace that defines it."""
        path = self.paths.get(str(id))
        if path is None or path["crate_id"] == 0:
            return Item(self, self.index[str(id)]) if str(id) in self.index else None
        home = self.workspace.get(path["path"][0])
        found = home and home.index.get(home.ids.get((*path["path"], path["kind"]), ""))
        return Item(home, found) if home and found else None


def exports(module: Item) -> Iterator[tuple[str, Item | None]]:
    """Yields the public names of a module. An item of an outside crate is `None`."""
    items = module.children(module.inner["items"])
    globs = [item for item in items if item.kind == "use" and item.inner["is_glob"]]
    named: dict[str, Item | None] = {}
    for glob in globs:
        if source := module.crate.resolve(glob.inner["id"]):
            named.update((name, item) for name, item in exports(source) if item != module)
    for item in items:
        if item.kind == "use" and item not in globs:
            named[item.inner["name"]] = module.crate.resolve(item.inner["id"])
        elif item.kind not in ("use", "impl"):
            named[item.json["name"]] = item
    yield from sorted(named.items(), key=lambda pair: pair[0])


@dataclass
class Printer:
    """Prints the types in the signatures of one crate, for a listing in which `this` is one module."""

    crate: Crate
    public_paths: dict[tuple[str, int], str]
    module: str
    self_type: str = "Self"
    # Whether an unnameable type is printed as `_`. Otherwise it is an error.
    infers: bool = False

    def type(self, json: Json) -> str:
        try:
            return self._type(json)
        except UnnameableError:
            if self.infers:
                return "_"
            raise

    def path(self, json: Json) -> str:
        return self._name(json["id"]) + self._arguments(json["args"])

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(self._bound(bound) for bound in bounds if "use" not in bound)

    def generics(self, *all: Json) -> tuple[list[str], list[str]]:
        """Returns the names of the parameters, and the predicates on them."""
        names, predicates = [], []
        for generics in all:
            for parameter in generics["params"]:
                name, kind = parameter["name"], parameter["kind"].get("type", {})
                if "const" in parameter["kind"]:
                    names.append(f"const {name}: {self.type(parameter['kind']['const']['type'])}")
                elif not kind.get("is_synthetic"):
                    names.append(name)
                    predicates += [f"{name}: {self.bounds(kind['bounds'])}"] if kind.get("bounds") else []
            for predicate in generics["where_predicates"]:
                if bound := predicate.get("bound_predicate"):
                    predicates.append(f"{self.type(bound['type'])}: {self.bounds(bound['bounds'])}")
                elif bound := predicate.get("lifetime_predicate"):
                    predicates.append(f"{bound['lifetime']}: {' + '.join(bound['outlives'])}")
        return sorted(names, key=lambda name: not name.startswith("'")), predicates

    def _type(self, json: Json) -> str:
        match json:
            case {"resolved_path": path}:
                return self.path(path)
            case {"generic": name} | {"primitive": name}:
                return str({"Self": self.self_type, "never": "!"}.get(name, name))
            case {"tuple": members}:
                return "(" + ", ".join(map(self.type, members)) + ("," if len(members) == 1 else "") + ")"
            case {"slice": element}:
                return f"[{self.type(element)}]"
            case {"array": array}:
                return f"[{self.type(array['type'])}; {array['len']}]"
            case {"borrowed_ref": to}:
                target = self.type(to["type"])
                target = f"({target})" if target.startswith(("dyn ", "impl ")) and "+" in target else target
                return f"&{to['lifetime'] + ' ' if to['lifetime'] else ''}{'mut ' * to['is_mutable']}{target}"
            case {"dyn_trait": object}:
                traits = [self.path(each["trait"]) for each in object["traits"]]
                return "dyn " + " + ".join(filter(None, [*traits, object["lifetime"]]))
            case {"impl_trait": bounds} if not self.infers:
                return "impl " + self.bounds(bounds)
            case {"qualified_path": {"name": name, "self_type": {"generic": "Self"}}} if self.self_type == "Self":
                return f"Self::{name}"
            case {"function_pointer": {"sig": signature}}:
                return "fn" + self._call([type for _, type in signature["inputs"]], signature["output"])
        raise UnnameableError

    def _name(self, id: int) -> str:
        if item := self.crate.resolve(id):
            if item.key not in self.public_paths:
                raise UnnameableError
            module, _, name = self.public_paths[item.key].rpartition("::")
            return f"this::{name}" if module == self.module else f"{module}::{name}"
        *modules, name = self.crate.paths.get(str(id), {"path": [""]})["path"]
        for start, public in PUBLIC_MODULES:
            if "::".join([*modules, ""]).startswith(start + "::"):
                is_short = public.startswith("std") and name in PRELUDE and modules[1] not in ("fmt", "io")
                return str(name) if is_short else f"{public.format(*modules, all='::'.join(modules))}::{name}"
        raise UnnameableError

    def _arguments(self, json: Json | None) -> str:
        if json is None:
            return ""
        if call := json.get("parenthesized"):
            return self._call(call["inputs"], call["output"])
        angled = json["angle_bracketed"]
        arguments = [each.get("lifetime") or self.type(each.get("type", {})) for each in angled["args"]]
        for constraint in angled["constraints"]:
            equal = constraint["binding"].get("equality", {})
            arguments.append(f"{constraint['name']} = {self.type(equal.get('type', {}))}")
        return f"<{', '.join(arguments)}>" if arguments else ""

    def _call(self, inputs: list[Json], output: Json | None) -> str:
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def _bound(self, json: Json) -> str:
        if "outlives" in json:
            return str(json["outlives"])
        bound = json["trait_bound"]
        lifetimes = ", ".join(parameter["name"] for parameter in bound["generic_params"])
        prefix = f"for<{lifetimes}> " if lifetimes else "?" * (bound["modifier"] == "maybe")
        return prefix + self.path(bound["trait"])
