#!/usr/bin/env python3
"""Checks that the simulator finds the planted bugs. The search is resumable and can be split into shards.

Each bug first gets the seed that found it before. The remaining bugs of a profile are planted together, so that the
search takes as many seeds as the rarest one needs. A bug counts as found only if a seed fails with that bug alone, and
passes without it. Progress is saved in target/ci for as long as the simulator is unchanged.

Exit status: 0 if every bug was found, and 1 if one survived all of its seeds.
"""

import argparse
import functools
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RECORDED_SEEDS = ROOT / ".ci/planted-seeds.json"
# A bug is searched with the first of these profiles that accepts it.
PROFILES = ("txn", "engine", "aof", "redis", "cluster", "raft", "replicated", "replica", "node")
SEEDS_MAX = 5_000
NODE_SEEDS_MAX = 50_000
TIME_SLICE = "5s"


class UnknownBugError(Exception):
    """The profile does not accept a bug."""


@functools.cache
def swarm(simulator: Path, profile: str, bugs: tuple[str, ...], seeds: range) -> tuple[int, bool]:
    """Runs seeds until one fails or the time slice ends. Returns the last one, and whether it failed."""
    command = [str(simulator), "swarm", f"--profile={profile}", *(f"--planted={bug}" for bug in bugs)]
    command += [f"--seeds={seeds.start}..{seeds.stop}", "--jobs=1", f"--time={TIME_SLICE}"]
    # The simulator writes each failing case to its working directory.
    with tempfile.TemporaryDirectory() as directory:
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if result.returncode == 2:
        raise UnknownBugError(result.stderr)

    runs = re.search(r"^(\d+) runs in ", result.stdout, re.M)
    if result.returncode not in (0, 1) or not runs:
        sys.exit(f"FAILED: `{' '.join(command)}` exited with {result.returncode}\n{result.stderr}")
    return seeds.start + int(runs[1]) - 1, result.returncode == 1


@dataclass
class Search:
    """The progress of the search for one bug."""

    bug: str
    profiles: list[str]
    recorded_seed: int | None
    next_seed: int = 0
    found_seed: int | None = None

    def try_recorded_seed(self, simulator: Path) -> None:
        while self.recorded_seed is not None:
            try:
                bisect(simulator, [self], self.recorded_seed)
                self.recorded_seed = None
            except UnknownBugError:
                # The engine profile lists bugs that only the aof profile accepts.
                if len(self.profiles) == 1:
                    raise
                del self.profiles[0]


def bisect(simulator: Path, group: list[Search], seed: int) -> None:
    """Marks the bugs in `group` that make `seed` fail on their own."""
    profile = group[0].profiles[0]

    def fails(*bugs: str) -> bool:
        return swarm(simulator, profile, bugs, range(seed, seed + 1))[1]

    if not fails(*(search.bug for search in group)):
        return
    if len(group) > 1:
        bisect(simulator, group[::2], seed)
        bisect(simulator, group[1::2], seed)
    elif fails():
        sys.exit(f"FAILED: {profile} seed {seed} fails without a planted bug")
    else:
        group[0].found_seed = seed
        print(f"{group[0].bug:44} found by {profile} seed {seed}", flush=True)


def advance(simulator: Path, group: list[Search], seeds_max: int) -> None:
    """Searches for bugs of one profile for one time slice."""
    seeds = range(min(search.next_seed for search in group), seeds_max)
    last_seed, has_failed = swarm(simulator, group[0].profiles[0], tuple(search.bug for search in group), seeds)
    if has_failed:
        bisect(simulator, group, last_seed)
    for search in group:
        search.next_seed = last_seed + 1
        if search.found_seed is None and search.next_seed >= seeds_max:
            print(f"{search.bug:44} NOT FOUND in {seeds_max} seeds", flush=True)


def next_groups(searches: list[Search]) -> list[list[Search]]:
    """Returns each bug that has yet to try its recorded seed, or else one group per profile."""
    alone = [[search] for search in searches if search.recorded_seed is not None]
    by_profile = ([search for search in searches if search.profiles[0] == profile] for profile in PROFILES)
    return alone or [group for group in by_profile if group]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("simulator", type=Path, help="the sim binary")
    parser.add_argument("bugs", nargs="*", metavar="BUG", help="only these bugs (default: all)")
    parser.add_argument("--shard", default="1/1", metavar="I/N", help="only the Ith of N parts")
    parser.add_argument("--seeds", type=int, help=f"limit per bug (default: {SEEDS_MAX}, or {NODE_SEEDS_MAX} for node)")
    parser.add_argument("--record", action="store_true", help=f"save the successful seeds in {RECORDED_SEEDS.name}")
    arguments = parser.parse_args()

    shard = re.fullmatch(r"(\d+)/(\d+)", arguments.shard)
    if not shard or not 1 <= int(shard[1]) <= int(shard[2]):
        parser.error("--shard takes I/N with 1 <= I <= N, such as 2/8")
    if not arguments.simulator.is_file():
        parser.error(f"{arguments.simulator} does not exist: `cargo sim --version` builds it")
    arguments.shard = slice(int(shard[1]) - 1, None, int(shard[2]))
    return arguments


def list_bugs(simulator: Path, named: list[str]) -> dict[str, list[str]]:
    """Returns the profiles of each bug. Unless named, one with a saved server case is left to the kept-cases steps."""
    bugs: dict[str, list[str]] = {}
    for profile in PROFILES:
        listing = subprocess.check_output([simulator, "mutants", "--list", "--profile", profile], text=True)
        for line in listing.splitlines():
            bugs.setdefault(line.split()[0], []).append(profile)

    for case in ROOT.glob("corpus/sim/node/*.simcase"):
        covered = json.loads(case.read_text()).get("bites", [])
        if len(covered) == 1 and covered[0] not in named:
            bugs.pop(covered[0], None)
    return bugs


def main() -> int:
    arguments = parse_arguments()
    simulator = arguments.simulator.resolve()
    with simulator.open("rb") as binary:
        state = ROOT / "target/ci" / f"planted-{hashlib.file_digest(binary, 'sha256').hexdigest()[:16]}"
    state.mkdir(parents=True, exist_ok=True)

    bugs = list_bugs(simulator, arguments.bugs)
    if unknown := [bug for bug in arguments.bugs if bug not in bugs]:
        sys.exit(f"FAILED: there is no planted bug '{unknown[0]}'; see `sim mutants --list`")
    recorded = {bug: seed for bug, seed in json.loads(RECORDED_SEEDS.read_text()).items() if bug in bugs}

    def load(bug: str) -> Search:
        saved = state / bug
        if saved.exists():
            return Search(**json.loads(saved.read_text()))
        return Search(bug, bugs[bug], recorded.get(bug, 0))

    def seeds_max(search: Search) -> int:
        return int(arguments.seeds or (NODE_SEEDS_MAX if search.profiles[0] == "node" else SEEDS_MAX))

    def take_turn(group: list[Search]) -> None:
        if group[0].recorded_seed is None:
            advance(simulator, group, seeds_max(group[0]))
        else:
            group[0].try_recorded_seed(simulator)
        for search in group:
            temporary = state / f"{search.bug}.{os.getpid()}"
            temporary.write_text(json.dumps(asdict(search)))
            temporary.replace(state / search.bug)

    searches = [load(bug) for bug in arguments.bugs or bugs][arguments.shard]
    if not searches:
        sys.exit("FAILED: this shard has no planted bugs")

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        while True:
            missing = [search for search in searches if search.found_seed is None]
            unfinished = [search for search in missing if search.next_seed < seeds_max(search)]
            if not unfinished:
                break
            list(pool.map(take_turn, next_groups(unfinished)))

    if arguments.record:
        recorded |= {search.bug: search.found_seed for search in searches if search.found_seed is not None}
        RECORDED_SEEDS.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n")

    for search in missing:
        print(f"FAILED: {search.bug} after {search.next_seed} seeds")
    print(f"found {len(searches) - len(missing)} of {len(searches)} planted bugs")
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
