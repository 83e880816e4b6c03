"""Finds the chart definitions in a page and reads their data from the next table. benches/README.md has the syntax."""

import re
import tomllib
from typing import Any

from cells import SEPARATOR, Measurement, parse_figure
from pages import MISSING, Table, tables
from svg import Series, dot_chart, ratio_chart

DEFINITION = re.compile(r"(?P<options>.*?)-->\s*!\[(?P<title>[^]]+)]\(charts/(?P<file>[\w-]+\.svg)\)", re.DOTALL)
OPTIONS = {"values": list, "ratios": list, "higher": list, "rows": list, "numerator": str, "part": int}


def number(table: Table, row: str, column: str, part: int | None) -> Measurement | None:
    """Parses a cell, or one part of a cell such as `1.0 / 2.5 / 40`."""
    if row not in table.rows or column not in table.columns:
        raise ValueError(f"table {table.title!r} has no row {row!r} with column {column!r}; columns: {table.columns}")
    cell = table.rows[row][column].strip("*")
    parts = cell.split(SEPARATOR)
    if part is not None and 1 <= part <= len(parts):
        cell = parts[part - 1]
    if cell in ("", "-", "failed", MISSING):
        return None
    return parse_figure(cell)


def chart(title: str, options: dict[str, Any], table: Table) -> str:
    for name, value in options.items():
        if not isinstance(value, OPTIONS.get(name, ())):
            raise ValueError(f"chart option {name!r} is unknown or has the wrong type; see benches/README.md")
    columns = options.get("values") or options.get("ratios")
    if not columns or {"values", "ratios"} <= options.keys():
        raise ValueError(f"chart {title!r} needs either `values` or `ratios`")
    higher = options.get("higher", [])
    if not set(higher) <= set(columns):
        raise ValueError(f"`higher` names a column that chart {title!r} does not show")
    rows = options.get("rows", list(table.rows))

    def read(column: str) -> list[Measurement | None]:
        return [number(table, row, column, options.get("part")) for row in rows]

    series = [Series(column, read(column), column in higher) for column in columns]
    if numerator := options.get("numerator"):
        for one in series:
            one.name = f"{numerator} vs. {one.name}"
            pairs = zip(read(numerator), one.values, strict=True)
            one.values = [own.relative_to(peer) if own and peer else None for own, peer in pairs]

    labels = [row.replace("`", "") for row in rows]
    return (dot_chart if "values" in options else ratio_chart)(title, labels, series)


def charts(page: str) -> list[tuple[str, str]]:
    """Returns the file name and SVG text of each chart in `page`."""
    found = []
    for marker in re.finditer("<!-- chart", page):
        match = DEFINITION.match(page, marker.end())
        following = tables(page[marker.end() :])
        if not match or not following:
            raise ValueError("a chart comment must be followed by ![title](charts/NAME.svg) and then a table")
        found.append((match["file"], chart(match["title"], tomllib.loads(match["options"]), following[0])))
    return found
