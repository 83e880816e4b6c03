#!/usr/bin/env python3
"""Checks that the simulator finds the planted bugs. The search is resumable and can be split into shards.

Each bug first gets the seed that found it before, and then seeds from 0 on. Bugs take turns in short time slices, so
that a rare one does not hold up the others. Progress is saved in target/ci for as long as the simulator is unchanged.

Exit status: 0 if every bug was found, 1 if one survived all of its seeds, 77 if time ran out first.
"""

import argparse
import hashlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RECORDED_SEEDS = ROOT / ".ci/planted-seeds.json"
# A bug is searched with the first of these profiles that accepts it.
PROFILES = ("txn", "engine", "aof", "redis", "cluster", "replica", "node")
SEEDS_MAX = 5_000
NODE_SEEDS_MAX = 50_000
TIME_SLICE = "1s"
UNFINISHED = 77


@dataclass
class Search:
    """The progress of the search for one bug."""

    bug: str
    profiles: list[str]
    recorded_seed: int | None
    next_seed: int = 0
    found_seed: int | None = None

    def swarm(self, simulator: Path, first: int, end: int) -> int:
        """Runs the seeds `first..end` until one fails or the time slice ends, and returns how many ran."""
        command = [str(simulator), "swarm", f"--profile={self.profiles[0]}", f"--planted={self.bug}"]
        command += [f"--seeds={first}..{end}", "--jobs=1", f"--time={TIME_SLICE}"]
        # The simulator writes each failing case to its working directory.
        with tempfile.TemporaryDirectory() as directory:
            result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)

        # The list of the engine profile includes bugs that only the aof profile accepts.
        if result.returncode == 2 and len(self.profiles) > 1:
            del self.profiles[0]
            return self.swarm(simulator, first, end)

        runs = re.search(r"^(\d+) runs in ", result.stdout, re.M)
        if result.returncode not in (0, 1) or not runs:
            sys.exit(f"FAILED: `{' '.join(command)}` exited with {result.returncode}\n{result.stderr}")
        if result.returncode == 1:
            self.found_seed = first + int(runs[1]) - 1
        return int(runs[1])

    def advance(self, simulator: Path, seeds_max: int) -> None:
        if self.recorded_seed is None:
            self.next_seed += self.swarm(simulator, self.next_seed, seeds_max)
        else:
            self.swarm(simulator, self.recorded_seed, self.recorded_seed + 1)
            self.recorded_seed = None

        if self.found_seed is not None:
            print(f"{self.bug:44} found by {self.profiles[0]} seed {self.found_seed}", flush=True)
        elif self.next_seed >= seeds_max:
            print(f"{self.bug:44} NOT FOUND in {seeds_max} seeds", flush=True)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("simulator", type=Path, help="the sim-node binary")
    parser.add_argument("--named-in", type=Path, metavar="FILE", help="only the bugs that this file or diff mentions")
    parser.add_argument("--shard", default="1/1", metavar="I/N", help="only the Ith of N parts")
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no run after this time")
    parser.add_argument("--seeds", type=int, help=f"limit per bug (default: {SEEDS_MAX}, or {NODE_SEEDS_MAX} for node)")
    parser.add_argument("--record", action="store_true", help=f"save the successful seeds in {RECORDED_SEEDS.name}")
    arguments = parser.parse_args()

    shard = re.fullmatch(r"(\d+)/(\d+)", arguments.shard)
    if not shard or not 1 <= int(shard[1]) <= int(shard[2]):
        parser.error("--shard takes I/N with 1 <= I <= N, such as 2/8")
    if not arguments.simulator.is_file():
        parser.error(f"{arguments.simulator} does not exist: run `cargo build --profile sim -p aidb-sim-node`")
    arguments.shard = slice(int(shard[1]) - 1, None, int(shard[2]))
    return arguments


def list_bugs(simulator: Path) -> dict[str, list[str]]:
    """Returns the profiles of each bug. Bugs with a saved server case are left to the kept-cases steps."""
    bugs: dict[str, list[str]] = {}
    for profile in PROFILES:
        listing = subprocess.check_output([simulator, "mutants", "--list", "--profile", profile], text=True)
        for line in listing.splitlines():
            bugs.setdefault(line.split()[0], []).append(profile)

    for case in ROOT.glob("corpus/sim/node/*.simcase"):
        covered = json.loads(case.read_text()).get("bites", [])
        if len(covered) == 1:
            bugs.pop(covered[0], None)
    return bugs


def main() -> int:
    arguments = parse_arguments()
    deadline = time.monotonic() + arguments.seconds
    simulator = arguments.simulator.resolve()
    with simulator.open("rb") as binary:
        state = ROOT / "target/ci" / f"planted-{hashlib.file_digest(binary, 'sha256').hexdigest()[:16]}"
    state.mkdir(parents=True, exist_ok=True)

    bugs = list_bugs(simulator)
    recorded = {bug: seed for bug, seed in json.loads(RECORDED_SEEDS.read_text()).items() if bug in bugs}
    wanted = set(re.findall(r"\w+", arguments.named_in.read_text(errors="replace")) if arguments.named_in else bugs)

    def load(bug: str) -> Search:
        saved = state / bug
        return Search(**json.loads(saved.read_text())) if saved.exists() else Search(bug, bugs[bug], recorded.get(bug))

    def seeds_max(search: Search) -> int:
        return int(arguments.seeds or (NODE_SEEDS_MAX if search.profiles[0] == "node" else SEEDS_MAX))

    def take_turn(search: Search) -> None:
        if time.monotonic() < deadline:
            search.advance(simulator, seeds_max(search))
            temporary = state / f"{search.bug}.{os.getpid()}"
            temporary.write_text(json.dumps(asdict(search)))
            temporary.replace(state / search.bug)

    searches = [load(bug) for bug in bugs if bug in wanted][arguments.shard]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        while True:
            missing = [search for search in searches if search.found_seed is None]
            unfinished = [search for search in missing if search.next_seed < seeds_max(search)]
            if not unfinished or time.monotonic() >= deadline:
                break
            unfinished.sort(key=lambda search: (search.recorded_seed is None, search.next_seed))
            list(pool.map(take_turn, unfinished))

    if arguments.record:
        recorded |= {search.bug: search.found_seed for search in searches if search.found_seed is not None}
        RECORDED_SEEDS.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n")

    for search in missing:
        print(f"{'unfinished' if search in unfinished else 'FAILED'}: {search.bug} after {search.next_seed} seeds")
    print(f"found {len(searches) - len(missing)} of {len(searches)} planted bugs")
    if len(missing) > len(unfinished):
        return 1
    return UNFINISHED if unfinished else 0


if __name__ == "__main__":
    sys.exit(main())
