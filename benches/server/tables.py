"""Formats results as Markdown. benches/report finds tables, rows and columns by the names that are printed here."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from figures import Figure, Latency
from runner import Results
from systems import System

THROUGHPUT = "Requests/s"
# A figure from fewer rounds gets no range, and benches/report does not publish it.
ROUNDS_MIN = 3


@dataclass
class Summary:
    """A row's measurements, by system, metric and round."""

    name: str
    values: dict[System, list[tuple[float, ...]]]
    # The systems that have no value because they failed.
    failed: set[System]

    def value(self, system: System, metric: int) -> str:
        if system in self.failed:
            return "failed"
        if system not in self.values:
            return "-"
        rounds = self.values[system][metric]
        return rounded(median(rounds), 3) + spread(rounds, 3)

    def ratio(self, own: System, peer: System, metric: int, higher_is_better: bool = False) -> str:
        """Returns aikv's median divided by the peer's, in bold if aikv loses, and the range of the rounds' ratios."""
        if self.failed & {own, peer}:
            return "failed"
        if own not in self.values or peer not in self.values:
            return "-"
        # A system that has failed in some round has fewer measurements.
        pairs = zip(self.values[own][metric], self.values[peer][metric], strict=False)
        usable = [pair for pair in pairs if all(0 < value < math.inf for value in pair)]
        if not usable:
            return "-"

        ratio = median(ours for ours, _ in usable) / median(theirs for _, theirs in usable)
        text = rounded(ratio, 2)
        if text != "1.0" and (ratio < 1) == higher_is_better:
            text = f"**{text}**"
        return text + spread([ours / theirs for ours, theirs in usable], 2)


def spread(rounds: Sequence[float], digits: int) -> str:
    if len(rounds) < ROUNDS_MIN or math.inf in rounds:
        return ""
    return f" ({rounded(min(rounds), digits)}–{rounded(max(rounds), digits)})"


def rounded(number: float, digits: int) -> str:
    """Rounds to significant digits, without an exponent."""
    if not math.isfinite(number):
        # redis-benchmark reports an infinite rate for a run of under a millisecond.
        return "-"
    scientific = f"{number:.{digits - 1}e}"
    decimals = max(0, digits - 1 - int(scientific.partition("e")[2]))
    return f"{float(scientific):,.{decimals}f}"


def markdown(title: str, rows: list[Summary], columns: list[tuple[str, list[str]]]) -> str:
    """Omits columns that apply to no row."""
    kept = [[name, *cells] for name, cells in columns if set(cells) != {"-"}]
    lines = [f"| {' | '.join(cells)} |" for cells in zip([title, *(row.name for row in rows)], *kept, strict=True)]
    lines.insert(1, "|---|" + "--:|" * len(kept))
    return "\n".join(lines)


def ratio_table(title: str, metrics: tuple[str, ...], rows: list[Summary], own: System, peers: list[System]) -> str:
    columns = []
    for metric, name in enumerate(metrics):
        columns.append((name, [row.value(own, metric) for row in rows]))
        for peer in peers:
            columns.append((f"vs. {peer.name}", [row.ratio(own, peer, metric, name == THROUGHPUT) for row in rows]))
    return markdown(title, rows, columns)


def latency_table(title: str, metric: int, rows: list[Summary], peers: dict[System, list[System]]) -> str:
    columns = []
    for own in peers:
        columns.append((own.name, [row.value(own, metric) for row in rows]))
        for peer in peers[own]:
            if any(peer in row.values for row in rows):
                columns.append((peer.name, [row.value(peer, metric) for row in rows]))
                columns.append(("ratio", [row.ratio(own, peer, metric) for row in rows]))
    return markdown(title, rows, columns)


def render(results: Results, peers: dict[System, list[System]]) -> str:
    """Returns all tables and failures. `peers` maps each aikv engine to the systems that it is compared with."""
    latencies = []
    sections: dict[tuple[str, tuple[str, ...]], list[Summary]] = {}
    for (workload, name), by_system in results.rows.items():
        row = Summary(name, {}, {system for at, system in results.failures if at == workload} - by_system.keys())
        for system, rounds in by_system.items():
            samples = [sample if isinstance(sample, tuple) else (sample,) for sample in rounds]
            row.values[system] = list(zip(*samples, strict=True))

        match next(iter(by_system.values()))[0]:
            case Latency():
                latencies.append(row)
            case Figure():
                sections.setdefault((workload.section, (THROUGHPUT, "p99 ms", "CPU µs")), []).append(row)
            case _:
                sections.setdefault(("Resources", ("aikv",)), []).append(row)

    blocks = []
    if latencies:
        for metric, name in enumerate(("p50", "p99", "p99.9", "Maximum")):
            blocks.append(latency_table(f"{name} latency, ms", metric, latencies, peers))
    for (section, metrics), rows in sections.items():
        for own in peers:
            if own_rows := [row for row in rows if own in row.values or own in row.failed]:
                title = f"{section} {'on disk' if own.is_durable else 'in memory'}"
                blocks.append(ratio_table(title, metrics, own_rows, own, peers[own]))
    for (workload, system), error in results.failures.items():
        blocks.append(f"**failed**: {workload.name}, {system.name}: {error}")
    return "\n\n".join(blocks)
