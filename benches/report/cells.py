"""Parses the figures in table cells, and combines the cells of several rounds into a median and a range."""

import re
from typing import NamedTuple

ROUNDS_MIN = 3
# Separates the figures in a cell such as `1.0 / 2.5 / 40`.
SEPARATOR = " / "

NUMBER = r"\d[\d,]*(?:\.\d+)?[kM]?"
FIGURE = re.compile(rf"\**({NUMBER})\**(?: \(({NUMBER})–({NUMBER})\))?")
MULTIPLIERS = {"k": 1e3, "M": 1e6}


class Measurement(NamedTuple):
    median: float
    low: float
    high: float

    def relative_to(self, other: "Measurement") -> "Measurement | None":
        """Divides by `other`. The range compares opposite extremes, because a table does not pair the rounds."""
        if not self.low or not other.low:
            return None
        return Measurement(self.median / other.median, self.low / other.high, self.high / other.low)


def parse_figure(text: str) -> Measurement:
    """Parses a figure such as `1,300`, `47.2k` or `**3.2** (2.9–3.3)`."""
    match = FIGURE.fullmatch(text)
    if not match:
        raise ValueError(f"{text!r} is not a number; a chart needs `part` if the cell holds several")
    numbers = (number.replace(",", "") for number in match.groups(match[1]))
    return Measurement(*(float(number.rstrip("kM")) * MULTIPLIERS.get(number[-1], 1) for number in numbers))


def combine(cells: list[str]) -> str | None:
    """Returns the last cell that has a range, or else treats each as one round. Returns `None` if there are too few."""
    if ranged := [cell for cell in cells if "–" in cell]:
        return ranged[-1]
    if set(cells) == {"-"}:
        return "-"
    rounds = [cell.split(SEPARATOR) for cell in cells if cell != "-"]
    if len(rounds) < ROUNDS_MIN:
        return None

    parts = []
    for figures in zip(*rounds, strict=True):
        if "-" in figures:
            parts.append("-")
        else:
            ordered = sorted(figures, key=parse_figure)
            parts.append(f"{ordered[len(ordered) // 2]} ({ordered[0].strip('*')}–{ordered[-1].strip('*')})")
    return SEPARATOR.join(parts)
