"""Measures aikv beside Kvrocks, Redis and Valkey, in turns, and prints one table. Needs Linux and redis-benchmark 7."""

import argparse
import os
import signal
import sys
from contextlib import ExitStack, closing
from itertools import zip_longest
from statistics import median

from clients import Figure
from systems import System
from workloads import WORKLOADS, Workload

Table = dict[str, dict[System, list[Figure]]]


def parse_arguments() -> argparse.Namespace:
    groups = "groups:\n" + "\n".join(f"  {name:10} {workload.__doc__}" for name, workload in WORKLOADS.items())
    parser = argparse.ArgumentParser("python3 benches/server", None, __doc__, groups, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("aikv", help="the program to measure")
    for peer in ("kvrocks", "redis", "valkey"):
        parser.add_argument(f"--{peer}", metavar="PROGRAM", help="compare with this server")
    parser.add_argument("--before", metavar="PROGRAM", help="compare with another build of aikv")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=WORKLOADS, metavar="GROUP")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of keys and requests")
    parser.add_argument("--rounds", type=int, default=5, help="the median counts")
    parser.add_argument("--cores", type=int, help="gives each server so many cores, and the clients the others; by default all share all")
    arguments = parser.parse_args()
    if arguments.scale < 0.01 or arguments.rounds < 1:
        parser.error("--scale must be at least 0.01, and --rounds at least 1")
    available = sorted(os.sched_getaffinity(0))
    if arguments.cores is not None and not 1 <= arguments.cores <= len(available):
        parser.error(f"--cores must be from 1 to {len(available)}")
    arguments.cores = tuple(available[: arguments.cores])
    os.sched_setaffinity(0, available[len(arguments.cores) :] or available)
    return arguments


def measure(workload: Workload, systems: list[System], scale: float, table: Table) -> None:
    with ExitStack() as stack:
        runs = [stack.enter_context(closing(workload(system, scale))) for system in systems]
        for turn in zip_longest(*runs):
            for system, measured in zip(systems, turn):
                if measured:
                    table.setdefault(measured[0], {}).setdefault(system, []).append(measured[1])


def rounded(number: float) -> str:
    return f"{number:.{0 if number >= 20 else 1 if number >= 0.995 else 2}f}"


def own_cell(own: Figure) -> str:
    return rounded(own.cost) + (f" ({rounded(own.rate / 1000)})" if own.rate else "")


def cell(own: Figure | None, peer: Figure | None) -> str:
    if not own or not peer or peer.cost <= 0:
        return ""
    others = f" ({rounded(own.rate / peer.rate)}, {rounded(own.p99_ms / peer.p99_ms)})" if peer.p99_ms else ""
    return rounded(own.cost / peer.cost) + others


def report(table: Table, own: list[System], peers: list[System]) -> None:
    pairs = [(system, peer) for system in own for peer in peers if peer.is_durable == system.is_durable]
    heads = [system.name for system in own] + [f"{system.name} / {peer.name}" for system, peer in pairs]
    print("Microseconds of processor time, unless the row names a unit.")
    print("In brackets: thousands a second; the ratios of rate and of p99.\n")
    print(f"| | {' | '.join(heads)} |\n|---|{'--:|' * len(heads)}")
    for name, rounds in table.items():
        row = {system: Figure(*map(median, zip(*figures))) for system, figures in rounds.items()}
        cells = [own_cell(row[system]) if system in row else "" for system in own]
        cells += [cell(row.get(system), row.get(peer)) for system, peer in pairs]
        print(f"| {name} | {' | '.join(cells)} |")


def main() -> None:
    arguments = parse_arguments()
    cores = arguments.cores
    own = [System("disk", arguments.aikv, "aikv", True, cores), System("memory", arguments.aikv, "aikv", False, cores)]
    known = [
        System("Kvrocks", arguments.kvrocks, "kvrocks", True, cores),
        *(System("Redis", arguments.redis, "redis", is_durable, cores) for is_durable in (True, False)),
        System("Valkey", arguments.valkey, "redis", False, cores),
        *(System("before", arguments.before, "aikv", is_durable, cores) for is_durable in (True, False)),
    ]
    peers = [peer for peer in known if peer.program]
    table: Table = {}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for number in range(arguments.rounds):
            for name in arguments.only:
                print(f"round {number + 1}: {name}", file=sys.stderr)
                measure(WORKLOADS[name], own + peers, arguments.scale, table)
    except (OSError, KeyboardInterrupt) as error:
        sys.exit(str(error) or "interrupted")
    finally:
        if table:
            report(table, own, peers)


main()
