"""Reads the rustdoc JSON of several crates, and follows re-exports from one to another."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any

FORMAT_VERSION = 61

# Functions and macros have their own namespaces, so they can share a path with a module.
SUFFIXES = {"function": "()", "macro": "!"}


def tagged(value: Json) -> tuple[str, Json]:
    """Returns the variant name and the content of a serialized Rust enum."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


@dataclass(eq=False)
class Item:
    crate: str
    name: str
    kind: str
    inner: Json
    attrs: list[Json]

    @property
    def is_hidden(self) -> bool:
        return {"other": "#[doc(hidden)]"} in self.attrs


class Crates:
    def __init__(self, files: list[Path]) -> None:
        self.roots: dict[str, Item] = {}
        self.items: dict[tuple[str, int], Item] = {}
        self._paths: dict[str, Json] = {}
        self._definitions: dict[tuple[str, ...], Item] = {}
        for file in files:
            self._load(file.stem, json.loads(file.read_bytes()))

    def _load(self, crate: str, document: Json) -> None:
        if document["format_version"] != FORMAT_VERSION:
            raise SystemExit(
                f"rustdoc wrote JSON format {document['format_version']} instead of {FORMAT_VERSION}: "
                f"use the toolchain that rust-version names, or update {__file__}"
            )
        self._paths[crate] = document["paths"]
        for key, raw in document["index"].items():
            if raw["crate_id"] != 0:
                continue
            item = self.items[crate, raw["id"]] = Item(crate, raw["name"], *tagged(raw["inner"]), raw["attrs"])
            if summary := document["paths"].get(key):
                self._definitions[summary["kind"], *summary["path"]] = item
        self.roots[crate] = self.items[crate, document["root"]]

    def resolve(self, crate: str, number: int) -> Item | str:
        """Returns the item that `crate` refers to by `number`, or only its name if it is private or not ours."""
        if item := self.items.get((crate, number)):
            return item
        summary = self._paths[crate].get(str(number))
        if not summary:
            return "private::_"
        path = summary["path"]
        if path[0] in self.roots:
            return self._definitions.get((summary["kind"], *path), f"private::{path[-1]}")
        # The modules in between are mostly private, and change with the version.
        return f"{path[1] if path[0] in ('alloc', 'core', 'std') else path[0]}::{path[-1]}"

    def children(self, parent: Item, numbers: list[int | None]) -> list[Item]:
        return [self.items[parent.crate, number] for number in numbers if number is not None]

    def _exports(self, module: Item) -> dict[str, tuple[Item | str, bool]]:
        """Maps each public name in `module` to its item, and to whether it is hidden."""
        named: dict[str, tuple[Item | str, bool]] = {}
        globbed: dict[str, tuple[Item | str, bool]] = {}
        for child in self.children(module, module.inner["variants" if module.kind == "enum" else "items"]):
            if child.kind != "use":
                named[child.name + SUFFIXES.get(child.kind, "")] = child, child.is_hidden
                continue
            target = self.resolve(child.crate, child.inner["id"])
            if isinstance(target, str):
                if child.inner["is_glob"] or target.startswith("private::"):
                    raise SystemExit(f"cannot follow the re-export of {child.inner['source']} in {module.name}")
                named[child.inner["name"]] = target, child.is_hidden
            elif child.inner["is_glob"]:
                for name, (item, is_hidden) in self._exports(target).items():
                    globbed[name] = item, is_hidden or child.is_hidden
            else:
                named[child.inner["name"] + SUFFIXES.get(target.kind, "")] = target, child.is_hidden or target.is_hidden
        return globbed | named

    def walk(self, path: str, *modules: Item) -> Iterator[tuple[str, Item | str, bool]]:
        """Yields every public path below the last of the nested `modules`, with its item and whether it is hidden."""
        for name, (item, is_hidden) in self._exports(modules[-1]).items():
            yield f"{path}::{name}", item, is_hidden
            if isinstance(item, Item) and item.kind == "module" and item not in modules:
                for inner_path, inner, is_inner_hidden in self.walk(f"{path}::{name}", *modules, item):
                    yield inner_path, inner, is_hidden or is_inner_hidden
