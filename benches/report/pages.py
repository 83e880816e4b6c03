"""Parses Markdown tables, and copies benchmark output into a manual page.

The page chooses which tables, rows and columns to show, and the output supplies their cells. A table is identified by
its top left cell. Every table marked `<!-- measured -->` is refilled, so that the run description covers all of them.
"""

import re
import textwrap
from collections import Counter
from dataclasses import dataclass

from cells import combine

TABLE = r"^\|.*\|\n\|[-:| ]+\|\n(?:\|.*\|(?:\n|\Z))*"
# Stands for a figure that the page shows but no run has supplied.
MISSING = "?"


@dataclass
class Table:
    title: str
    columns: list[str]
    # The cells by row name and column name.
    rows: dict[str, dict[str, str]]


def parse_table(text: str) -> Table:
    (title, *headers), _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines())

    # Ratio headers repeat, so they are qualified by the column that they follow, as in "p99 ms vs. Redis".
    columns = []
    subject = ""
    for header in headers:
        if header == "ratio" or header.startswith("vs. "):
            columns.append(f"{subject} {header}")
        else:
            subject = header
            columns.append(header)

    rows = {}
    for name, *cells in lines:
        if len(cells) != len(columns):
            raise ValueError(f"row {name!r} of table {title!r} has {len(cells)} cells instead of {len(columns)}")
        rows[name] = dict(zip(columns, cells, strict=True))
    return Table(title, columns, rows)


def tables(text: str) -> list[Table]:
    return [parse_table(table) for table in re.findall(TABLE, text, re.MULTILINE)]


def unfilled_rows(page: str) -> list[str]:
    return [
        f"{table.title}: {name}"
        for table in tables(page)
        for name, row in table.rows.items()
        if MISSING in row.values()
    ]


def run_description(output: str) -> str:
    """Returns the first line of an output, without the duration that differs between equal runs."""
    return output.strip().partition("\n")[0].partition("; the run took")[0]


def fill(page: str, outputs: list[str], environment: str) -> str:
    """Returns `page` with the figures from `outputs`. A figure from fewer than three rounds counts as missing."""
    measured = [(run_description(output), table) for output in outputs for table in tables(output)]
    titles = {table.title for _, table in measured}

    marked = re.compile(rf"<!-- measured(?:: (?P<run>.+))? -->\n\n(?P<table>{TABLE})", re.MULTILINE)
    if not any(parse_table(match["table"]).title in titles for match in marked.finditer(page)):
        raise ValueError("the output has none of the page's <!-- measured --> tables; is it from another benchmark?")

    def refill(match: re.Match[str]) -> str:
        table = parse_table(match["table"])
        sources = [(run, one) for run, one in measured if one.title == table.title and (match["run"] or "") in run]
        # Keep the marker, the blank line and the two header lines.
        lines = match[0].splitlines()[:4]
        for name, previous in table.rows.items():
            rows = [one.rows[name] for _, one in sources if name in one.rows]
            # A description starts with the sizes or versions that were measured.
            if len({run.partition(";")[0] for run, one in sources if name in one.rows}) > 1:
                raise ValueError(f"different runs have the row {name!r}; select one with <!-- measured: TEXT -->")
            cells = [name]
            for column in table.columns:
                cell = combine([row[column] for row in rows if column in row and "failed" not in row[column]])
                # A dash means that the column does not apply to this row.
                cells.append(cell or ("-" if previous[column] == "-" else MISSING))
            lines.append(f"| {' | '.join(cells)} |")
        return "\n".join(lines) + "\n"

    counts = Counter(map(run_description, outputs))
    runs = ". Separate run: ".join(run if count == 1 else f"{run}, run {count} times" for run, count in counts.items())
    description = textwrap.fill(f"Measured {environment}: {runs}.", 120, break_on_hyphens=False)
    page, count = re.subn(r"(?<=<!-- run -->\n\n).+(?:\n.+)*", lambda _: description, marked.sub(refill, page))
    if count != 1:
        raise ValueError("the page needs exactly one paragraph marked <!-- run -->, for the run description")
    return page
