#!/usr/bin/env python3
"""Runs groups of tests from the binaries that `cargo test --no-run --message-format json` has built.

Every test belongs to exactly one group, and an ignored test that no rule claims falls into a `long-` group, so a new
test runs in CI without being registered. A selector that matches nothing fails, and so does a test that does not run.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# The first pattern that matches the start of a test's `#[ignore]` reason selects its group.
GROUPS_BY_REASON = {
    "needs Redis$": "redis",
    "needs REDIS8": "redis8",
    "needs REDIS,": "servers",
    "needs chromium": "pages",
    "needs valgrind and a release build": "release-costs",
    "needs valgrind": "instructions",
    "needs an optimized binary": "release-memory",
    "needs root and loop devices": "file-systems",
    "minutes.*kept-cases": "kept-cases",
}


@dataclass(frozen=True)
class Binary:
    """A test executable."""

    path: Path
    package: Path
    kind: str
    name: str

    def area(self) -> str:
        if self.kind != "test":
            return "units"
        if self.name == "nodes":
            return "nodes"
        return "simulated" if self.package.is_relative_to(ROOT / "sim") else "processes"

    def group_of(self, is_ignored: bool, reason: str) -> str:
        if not is_ignored:
            return "framework" if self.package == ROOT / "sim" else self.area()
        for pattern, group in GROUPS_BY_REASON.items():
            if re.match(pattern, reason):
                return group
        # `whole-simulated` runs every test of this target in an optimized build.
        if (self.area(), self.name) == ("simulated", "it") and not reason.startswith("long"):
            return "whole-simulated"
        return f"long-{self.area()}"

    def list_tests(self) -> dict[str, str]:
        """Returns the group of each test."""
        # Only the unstable JSON listing includes the reasons.
        command = [str(self.path), "--list", "--format=json", "-Zunstable-options"]
        listing = subprocess.check_output(command, env=os.environ | {"RUSTC_BOOTSTRAP": "1"}, text=True)
        tests = [event for event in map(json.loads, listing.splitlines()) if event["type"] == "test"]
        return {test["name"]: self.group_of(test["ignore"], test["ignore_message"]) for test in tests}

    def run(self, names: list[str]) -> bool:
        """Returns whether all of the named tests ran and passed."""
        command = [str(self.path), "--include-ignored", "--exact", *names]
        summary = ""
        with subprocess.Popen(command, cwd=self.package, stdout=subprocess.PIPE, text=True, errors="replace") as child:
            for line in child.stdout or ():
                print(line, end="", flush=True)
                if line.startswith("test result:"):
                    summary = line
        return child.returncode == 0 and f" {len(names)} passed;" in summary


def read_binaries(messages: Path) -> list[Binary]:
    binaries = []
    for message in map(json.loads, messages.read_text().splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            package = Path(message["manifest_path"]).resolve().parent
            target = message["target"]
            binaries.append(Binary(Path(message["executable"]), package, target["kind"][0], target["name"]))
    return binaries


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("messages", type=Path, help="a file with Cargo's JSON messages")
    parser.add_argument("selectors", nargs="+", help="a group, or a top-level module such as `memory_pool::`")
    arguments = parser.parse_args()

    selectors = set(arguments.selectors)
    unused = set(selectors)
    selected: dict[Binary, list[str]] = {}
    for binary in read_binaries(arguments.messages):
        for name, group in binary.list_tests().items():
            if matching := selectors & {group, name.split("::")[0] + "::"}:
                unused -= matching
                selected.setdefault(binary, []).append(name)
    if unused:
        sys.exit(f"FAILED: no test matches {', '.join(sorted(unused))}")

    status = 0
    for binary, names in selected.items():
        if not binary.run(names):
            print(f"FAILED: not all {len(names)} tests in {binary.path.name} passed", flush=True)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
