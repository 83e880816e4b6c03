"""Lists the facts about the Rust API: paths, signatures, fields, variants, trait items and trait implementations.

A type is described once, under one of its paths. A type that a public signature mentions but that has no public path is
called `unnamed::Name`, and counts as hidden, because callers can still use its methods.
"""

from collections import defaultdict
from collections.abc import Iterator

from crates import Crates, Item, tagged
from listing import Listing
from syntax import Printer, angled

TYPES = ("enum", "struct", "trait", "type_alias")

# Stable Rust cannot name these traits.
UNSTABLE = ("marker::Freeze", "marker::UnsafeUnpin", "clone::TrivialClone")


def describe(crates: Crates, roots: list[str], released: Listing) -> Listing:
    """Lists the API of the crates `roots`. Types keep the names that they have in `released`."""
    return Api(crates, roots, released).facts()


class Api:
    def __init__(self, crates: Crates, roots: list[str], released: Listing) -> None:
        self.crates = crates
        self.paths: dict[Item | str, list[str]] = defaultdict(list)
        self.documented: set[Item | str] = set()
        for root in roots:
            for path, item, is_hidden in crates.walk(root, crates.roots[root]):
                self.paths[item].append(path)
                if not is_hidden:
                    self.documented.add(item)

        preferred = {subject for subject, text in released if text.split(" ")[0] in TYPES}
        for paths in self.paths.values():
            paths.sort(key=lambda path: (path not in preferred, path.count("::"), path))
        self.pending = list(self.paths)

    def facts(self) -> Listing:
        listing: Listing = set()
        blocks = [item for item in self.crates.items.values() if item.kind == "impl" and not item.inner["blanket_impl"]]
        headers = {block: self.header_items(block) for block in blocks}

        # Printing a signature can reveal an unnamed type, whose methods can reveal further ones.
        while self.pending:
            while self.pending:
                item = self.pending.pop()
                first, *aliases = self.paths[item]
                texts = [f"is {item}"] if isinstance(item, str) else list(self.item(item))
                alias_texts = [f"is {first}"] if isinstance(item, Item) and item.kind in TYPES else texts
                listing.update((first, text) for text in texts)
                listing.update((alias, text) for alias in aliases for text in alias_texts)
                if item not in self.documented:
                    listing.update((path, "hidden") for path in self.paths[item])

            for block, items in list(headers.items()):
                if items and all(item in self.paths for item in items):
                    del headers[block]
                    listing.update((self.paths[items[0]][0], text) for text in self.impl(block, items[0]))
        return listing

    def printer(self, context: Item) -> Printer:
        def name_of(number: int) -> str:
            item = self.crates.resolve(context.crate, number)
            if isinstance(item, str):
                return item
            if item not in self.paths:
                self.paths[item] = [f"unnamed::{item.name}"]
                self.pending.append(item)
            return self.paths[item][0]

        return Printer(name_of)

    def header_items(self, block: Item) -> list[Item | str]:
        """Returns our types and traits in the header of an `impl` block. It is API only if all of them are."""
        items: list[Item | str] = []

        def note(number: int) -> str:
            item = self.crates.resolve(block.crate, number)
            if isinstance(item, Item) or item.startswith("private::"):
                items.append(item)
            return ""

        Printer(note).type(block.inner["for"])
        if block.inner["trait"]:
            Printer(note).path(block.inner["trait"])
        return items

    def item(self, item: Item) -> Iterator[str]:
        printer, inner = self.printer(item), item.inner
        for kind, value in map(tagged, item.attrs):
            if kind == "repr":
                yield "repr " + ", ".join(f"{key} {part}" for key, part in value.items() if part)

        match item.kind:
            case "module" | "macro":
                yield item.kind
            case "function":
                yield printer.function(inner)
                if inner["header"]["is_const"]:
                    yield "const fn"
            case "constant" | "assoc_const":
                yield f"const {printer.type(inner['type'])}"
            case "static":
                yield f"static {'mut ' * inner['is_mutable']}{printer.type(inner['type'])}"
            case "struct_field":
                yield f"field {printer.type(inner)}"
            case "type_alias":
                yield "type_alias " + printer.generic(inner["generics"], f" = {printer.type(inner['type'])}").strip()
            case "assoc_type":
                body = f" = {printer.type(inner['type'])}" if inner["type"] else f": {printer.bounds(inner['bounds'])}"
                yield f"type{printer.generic(inner['generics'], body)}".rstrip(": ")
            case "struct":
                yield f"struct {printer.generic(inner['generics'])}".strip()
                yield from self.fields(item)
            case "variant":
                yield f"variant {tagged(inner['kind'])[0]}"
                yield from self.fields(item)
            case "enum":
                yield f"enum {printer.generic(inner['generics'])}".strip()
                yield from self.variants(item)
            case "trait":
                yield from self.trait(item)
            case _:
                raise ValueError(f"{item.name} is of the unknown kind {item.kind}")

    def members(self, members: list[Item], context: str = "") -> Iterator[str]:
        for member in members:
            yield from (f".{member.name} {text}{context}" for text in self.item(member))
            if member.is_hidden:
                yield f"hidden .{member.name}"

    def fields(self, item: Item) -> Iterator[str]:
        shape, inner = tagged(item.inner["kind"])
        is_named = isinstance(inner, dict)
        numbers = inner["fields"] if is_named else inner or []
        fields = self.crates.children(item, numbers)
        yield from self.members(fields)

        has_private = inner["has_stripped_fields"] if is_named else None in numbers
        if not has_private and "non_exhaustive" not in item.attrs:
            yield f"exhaustive {shape} {', '.join(sorted(field.name for field in fields))}".strip()

    def variants(self, item: Item) -> Iterator[str]:
        variants = self.crates.children(item, item.inner["variants"])
        yield from self.members(variants)
        if "non_exhaustive" not in item.attrs:
            yield f"exhaustive {', '.join(variant.name for variant in variants)}".strip()

        # Callers can cast such an enum to an integer.
        if all(variant.inner["kind"] == "plain" for variant in variants):
            value = -1
            for variant in variants:
                explicit = variant.inner["discriminant"]
                value = int(explicit["value"]) if explicit else value + 1
                yield f".{variant.name} = {value}"

    def trait(self, item: Item) -> Iterator[str]:
        printer, inner = self.printer(item), item.inner
        supertraits = f": {printer.bounds(inner['bounds'])}" if inner["bounds"] else ""
        yield f"trait {'unsafe ' * inner['is_unsafe']}{printer.generic(inner['generics'], supertraits)}".strip()
        if inner["is_dyn_compatible"]:
            yield "dyn-compatible"

        members = self.crates.children(item, inner["items"])
        yield from self.members(members)
        default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}
        required = sorted(member.name for member in members if not member.inner[default[member.kind]])
        yield f"requires {', '.join(required) or 'nothing'}"

    def impl(self, block: Item, owner: Item | str) -> Iterator[str]:
        printer, inner = self.printer(block), block.inner
        members = self.crates.children(block, inner["items"])
        target = printer.type(inner["for"])
        header = printer.generic(inner["generics"], f" {target}").strip()
        # Leave out the usual `<T> Owner<T>`.
        parameters = angled(parameter["name"] for parameter in inner["generics"]["params"])
        if target == self.paths[owner][0] + parameters:
            context = header[header.index(target) + len(target) :]
        else:
            context = f" for {header}"

        if not inner["trait"]:
            yield from self.members(members, context and f"; impl{context}")
            if block.is_hidden:
                yield from (f"hidden .{member.name}" for member in members)
        elif not inner["is_negative"] and (trait := printer.path(inner["trait"])) not in UNSTABLE:
            yield f"implements {trait}{context}"
            for member in members:
                if member.kind == "assoc_type":
                    yield f"implements {trait}{context} with {member.name} {next(self.item(member))}"
