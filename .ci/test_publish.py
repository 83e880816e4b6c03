"""Checks how `dist/publish crates` handles refusals, with stand-ins for `cargo` and `sleep`."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[1]
# Refuses the last crate with the message in $REFUSAL, until the script has slept.
CARGO = """#!/bin/sh
[ "$1" = publish ] || exit 1
if [ "$4" = aidb-sim ] && [ ! -e slept ]; then echo "$REFUSAL" >&2; exit 101; fi
echo "$4" >>published
"""
SLEEP = '#!/bin/sh\necho "$1" >>slept\n'
RATE_LIMIT = "(status 429 Too Many Requests): Please try again after {} GMT or email help@crates.io"


class Crates(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        files = {
            "Cargo.toml": 'version = "1.0.0"\n',
            "CHANGELOG.md": "## 1.0.0, 2030-01-01\n",
            "dist/helm/aikv/Chart.yaml": "version: 1.0.0\nappVersion: 1.0.0\n",
            "bin/cargo": CARGO,
            "bin/sleep": SLEEP,
        }
        for name, text in files.items():
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o755)
        shutil.copy(PROJECT / "dist/publish", self.root / "dist")

    def publish(self, refusal: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PATH": f"{self.root}/bin:{os.environ['PATH']}", "REFUSAL": refusal}
        command = [self.root / "dist/publish", "crates", "v1.0.0"]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def test_a_rate_limit_is_waited_out(self) -> None:
        run = self.publish(RATE_LIMIT.format("Mon, 01 Jan 2024 00:00:00"))
        self.assertEqual(run.returncode, 0, run.stderr)
        self.assertEqual((self.root / "slept").read_text(), "10\n")
        self.assertEqual(len((self.root / "published").read_text().split()), 7)

    def test_a_long_wait_or_another_error_fails_at_once(self) -> None:
        for refusal, advice in (
            (RATE_LIMIT.format("Mon, 01 Jan 2300 00:00:00"), "run this step again then"),
            ("(status 403 Forbidden)", "cannot publish aidb-sim"),
        ):
            run = self.publish(refusal)
            self.assertEqual(run.returncode, 1)
            self.assertIn(advice, run.stderr)
            self.assertFalse((self.root / "slept").exists())
