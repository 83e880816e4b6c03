"""Runs workloads within a time limit, and contains each failure to the workload and system that it occurred in."""

import math
import signal
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field

from figures import Figure, Latency, Rows
from systems import System

# The fraction of its share of the time limit that a workload keeps even if earlier ones overrun.
RESERVED_FRACTION = 0.7


@dataclass(frozen=True)
class Workload:
    run: Callable[[System, float], Rows]
    # The table that its closed-loop rows go into.
    section: str
    # The approximate duration on two cores, which determines its share of the time limit.
    seconds: float
    # Runs one system at a time instead of alternating by row, so that no other server's background work interferes.
    is_exclusive: bool = False

    @property
    def name(self) -> str:
        return self.run.__name__


@dataclass
class Results:
    # One measurement per round, by row and system.
    rows: dict[tuple[Workload, str], dict[System, list[Figure | Latency | float]]] = field(default_factory=dict)
    failures: dict[tuple[Workload, System], str] = field(default_factory=dict)
    rounds: Counter[Workload] = field(default_factory=Counter)


class OutOfTime(Exception):
    """Unlike `TimeoutError`, this is not an `OSError`, which the loops that wait for a server would retry."""


@contextmanager
def interrupted_at(deadline: float) -> Iterator[None]:
    def expire(*_: object) -> None:
        raise OutOfTime("the workload exceeded its share of --minutes")

    remaining = deadline - time.monotonic()
    if remaining <= 0:
        expire()
    signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, remaining if math.isfinite(remaining) else 0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def run_once(workload: Workload, systems: list[System], scale: float, deadline: float, results: Results) -> float:
    """Measures one round of a workload, and returns its duration."""
    began = time.monotonic()
    results.rounds[workload] += 1
    with ExitStack() as stack:
        queue = deque((system, stack.enter_context(closing(workload.run(system, scale)))) for system in systems)
        while queue:
            system, rows = queue[0]
            try:
                with interrupted_at(deadline):
                    name, measurement = next(rows)
            except StopIteration:
                queue.popleft()
            except Exception as error:
                queue.popleft()
                results.failures[workload, system] = f"{type(error).__name__}: {error}"
                print(f"{workload.name} failed for {system.name}: {error}", file=sys.stderr)
            else:
                results.rows.setdefault((workload, name), {}).setdefault(system, []).append(measurement)
                if not workload.is_exclusive:
                    queue.rotate(-1)

    seconds = time.monotonic() - began
    print(f"{workload.name}, round {results.rounds[workload]}: {seconds:.1f} s", file=sys.stderr)
    return seconds


def run_all(
    workloads: list[Workload], systems: list[System], scale: float, rounds: int, seconds: float, results: Results
) -> None:
    """Runs every workload once, and then repeats those that still fit into `seconds`, starting with any that failed."""
    began = time.monotonic()
    total = sum(workload.seconds for workload in workloads)
    durations = {}
    for at, workload in enumerate(workloads):
        reserved = RESERVED_FRACTION * sum(later.seconds for later in workloads[at + 1 :]) / total
        durations[workload] = run_once(workload, systems, scale, began + seconds * (1 - reserved), results)

    failed = {workload for workload, _ in results.failures}
    for workload in sorted(workloads, key=lambda workload: workload not in failed) * (rounds - 1):
        if time.monotonic() + 1.5 * durations[workload] < began + seconds:
            durations[workload] = run_once(workload, systems, scale, began + seconds, results)
