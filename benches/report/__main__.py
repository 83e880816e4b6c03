"""Copies benchmark output into a page in docs/benchmarks, and regenerates all charts from the pages' tables."""

import argparse
import os
import platform
import re
import subprocess
import sys
from pathlib import Path

from charts import charts
from pages import fill, unfilled_rows

PAGES = Path(__file__).resolve().parents[2] / "docs/benchmarks"


def environment(commit: str) -> str:
    line = ["git", "rev-parse", "--verify", "--short=8", commit]
    commit = subprocess.check_output(line, cwd=Path(__file__).parent, text=True).strip()
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    cpu = model[1] if model else platform.machine()
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return f"at {commit} on Linux with {os.cpu_count()} cores ({cpu}) and {gib:.0f} GiB of memory"


def update_charts(directory: Path, check_only: bool) -> list[str]:
    """Makes the charts match the pages, unless `check_only`, and returns the problems that remain."""
    problems = []
    expected: dict[Path, str] = {}
    for page in sorted(directory.glob("*.md")):
        text = page.read_text("utf-8")
        try:
            problems += [f"{page.name}: {row!r} lacks a figure; measure three rounds" for row in unfilled_rows(text)]
            for name, svg in charts(text):
                if expected.setdefault(directory / "charts" / name, svg) != svg:
                    raise ValueError(f"two charts are named {name}")
        except ValueError as error:
            raise ValueError(f"{page.name}: {error}") from error

    for path in sorted({*expected, *directory.glob("charts/*.svg")}):
        if path.exists() and path.read_text("utf-8") == expected.get(path):
            continue
        if check_only:
            problems.append(f"{path} is stale; run `python3 benches/report`")
        elif path in expected:
            path.parent.mkdir(exist_ok=True)
            path.write_text(expected[path], "utf-8")
        else:
            path.unlink()
    return problems


def main() -> None:
    parser = argparse.ArgumentParser("python3 benches/report", description=__doc__)
    parser.add_argument("page", nargs="?", help="the page to fill in, such as server or engine")
    parser.add_argument("outputs", nargs="*", type=Path, help="benchmark output from this machine")
    parser.add_argument("--commit", default="HEAD", help="the commit that was measured (default: HEAD)")
    parser.add_argument("--check", action="store_true", help="only report stale charts and missing figures")
    parser.add_argument("--directory", type=Path, default=PAGES, help="use the pages here, for example for a preview")
    arguments = parser.parse_args()
    if arguments.page and (arguments.check or not arguments.outputs):
        parser.error("a page needs at least one output file, and cannot be combined with --check")
    if not any(arguments.directory.glob("*.md")):
        parser.error(f"there are no pages in {arguments.directory}")

    try:
        if arguments.page:
            page = arguments.directory / f"{arguments.page}.md"
            outputs = [path.read_text("utf-8") for path in arguments.outputs]
            page.write_text(fill(page.read_text("utf-8"), outputs, environment(arguments.commit)), "utf-8")
        problems = update_charts(arguments.directory, arguments.check)
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        problems = [str(error)]
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
