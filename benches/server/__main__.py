"""Measures aikv beside Kvrocks, Redis and Valkey, in turns, and prints one table. Needs Linux and redis-benchmark 7."""

import argparse
import signal
import sys
from contextlib import ExitStack, closing
from itertools import zip_longest

from clients import Figure
from systems import System
from workloads import WORKLOADS, Workload

Table = dict[str, dict[System, Figure]]


def parse_arguments() -> argparse.Namespace:
    groups = "groups:\n" + "\n".join(f"  {name:10} {workload.__doc__}" for name, workload in WORKLOADS.items())
    parser = argparse.ArgumentParser("python3 benches/server", None, __doc__, groups, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("aikv", help="the program to measure")
    for peer in ("kvrocks", "redis", "valkey"):
        parser.add_argument(f"--{peer}", metavar="PROGRAM", help="compare with this server")
    parser.add_argument("--before", metavar="PROGRAM", help="compare with another build of aikv")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=WORKLOADS, metavar="GROUP")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of keys and requests")
    parser.add_argument("--rounds", type=int, default=3, help="the best one counts")
    arguments = parser.parse_args()
    if arguments.scale < 0.01 or arguments.rounds < 1:
        parser.error("--scale must be at least 0.01, and --rounds at least 1")
    return arguments


def measure(workload: Workload, systems: list[System], scale: float, table: Table) -> None:
    with ExitStack() as stack:
        runs = [stack.enter_context(closing(workload(system, scale))) for system in systems]
        for turn in zip_longest(*runs):
            for system, measured in zip(systems, turn):
                if measured:
                    row, figure = table.setdefault(measured[0], {}), measured[1]
                    row[system] = figure.best(row.get(system, figure))


def rounded(number: float) -> str:
    return f"{number:.{0 if number >= 20 else 1 if number >= 0.995 else 2}f}"


def cell(own: Figure | None, peer: Figure | None) -> str:
    if not own or not peer or peer.cost <= 0:
        return ""
    others = f" ({rounded(own.rate / peer.rate)}, {rounded(own.p99_ms / peer.p99_ms)})" if peer.p99_ms else ""
    return rounded(own.cost / peer.cost) + others


def report(table: Table, own: list[System], peers: list[System]) -> None:
    pairs = [(system, peer) for system in own for peer in peers if peer.is_durable == system.is_durable]
    heads = [system.name for system in own] + [f"{system.name} / {peer.name}" for system, peer in pairs]
    print("Microseconds of processor time, unless the row names a unit. In brackets: the ratios of rate and of p99.\n")
    print(f"| | {' | '.join(heads)} |\n|---|{'--:|' * len(heads)}")
    for name, row in table.items():
        cells = [rounded(row[system].cost) if system in row else "" for system in own]
        cells += [cell(row.get(system), row.get(peer)) for system, peer in pairs]
        print(f"| {name} | {' | '.join(cells)} |")


def main() -> None:
    arguments = parse_arguments()
    own = [System("disk", arguments.aikv, "aikv", True), System("memory", arguments.aikv, "aikv", False)]
    known = [
        System("Kvrocks", arguments.kvrocks, "kvrocks", True),
        *(System("Redis", arguments.redis, "redis", is_durable) for is_durable in (True, False)),
        System("Valkey", arguments.valkey, "redis", False),
        *(System("before", arguments.before, "aikv", is_durable) for is_durable in (True, False)),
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
