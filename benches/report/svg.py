"""Draws SVG charts on logarithmic axes.

A chart follows the reader's color scheme and paints its own background, so that it stays legible on a page with the
opposite theme. Every mark is labeled, so nothing depends on color alone, and the description lists all the values.
"""

import math
import textwrap
from dataclasses import dataclass
from html import escape

from cells import Measurement

WIDTH = 860
MARGIN = 16
LINE_HEIGHT = 20
# Generous, because the font is the reader's choice.
CHARACTER_WIDTH = 8
VALUE_LABEL_WIDTH = 62

STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 } .range { fill: #1f2328 }
.title { font-size: 15px; font-weight: 600 } .heading { font-weight: 600 }
.background { fill: #ffffff } .band { fill: #f3f5f7 } .grid { fill: #d1d9e0 } .muted { fill: #59636e }
.accent { fill: #0969da } .loss { fill: none; stroke: #bc4c00; stroke-width: 2 }
@media (prefers-color-scheme: dark) {
  text, .range { fill: #f0f6fc }
  .background { fill: #0d1117 } .band { fill: #171d26 } .grid { fill: #3d444d } .muted { fill: #9ea7b3 }
  .accent { fill: #58a6ff } .loss { stroke: #f0883e }
}
"""


@dataclass
class Series:
    name: str
    # One per row, or `None` where there is no figure.
    values: list[Measurement | None]
    higher_is_better: bool

    @property
    def direction(self) -> str:
        return f"{'higher' if self.higher_is_better else 'lower'} is better"

    @property
    def exponents(self) -> list[float]:
        """The logarithms of all numbers that the axis has to cover."""
        return [math.log10(number) for value in self.values if value for number in value if number]


def label(value: float, digits: int = 3) -> str:
    value = float(f"{value:.{digits}g}")
    if value >= 1e6:
        return f"{value / 1e6:g}M"
    if value >= 1e4:
        return f"{value / 1e3:g}k"
    return f"{value:,.9f}".rstrip("0").rstrip(".")


def describe(value: Measurement | None) -> str:
    if value and value.low < value.high:
        return f"{label(value.median)} ({label(value.low)} to {label(value.high)})"
    return label(value.median) if value else "n/a"


def column_width(labels: list[str]) -> int:
    return max(map(len, labels), default=0) * CHARACTER_WIDTH + MARGIN


class Canvas:
    def __init__(self, title: str, subtitle: str, series: list[Series]) -> None:
        if any(value and value.low < value.high for one in series for value in one.values):
            subtitle += " Medians, with ranges as whiskers."
        self.title = title
        self.elements: list[str] = []
        # The first free position below the headings.
        self.top = 24
        for line in textwrap.wrap(title, 88):
            self.text(MARGIN, self.top, line, "title")
            self.top += LINE_HEIGHT
        self.text(MARGIN, self.top, subtitle, "muted")
        self.top += LINE_HEIGHT

    def text(self, x: float, middle: float, text: str, style: str = "", anchor: str = "start") -> None:
        attributes = f' class="{style}"' if style else ""
        if anchor != "start":
            attributes += f' text-anchor="{anchor}"'
        self.elements.append(f'<text x="{x:.1f}" y="{middle + 4.5:.1f}"{attributes}>{escape(text)}</text>')

    def rect(self, x: float, y: float, width: float, height: float, style: str) -> None:
        size = f'width="{width:.1f}" height="{height:.1f}"'
        self.elements.append(f'<rect x="{x:.1f}" y="{y:.1f}" {size} class="{style}"/>')

    def dot(self, x: float, y: float, style: str) -> None:
        self.elements.append(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="5" class="{style}"/>')

    def whisker(self, value: Measurement, origin: float, decade: float, y: float) -> None:
        """Draws the range of `value` on an axis that has the number 1 at `origin`."""
        if 0 < value.low < value.high:
            low, high = (origin + math.log10(end) * decade for end in (value.low, value.high))
            self.rect(low, y - 1, high - low, 2, "range")
            for x in (low, high):
                self.rect(x - 0.75, y - 4, 1.5, 8, "range")

    def bands(self, rows: list[str], top: float, height: float) -> float:
        """Draws the row labels on alternating backgrounds, and returns the bottom edge."""
        for at, row in enumerate(rows):
            if at % 2 == 0:
                self.rect(MARGIN / 2, top + at * height, WIDTH - MARGIN, height, "band")
            self.text(MARGIN, top + (at + 0.5) * height, row)
        return top + len(rows) * height

    def finish(self, height: float, rows: list[str], series: list[Series]) -> str:
        description = " ".join(
            f"{row}: " + ", ".join(f"{one.name} {describe(one.values[at])}" for one in series) + "."
            for at, row in enumerate(rows)
        )
        lines = [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"',
            '  role="img" aria-labelledby="title" aria-describedby="description">',
            "<!-- Generated by benches/report from a table in docs/benchmarks. Do not edit. -->",
            f'<title id="title">{escape(self.title)}</title>',
            f'<desc id="description">{escape(description)}</desc>',
            f"<style>{STYLE}</style>",
            f'<rect width="{WIDTH}" height="{height}" rx="6" class="background"/>',
            *self.elements,
            "</svg>\n",
        ]
        return "\n".join(lines)


def dot_chart(title: str, rows: list[str], series: list[Series]) -> str:
    """Plots absolute values as dots, because a logarithmic axis has no zero for a bar to start from."""
    canvas = Canvas(title, f"Logarithmic scale; {series[0].direction}.", series)
    row_height = len(series) * LINE_HEIGHT + 10
    bottom = canvas.bands(rows, canvas.top, row_height)
    left = MARGIN + column_width(rows) + column_width([one.name for one in series])

    exponents = [exponent for one in series for exponent in one.exponents] or [0]
    low = math.floor(min(exponents))
    high = max(max(exponents), low + 1)
    decade = (WIDTH - MARGIN - VALUE_LABEL_WIDTH - left) / (high - low)
    for exponent in range(low, math.floor(high) + 1):
        x = left + (exponent - low) * decade
        canvas.rect(x, canvas.top, 1, bottom - canvas.top, "grid")
        canvas.text(x, bottom + 14, label(10**exponent), "muted", "middle")

    for line, one in enumerate(series):
        style = "accent" if one.name.lower().startswith(("aikv", "aidb")) else "muted"
        for at, value in enumerate(one.values):
            y = canvas.top + at * row_height + 5 + (line + 0.5) * LINE_HEIGHT
            canvas.text(left - 12, y, one.name, style, "end")
            end: float = left
            if value and value.median:
                x, end = (left + (math.log10(number) - low) * decade for number in (value.median, value.high))
                canvas.rect(left, y - 0.5, x - left, 1, style)
                canvas.whisker(value, left - low * decade, decade, y)
                canvas.dot(x, y, style)
            canvas.text(end + 10, y, label(value.median) if value else "n/a")
    return canvas.finish(bottom + 32, rows, series)


def ratio_chart(title: str, rows: list[str], series: list[Series]) -> str:
    """Draws a panel for each series, with bars that start at a ratio of 1. All panels have the same scale."""
    canvas = Canvas(title, "Ratios on a logarithmic scale. Solid bars are wins, and outlined bars are losses.", series)
    top = canvas.top + 2 * LINE_HEIGHT + 4
    row_height = LINE_HEIGHT + 4
    bottom = canvas.bands(rows, top, row_height)
    first = MARGIN + column_width(rows)
    panel_width = (WIDTH - first) / len(series)

    exponents = [[0, *one.exponents] for one in series]
    span = max(0.3, *(max(panel) - min(panel) for panel in exponents))
    decade = (panel_width - VALUE_LABEL_WIDTH - MARGIN - 8) / span
    for panel, one in enumerate(series):
        left = first + panel * panel_width
        canvas.text(left, top - 34, one.name, "heading")
        canvas.text(left, top - 16, one.direction, "muted")
        axis = left + VALUE_LABEL_WIDTH + 8 - min(exponents[panel]) * decade
        canvas.rect(axis - 0.5, top, 1, bottom - top, "muted")
        canvas.text(axis, bottom + 14, "1×", "muted", "middle")

        for at, value in enumerate(one.values):
            y = top + (at + 0.5) * row_height
            canvas.text(left + VALUE_LABEL_WIDTH, y, f"{label(value.median, 2)}×" if value else "n/a", anchor="end")
            if value and value.median:
                length = math.log10(value.median) * decade
                style = "accent" if (value.median > 1) == one.higher_is_better else "loss"
                canvas.rect(axis + min(0, length), y - 6, abs(length), 12, style)
                canvas.whisker(value, axis, decade, y)
    return canvas.finish(bottom + 32, rows, series)
