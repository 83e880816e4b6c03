"""The measurements that workloads yield."""

import math
from collections.abc import Generator, Sequence
from typing import NamedTuple


class Figure(NamedTuple):
    """The result of a closed-loop run."""

    requests_per_second: float
    p99_ms: float
    cpu_us_per_request: float


class Latency(NamedTuple):
    """The result of a fixed-rate run, in milliseconds."""

    p50: float
    p99: float
    p999: float
    maximum: float


# A plain number is resource usage: lower is better, and the row's name gives the unit.
Row = tuple[str, Figure | Latency | float]
Rows = Generator[Row, None, None]


def percentile(samples: Sequence[float], fraction: float) -> float:
    """Returns the nearest-rank percentile."""
    return sorted(samples)[math.ceil(fraction * len(samples)) - 1]
