"""Tests page filling, chart generation and the staleness check."""

import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

from charts import charts
from pages import fill, unfilled_rows

HEADER = "| Commands | Rate | vs. Redis | CPU | vs. Redis |\n|---|--:|--:|--:|--:|\n"
PAGE = f"<!-- run -->\n\nOld\nrun.\n\n<!-- measured -->\n\n{HEADER}| GET | 9 | 9 | 9 | 9 |\n| SET | 9 | - | 9 | 9 |\n"


def chart_page(options, row, title="Title"):
    table = f"| operations/s | aidb | fjall |\n|---|--:|--:|\n| {row} |\n"
    return f"<!-- chart\n{options}\n-->\n![{title}](charts/a.svg)\n\n{table}"


def draw(*arguments):
    [(_, svg)] = charts(chart_page(*arguments))
    return ElementTree.fromstring(svg)


def ranged(rows):
    return re.sub(r"\d", r"\g<0> (0–9)", rows)


class Filling(unittest.TestCase):
    def test_old_figures_never_survive_under_a_new_description(self):
        rows = ranged("| GET | 1 | 2 | 3 | failed |\n| DEL | 1 | 1 | 1 | 1 |")
        page = fill(PAGE, [f"v2\n\n{HEADER}{rows}"], "here")
        self.assertTrue(page.endswith(ranged("| GET | 1 | 2 | 3 | ? |\n| SET | ? | - | ? | ? |\n")))
        self.assertIn("\n\nMeasured here: v2.\n\n", page)
        self.assertEqual(unfilled_rows(page), ["Commands: GET", "Commands: SET"])

    def test_later_output_replaces_rows(self):
        first = ranged(f"a\n\n{HEADER}| GET | 1 | 2 | 3 | 4 |\n| SET | 1 | - | 1 | failed |\n")
        page = fill(PAGE, [first, ranged(f"a; retry\n\n{HEADER}| SET | 5 | - | 7 | 8 |\n")], "here")
        self.assertIn(ranged("| GET | 1 | 2 | 3 | 4 |\n| SET | 5 | - | 7 | 8 |\n"), page)

    def test_single_rounds_are_combined_if_there_are_three(self):
        rounds = ["1.2M | **0.5** | - / 3", "900k | 1.1 | - / 10", "1.0M | **0.9** | - / 2"]
        outputs = [f"a; the run took {at} s\n\n{HEADER}| GET | {cells} | - |\n" for at, cells in enumerate(rounds)]
        page = fill(PAGE, outputs, "here")
        self.assertIn("| GET | 1.0M (900k–1.2M) | **0.9** (0.5–1.1) | - / 3 (2–10) | - |", page)
        self.assertIn("Measured here: a, run 3 times.", page)
        self.assertIn("| GET | ? | ? | ? | - |", fill(PAGE, outputs[:2], "here"))

    def test_marker_selects_the_run(self):
        outputs = [ranged(f"{run}\n\n{HEADER}| GET | {at} | - | - | - |\n") for at, run in enumerate(["small", "big"])]
        self.assertIn("| GET | 0 (", fill(PAGE.replace("measured", "measured: small"), outputs, "here"))
        with self.assertRaisesRegex(ValueError, "different runs"):
            fill(PAGE, outputs, "here")

    def test_unrelated_output_is_rejected(self):
        with self.assertRaisesRegex(ValueError, "another benchmark"):
            fill(PAGE, [HEADER.replace("Commands", "records/s")], "here")


class Charts(unittest.TestCase):
    def test_text_is_escaped(self):
        svg = draw('values = ["aidb"]', "<a> & b | **1,300** | 2", "x < y & z")
        self.assertEqual(svg.findtext("{*}title"), "x < y & z")
        self.assertEqual(svg.findtext("{*}desc"), "<a> & b: aidb 1,300.")

    def test_engine_cells_are_understood(self):
        options = 'ratios = ["fjall"]\nnumerator = "aidb"\npart = 2'
        for cells, ratio in [("1.20M | 400k", "3"), ("- / 2.0 | 1 / 8", "0.25"), ("5 | **failed**", "n/a")]:
            self.assertEqual(draw(options, f"put | {cells}").findtext("{*}desc"), f"put: aidb vs. fjall {ratio}.")

    def test_ranges_are_drawn_within_the_chart(self):
        for options, description in [
            ('values = ["aidb"]', "put: aidb 8 (0.4 to 2,000)."),
            ('ratios = ["fjall"]\nnumerator = "aidb"', "put: aidb vs. fjall 4 (0.1 to 2,000)."),
        ]:
            svg = draw(options, "put | **8** (0.4–2k) | 2 (1–4)")
            self.assertEqual(svg.findtext("{*}desc"), description)
            _, low, high = (float(mark.get("x")) for mark in svg.findall("*[@class='range']"))
            self.assertTrue(0 < low < high < float(svg.get("width")))

    def test_losses_depend_on_the_direction(self):
        for higher, losses in [("[]", 1), ('["aidb"]', 0)]:
            svg = draw(f'ratios = ["aidb"]\nhigher = {higher}', "put | 2 | 2")
            self.assertEqual(len(svg.findall("*[@class='loss']")), losses)

    def test_bad_definitions_are_rejected(self):
        for options in ("", 'values = ["redb"]', 'values = ["fjall"]', 'values = ["aidb"]\ncolor = 1'):
            with self.subTest(options), self.assertRaises(ValueError):
                draw(options, "put | 1 | 1 / 2")

    def test_check_finds_absent_stale_and_orphaned_charts(self):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        line = [sys.executable, "-B", Path(__file__).parent, "--directory", directory]
        for text in (*(chart_page('values = ["aidb"]', f"put | {value} | 1") for value in (1, 2)), "No chart."):
            Path(directory, "page.md").write_text(text)
            runs = [subprocess.run(line + flags, capture_output=True) for flags in (["--check"], [], ["--check"])]
            self.assertEqual([run.returncode for run in runs], [1, 0, 0])
