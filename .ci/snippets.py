#!/usr/bin/env python3
"""Type-checks the manual's Rust examples against the `Cargo.toml` snippets on the same page.

Usage: .ci/snippets.py [PAGE.md ...]
       .ci/snippets.py --release CHECKOUT

Cargo unifies features across a workspace, so a doctest can compile although a reader who copies it gets an error.
This script checks each page as a standalone crate. As in rustdoc, `main` is optional, hidden lines are compiled, and
`ignore` blocks are skipped. Only blocks that contain a test or use `aidb_sim` get the dev-dependencies.

`--release` checks the manual of an earlier release against these sources. An example may fail only if
`.ci/breaks.toml` lists it, with words from its upgrade step in the changelog.
"""

import copy
import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
OWN_CRATES = {"aidb": ROOT, "aidb-sim": ROOT / "sim"}
# The manual assumes that the repository is checked out next to the reader's crate.
CHECKOUT = "../aidb"
DEPENDENCY_TABLES = ("dependencies", "dev-dependencies")

# What a page without a snippet of its own assumes.
DEFAULT_SNIPPET = """
aidb = { path = "../aidb" }
postcard-schema = { version = "1", features = ["derive"] }
serde = { version = "1", features = ["derive"] }
tempfile = "3"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
"""
DEFAULT_DEV_SNIPPET = """
[dev-dependencies]
aidb-sim = { path = "../aidb/sim" }
"""

BLOCK = re.compile(r"^ *```(?P<tags>[^\n]*)\n(?P<code>.*?)^ *```|`(?P<inline>aidb = \{[^`]*\})`", re.M | re.S)
DECLARES_DEPENDENCY = re.compile(r"^(\[(dev-)?dependencies|aidb(-sim)? *=)", re.M)
NEEDS_DEV_DEPENDENCIES = re.compile(r"#\[(\w+::)?test\b|#\[cfg\(test\)|\baidb_sim\b")

Table = dict[str, Any]


@dataclass
class Crate:
    """The manifest that a reader has at one point of a page, and the examples that follow, by line number."""

    manifest: Table = field(default_factory=dict)
    examples: dict[int, str] = field(default_factory=dict)


def add_snippet(manifest: Table, text: str) -> None:
    """Adds a snippet's dependencies and features to those of the earlier snippets."""
    snippet = tomllib.loads(text)
    if OWN_CRATES.keys() & snippet.keys():
        snippet = tomllib.loads("[dependencies]\n" + text)

    manifest.setdefault("features", {}).update(snippet.get("features", {}))
    for table in DEPENDENCY_TABLES:
        dependencies = manifest.setdefault(table, {})
        for name, value in snippet.get(table, {}).items():
            spec: Table = {"version": value} if isinstance(value, str) else value
            spec["features"] = dependencies.get(name, {}).get("features", []) + spec.get("features", [])
            if "path" in spec:
                spec["path"] = spec["path"].replace(CHECKOUT, str(ROOT), 1)
            elif name in OWN_CRATES:
                spec = {key: item for key, item in spec.items() if key not in ("git", "branch", "tag", "rev")}
                spec["path"] = str(OWN_CRATES[name])
            dependencies[name] = spec


def parse_page(text: str) -> list[Crate]:
    """Returns the crates that a page describes."""
    crates = [Crate()]
    for block in BLOCK.finditer(text):
        language, *tags = re.split(r"[, ]+", "toml" if block["inline"] else block["tags"])
        code = block["inline"] or textwrap.dedent(block["code"])
        if language == "toml" and DECLARES_DEPENDENCY.search(code):
            if crates[-1].manifest and crates[-1].examples:
                crates.append(Crate(copy.deepcopy(crates[-1].manifest)))
            add_snippet(crates[-1].manifest, code)
        elif language == "rust" and not {"ignore", "compile_fail"} & set(tags):
            crates[-1].examples[text.count("\n", 0, block.start()) + 2] = code
    if not crates[0].manifest:
        for snippet in (DEFAULT_SNIPPET, DEFAULT_DEV_SNIPPET):
            add_snippet(crates[0].manifest, snippet)
        return [crate for crate in crates if crate.examples]
    return crates


def source_file(example: str, line: int) -> str:
    """Completes an example as rustdoc does. Compiler messages keep the page's line numbers."""
    code = "\n" * (line - 1) + re.sub(r"^( *)#( |$)", r"\1", example, flags=re.M)
    if re.search(r"\bfn main\(|^#\[((\w+::)?test\b|cfg\(test\))", code, re.M):
        return code
    if code.rstrip().endswith("(())"):
        return "fn main() -> Result<(), impl std::fmt::Debug> {" + code + "}\n"
    return "fn main() {" + code + "}\n"


def to_toml(value: object) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{json.dumps(key)} = {to_toml(item)}" for key, item in value.items()) + " }"
    return json.dumps(value)


def check(name: str, crate: Crate) -> set[int]:
    """Writes the crate to disk and returns the lines of the examples that do not compile, or 0 for its manifest."""
    directory = TARGET / "snippets" / name
    shutil.rmtree(directory, ignore_errors=True)

    # With the workspace's versions and profile, Cargo reuses the dependencies whose features match.
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())
    manifest = crate.manifest | {
        "package": {"name": name, "edition": workspace["workspace"]["package"]["edition"]},
        "workspace": {},
        "profile": {"dev": workspace["profile"]["dev"]},
        "lints": {"rust": {"unused": "allow"}},
    }
    files = {
        "Cargo.toml": "".join(f"{key} = {to_toml(value)}\n" for key, value in manifest.items()),
        "Cargo.lock": (ROOT / "Cargo.lock").read_text(),
        "src/lib.rs": "",
    }

    # Binaries are checked separately, so that they do not get the features that dev-dependencies enable.
    binaries, tests = [], []
    for line, example in crate.examples.items():
        if NEEDS_DEV_DEPENDENCIES.search(example):
            files[f"tests/line_{line}.rs"] = source_file(example, line)
            tests.append(f"--test=line_{line}")
        else:
            files[f"src/bin/line_{line}.rs"] = source_file(example, line)
            binaries.append(f"--bin=line_{line}")

    for path, text in files.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(text)

    cargo = ["cargo", "check", "--quiet", "--keep-going", "--message-format=json-render-diagnostics"]
    failed = set(crate.examples) | {0}
    for targets in [targets for targets in (binaries, tests) if targets] or [["--lib"]]:
        command = [*cargo, f"--target-dir={TARGET}", *targets]
        output = subprocess.run(command, cwd=directory, check=False, stdout=subprocess.PIPE, text=True).stdout
        for message in map(json.loads, output.splitlines()):
            if message["reason"] == "compiler-artifact" and Path(message["manifest_path"]).parent == directory:
                target = message["target"]["name"]
                failed.discard(int(target.removeprefix("line_")) if target.startswith("line_") else 0)
    return failed


def failing_examples(root: Path, pages: list[Path]) -> set[str]:
    """Returns `PAGE:LINE` for each example that does not compile."""
    failed: set[str] = set()
    checked = 0
    for page in pages or [root / "README.md", root / "sim/README.md", *sorted(root.glob("docs/**/*.md"))]:
        label = os.path.relpath(page, root)
        for number, crate in enumerate(parse_page(page.read_text()), 1):
            lines = check(re.sub(r"\W+", "-", f"page-{label.lower()}-{number}"), crate)
            print(f"{label}: of the examples at lines {list(crate.examples)}, {sorted(lines)} fail", flush=True)
            failed |= {f"{label}:{line}" for line in lines}
            checked += 1
    if not checked:
        sys.exit("FAILED: found no example")
    return failed


def main() -> int:
    breaks: dict[str, str] = {}
    if sys.argv[1:2] == ["--release"]:
        breaks = tomllib.loads((ROOT / ".ci/breaks.toml").read_text())
        failed = failing_examples(Path(sys.argv[2]), [])
    else:
        failed = failing_examples(ROOT, [Path(argument) for argument in sys.argv[1:]])

    changelog = (ROOT / "CHANGELOG.md").read_text()
    problems = [f"{place} does not compile" for place in sorted(failed - breaks.keys())]
    problems += [f"{place} compiles, but is listed as a break" for place in sorted(breaks.keys() - failed)]
    problems += [f"the changelog lacks the step for {place}" for place, step in breaks.items() if step not in changelog]
    for problem in problems:
        print(f"FAILED: {problem}")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
