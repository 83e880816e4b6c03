"""Checks that the paths, signatures, features and tracing targets of the last release are intact, and that the hidden
API has not grown. See docs/internals/releases.md.

Unlike cargo-semver-checks, this follows re-exports into the lower crates. It reads the rustdoc JSON of Rust 1.95,
including hidden items, and the listing describes Linux.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

import api
import listing
import program
import sources
from crates import Crates

HERE = Path(__file__).resolve().parent
PROJECT = HERE.parents[2]

ROOTS = ["aidb", "aidb_sim"]
PARTS = ["aidb-engine", "aidb-store", "aidb-command", "aidb-cluster"]
PACKAGES = ["aidb", "aidb-sim", *PARTS]

# Only the binaries use this feature, so its dependencies need not be built.
BINARY_FEATURE = "manuals"


def cargo(*arguments: str) -> str:
    environment = os.environ | {"RUSTDOC": str(HERE / "rustdoc-json"), "CARGO_INCREMENTAL": "0"}
    command = ["cargo", "--locked", *arguments]
    result = subprocess.run(command, cwd=PROJECT, env=environment, stdout=subprocess.PIPE, text=True)
    if result.returncode:
        sys.exit(f"FAILED: {' '.join(command)}")
    return result.stdout


class Workspace:
    def __init__(self) -> None:
        metadata = json.loads(cargo("metadata", "--no-deps", "--format-version=1"))
        self.target = Path(metadata["target_directory"])
        self.packages = {package["name"]: package for package in metadata["packages"]}
        # Both cargo commands use this selection, so that they share one build.
        self.selection = ["--lib", *(f"--package={name}" for name in PACKAGES)]
        for name in ("aidb", "aidb-sim"):
            features = sorted(self.packages[name]["features"].keys() - {BINARY_FEATURE})
            self.selection += [f"--features={name}/{feature}" for feature in features]

    def describe(self, released: listing.Listing) -> listing.Listing:
        files = [self.target / "doc" / f"{name.replace('-', '_')}.json" for name in PACKAGES]
        for file in files:
            # Cargo expects HTML, and would skip a crate whose HTML is up to date.
            (file.with_suffix("") / "index.html").unlink(missing_ok=True)
            file.unlink(missing_ok=True)
        cargo("doc", "--no-deps", *self.selection)
        return (
            api.describe(Crates(files), ROOTS, released)
            | sources.features(self.packages["aidb"], [self.packages[name] for name in PARTS])
            | sources.features(self.packages["aidb-sim"], [])
            | sources.tracing_targets(PROJECT / "src")
        )

    def compile_program(self, released: listing.Listing) -> list[str]:
        libraries = {}
        for line in cargo("check", "--message-format=json-render-diagnostics", *self.selection).splitlines():
            message = json.loads(line)
            if message["reason"] == "compiler-artifact" and message["target"]["name"] in ROOTS:
                libraries[message["target"]["name"]] = Path(message["filenames"][0])
        source = self.target / "released_paths.rs"
        source.write_text((HERE / "changes.rs").read_text() + program.generate(released, ROOTS))
        return program.compile_errors(source, libraries)


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/released/surface", description=__doc__)
    parser.add_argument("--record", action="store_true", help="if the check passes, record this commit as the release")
    options = parser.parse_args()

    released = listing.parse((HERE / "released.txt").read_text())
    released = listing.amend(released, (HERE / "changes.txt").read_text())
    workspace = Workspace()
    current = workspace.describe(released)
    broken, grown = listing.compare(released, current)
    failures = {
        "released API changed; restore it, or copy these lines to changes.txt if no caller can break": broken,
        "the hidden API grew; make these items private, and share them through an `internal` module": grown,
        "a program that uses the released paths does not compile": workspace.compile_program(released),
    }
    for title, lines in failures.items():
        if lines:
            print(f"FAILED: {title}", *lines, sep="\n")
    if any(failures.values()):
        sys.exit(1)

    print(f"ok: {len(released)} released facts hold, and {len(current - released)} are new")
    if options.record:
        (HERE / "released.txt").write_text(listing.dump(current))
        (HERE / "changes.txt").write_text("")


main()
