"""Parses Markdown tables, and copies benchmark output into a manual page.

The page chooses which tables, rows and columns to show, and the output supplies their cells. A table is identified by
its top left cell. Every table marked `<!-- measured -->` is refilled, so that the run description covers all of them.
"""

import re
import textwrap
from dataclasses import dataclass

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


def fill(page: str, outputs: list[str], environment: str) -> str:
    """Returns `page` with the figures from `outputs`. A row in a later output replaces that in an earlier one."""
    measured: dict[str, dict[str, dict[str, str]]] = {}
    for output in outputs:
        for table in tables(output):
            measured.setdefault(table.title, {}).update(table.rows)

    marked = re.compile(rf"(?<=<!-- measured -->\n\n){TABLE}", re.MULTILINE)
    if not any(parse_table(table).title in measured for table in marked.findall(page)):
        raise ValueError("the output has none of the page's <!-- measured --> tables; is it from another benchmark?")

    def refill(match: re.Match[str]) -> str:
        table = parse_table(match[0])
        lines = match[0].splitlines()[:2]
        for name, previous in table.rows.items():
            row = measured.get(table.title, {}).get(name, {})
            cells = [name]
            for column in table.columns:
                if column in row and "failed" not in row[column]:
                    cells.append(row[column])
                else:
                    # A dash means that the column does not apply to this row.
                    cells.append("-" if previous[column] == "-" else MISSING)
            lines.append(f"| {' | '.join(cells)} |")
        return "\n".join(lines) + "\n"

    runs = ". Separate run: ".join(output.strip().partition("\n")[0] for output in outputs)
    description = textwrap.fill(f"Measured {environment}: {runs}.", 120, break_on_hyphens=False)
    page, count = re.subn(r"(?<=<!-- run -->\n\n).+(?:\n.+)*", lambda _: description, marked.sub(refill, page))
    if count != 1:
        raise ValueError("the page needs exactly one paragraph marked <!-- run -->, for the run description")
    return page
