"""Checks that the paths, signatures, features and tracing targets of the last release are intact, and that the hidden
API has not grown. See docs/internals/releases.md.

Unlike cargo-semver-checks, this follows re-exports into the lower crates. It reads the rustdoc JSON of Rust 1.100,
including hidden items. The release's listing is generated from its sources, and cached in the target directory.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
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


class Workspace:
    """The sources in `root`. All workspaces share the project's target directory, and thus its dependencies."""

    def __init__(self, root: Path, target: Path | None = None) -> None:
        self.root = root
        self.environment = {"RUSTDOC": str(HERE / "rustdoc-json"), "CARGO_INCREMENTAL": "0"}
        if target:
            self.environment["CARGO_TARGET_DIR"] = str(target)
        metadata = json.loads(self.cargo("metadata", "--no-deps", "--format-version=1"))
        self.target = Path(metadata["target_directory"])
        self.packages = {package["name"]: package for package in metadata["packages"]}
        # Both cargo commands use this selection, so that they share one build.
        self.selection = ["--lib", *(f"--package={name}" for name in PACKAGES)]
        for name in ("aidb", "aidb-sim"):
            features = sorted(self.packages[name]["features"].keys() - {BINARY_FEATURE})
            self.selection += [f"--features={name}/{feature}" for feature in features]

    def cargo(self, *arguments: str) -> str:
        command = ["cargo", "--locked", *arguments]
        environment = os.environ | self.environment
        result = subprocess.run(command, cwd=self.root, env=environment, stdout=subprocess.PIPE, text=True)
        if result.returncode:
            sys.exit(f"FAILED: {' '.join(command)}")
        return result.stdout

    def describe(self, released: listing.Listing) -> listing.Listing:
        files = [self.target / "doc" / f"{name.replace('-', '_')}.json" for name in PACKAGES]
        for file in files:
            # Cargo expects HTML, and would skip a crate whose HTML is up to date.
            (file.with_suffix("") / "index.html").unlink(missing_ok=True)
            file.unlink(missing_ok=True)
        self.cargo("doc", "--no-deps", *self.selection)
        return (
            api.describe(Crates(files), ROOTS, released)
            | sources.features(self.packages["aidb"], [self.packages[name] for name in PARTS])
            | sources.features(self.packages["aidb-sim"], [])
            | sources.tracing_targets(self.root / "src")
        )

    def compile_program(self, released: listing.Listing) -> list[str]:
        libraries = {}
        directories = set()
        for line in self.cargo("check", "--message-format=json-render-diagnostics", *self.selection).splitlines():
            message = json.loads(line)
            if message["reason"] != "compiler-artifact":
                continue
            file = Path(message["filenames"][0])
            directories.add(file.parent)
            if message["target"]["name"] in ROOTS:
                libraries[message["target"]["name"]] = file
        source = self.target / "released_paths.rs"
        source.write_text((HERE / "changes.rs").read_text() + program.generate(released, ROOTS))
        return program.compile_errors(source, libraries, directories)


def describe_release(commit: str, target: Path) -> listing.Listing:
    """Lists the API at `commit`, unless this version of the scripts has done that before."""
    scripts = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(HERE.glob("*.py"))))
    cached = target / f"api-{commit}-{scripts.hexdigest()[:16]}.txt"
    if not cached.exists():
        with tempfile.TemporaryDirectory() as root:
            archive = subprocess.run(["git", "archive", commit], cwd=PROJECT, stdout=subprocess.PIPE, check=True)
            subprocess.run(["tar", "-x", "-m", "-C", root], input=archive.stdout, check=True)
            text = listing.dump(Workspace(Path(root), target).describe(set()))
        partial = cached.with_suffix(".partial")
        partial.write_text(text)
        partial.replace(cached)
    return listing.parse(cached.read_text())


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/released/surface", description=__doc__)
    parser.add_argument("release", help="the full commit hash of the last release")
    options = parser.parse_args()

    workspace = Workspace(PROJECT)
    released = describe_release(options.release, workspace.target)
    released = listing.amend(released, (HERE / "changes.txt").read_text())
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


main()
