"""Lists the facts that rustdoc does not show: Cargo features and `tracing` targets."""

import re
from pathlib import Path

from crates import Json
from listing import Listing

EXPORT = re.compile(r"^((?:#\[.*\]\n|///.*\n)*)pub (?:mod (\w+)|use ([^;]+))", re.MULTILINE)
EVENT = re.compile(r'\b(tracing|logging)::\w+!\(\s*(?:target: "([^"]+)")?')


def closure(table: dict[str, list[str]], feature: str) -> set[str]:
    return {feature}.union(*(closure(table, other) for other in table.get(feature, [])))


def holds(condition: str, enabled: set[str]) -> bool:
    """Evaluates a `cfg` condition on Linux."""
    if "not(" in condition or condition.count("(") > 1:
        raise SystemExit(f"{__file__} cannot evaluate cfg({condition})")
    combine = any if condition.startswith("any(") else all
    return combine(feature in enabled for feature in re.findall(r'feature = "([^"]+)"', condition))


def root_names(lib: str, enabled: set[str]) -> set[str]:
    """Returns the names that the crate root `lib` exports on Linux with the `enabled` features."""
    names = set()
    for attributes, module, imports in EXPORT.findall(lib):
        if all(holds(condition, enabled) for condition in re.findall(r"#\[cfg\((.*)\)\]", attributes)):
            names.update(re.findall(r"(\w+)\s*(?:[,}]|$)", module or imports))
    return names


def features(package: Json, parts: list[Json]) -> Listing:
    """Lists what each feature of `package` gives on its own.

    A feature counts as enabled only if it is forwarded to each of the crates `parts` that has one of the same name.
    """
    lib = (Path(package["manifest_path"]).parent / "src/lib.rs").read_text()
    table = package["features"]
    listing = {(f"{package['name']} without features", f"provides {name}") for name in root_names(lib, set())}
    for feature in table:
        subject = f"{package['name']} feature {feature}"
        enabled = closure(table, feature)
        listing.update((subject, f"provides {name}") for name in root_names(lib, enabled))
        for name in enabled & table.keys():
            forwards = {f"{part['name']}/{name}" for part in parts if name in part["features"]}
            if name == "default" or forwards <= enabled:
                listing.add((subject, f"enables {name}"))
    return listing


def tracing_targets(src: Path) -> Listing:
    """Lists the targets of the events and spans below `src`. A target is the file's module path unless it is given."""
    listing: Listing = set()
    for file in src.rglob("*.rs"):
        modules = [part for part in file.relative_to(src).with_suffix("").parts if part not in ("lib", "main", "mod")]
        if any(module.endswith("tests") for module in modules):
            continue
        crate = "aidb"
        if modules[:1] == ["bin"]:
            _, crate, *modules = modules
        elif modules and (src / modules[0] / "Cargo.toml").exists():
            crate = f"aidb_{modules.pop(0)}"

        code = re.sub(r"(?m)^\s*//.*", "", file.read_text().split("\nmod tests {")[0])
        for macros, explicit in EVENT.findall(code):
            target = explicit or "::".join(["aidb" if macros == "logging" else crate, *modules])
            listing.add(("tracing targets", target))
    return listing
