"""Compares aikv with Kvrocks, Redis and Valkey, and prints Markdown tables. Needs Linux and redis-benchmark 7.

If a workload fails, the others still run and the exit status is 1. Ctrl-C prints the results so far.
"""

import argparse
import math
import os
import shutil
import signal
import sys

import workloads
from large import large
from latency import latency
from locks import serial
from nodes import cluster
from prefix import prefix
from runner import Results, Workload, run_all
from systems import System
from tables import render

# The workloads behind docs/benchmarks/server.md. Earlier ones get any spare time first.
DEFAULT = [
    Workload(workloads.pipelined, "Commands", 30),
    Workload(latency, "Latency", 430, is_exclusive=True),
    Workload(large, "Large dataset", 90, is_exclusive=True),
    Workload(cluster, "Cluster", 30),
    Workload(prefix, "Prefix search", 35),
    Workload(workloads.cache, "Cache", 30),
    Workload(workloads.values, "Commands", 8),
    Workload(workloads.cold, "Cold data", 15),
    Workload(workloads.members, "Cold data", 8),
    Workload(workloads.queue, "Commands", 8),
    Workload(workloads.hashes, "Commands", 12),
    Workload(workloads.modules, "Commands", 8),
    Workload(workloads.heavy, "Commands", 12),
    Workload(workloads.footprint, "Commands", 12),
    Workload(workloads.idle, "Commands", 12),
]
OPTIONAL = [
    Workload(workloads.single, "Commands", 60),
    Workload(workloads.always, "Commands", 10),
    Workload(workloads.small, "Commands", 30),
    Workload(workloads.expiry, "Commands", 50),
    Workload(workloads.hot, "Commands", 50),
    Workload(workloads.restart, "Commands", 40),
    Workload(serial, "Commands", 60),
]
WORKLOADS = {workload.name: workload for workload in DEFAULT + OPTIONAL}


def parse_arguments() -> argparse.Namespace:
    epilog = ""
    for title, listed in [("default workloads", DEFAULT), ("other workloads", OPTIONAL)]:
        epilog += f"\n{title}:\n" + "".join(f"  {workload.name:10} {workload.run.__doc__}\n" for workload in listed)
    parser = argparse.ArgumentParser(
        "python3 benches/server", None, __doc__, epilog, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("aikv", help="the binary to measure")
    for peer in ("kvrocks", "redis", "valkey"):
        parser.add_argument(f"--{peer}", metavar="BINARY", help="compare with this server")
    parser.add_argument("--before", metavar="BINARY", help="compare with another aikv build")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, metavar="WORKLOAD", help="run these workloads")
    parser.add_argument("--scale", type=float, default=1, help="multiply key counts, request counts and durations")
    parser.add_argument("--rounds", type=int, default=3, help="report the median and range of this many (default: 3)")
    parser.add_argument("--minutes", type=float, default=math.inf, help="time limit, which may reduce the rounds")
    parser.add_argument("--cores", type=int, help="pin servers to this many cores, and clients to the rest")
    arguments = parser.parse_args()

    if not (0.01 <= arguments.scale < math.inf and arguments.rounds >= 1 and arguments.minutes > 0):
        parser.error("--scale must be at least 0.01, --rounds at least 1, and --minutes positive")
    servers = (arguments.aikv, arguments.kvrocks, arguments.redis, arguments.valkey, arguments.before)
    for program in (*servers, "redis-benchmark", "taskset"):
        if program is not None and not shutil.which(program):
            parser.error(f"cannot run {program!r}: install it or correct the path")
    available = len(os.sched_getaffinity(0))
    if arguments.cores is not None and not 1 <= arguments.cores <= available:
        parser.error(f"--cores must be from 1 to {available}")
    return arguments


def describe(arguments: argparse.Namespace, systems: list[System], results: Results) -> str:
    """Returns the first line of the output, which benches/report copies into the manual."""
    parts = [", ".join(dict.fromkeys(system.version() for system in systems)), f"scale {arguments.scale:g}"]
    if arguments.cores:
        parts.append(f"`--cores {arguments.cores}`")
    for count in sorted(set(results.rounds.values())):
        names = ", ".join(f"`{workload.name}`" for workload, rounds in results.rounds.items() if rounds == count)
        if results.rounds == dict.fromkeys(DEFAULT, count):
            names = "each workload"
        parts.append(f"one round of {names}" if count == 1 else f"medians of {count} rounds of {names}")
    return "; ".join(parts)


def main() -> None:
    arguments = parse_arguments()
    available = sorted(os.sched_getaffinity(0))
    cores = tuple(available[: arguments.cores])
    os.sched_setaffinity(0, available[len(cores) :] or available)

    candidates = {
        System("aikv on disk", arguments.aikv, "aikv", True, cores): [
            System("Kvrocks", arguments.kvrocks, "kvrocks", True, cores),
            System("Redis", arguments.redis, "redis", True, cores),
            System("before", arguments.before, "aikv", True, cores),
        ],
        System("aikv in memory", arguments.aikv, "aikv", False, cores): [
            System("Redis", arguments.redis, "redis", False, cores),
            System("Valkey", arguments.valkey, "redis", False, cores),
            System("before", arguments.before, "aikv", False, cores),
        ],
    }
    peers = {own: [peer for peer in others if peer.program] for own, others in candidates.items()}
    systems = [system for own in peers for system in (own, *peers[own])]
    selected = [WORKLOADS[name] for name in arguments.only] if arguments.only else DEFAULT

    results = Results()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        run_all(selected, systems, arguments.scale, arguments.rounds, arguments.minutes * 60, results)
    except KeyboardInterrupt:
        sys.exit("interrupted")
    finally:
        print(describe(arguments, systems, results), render(results, peers), sep="\n\n")
    sys.exit(1 if results.failures else 0)


if __name__ == "__main__":
    main()
