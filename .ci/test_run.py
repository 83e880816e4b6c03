"""Checks that the CI scripts cannot report success for something that did not run."""

import json
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parent
# Replaces every real step with one that only reports that it ran.
STUBS = 'for function in $(compgen -A function step_); do eval "$function() { echo ran $function; }"; done\n'
SAMPLE_TESTS = """
#[test] #[ignore = "an unforeseen reason"] fn unclaimed() {}
#[test] #[ignore = "needs Redis"] fn fails() { panic!() }
#[test] #[ignore = "needs chromium"] fn exits_early() { std::process::exit(0) }
"""


class Scripts(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(CI, self.root / ".ci")

    def call(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, cwd=self.root, capture_output=True, text=True, check=False)

    def run_ci(self, overrides: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        (self.root / ".ci/steps").write_text((CI / "steps").read_text() + STUBS + overrides + "\n")
        return self.call("bash", ".ci/run", *arguments)

    def test_the_matrix_runs_every_step(self) -> None:
        short, *long = json.loads(self.run_ci("", "matrix").stdout)
        runs = [self.run_ci("", short), self.run_ci("", *long)]
        self.assertEqual([run.returncode for run in runs], [0, 0])

        ran = [line[4:] for run in runs for line in run.stdout.splitlines() if line.startswith("ran ")]
        self.assertCountEqual(ran, self.run_ci("compgen -A function step_; exit").stdout.split())

    def test_lists_and_functions_must_agree(self) -> None:
        for change in ("step_extra() { true; }", "LONG+=(extra)", "LONG+=(fmt)"):
            self.assertEqual(self.run_ci(change, "matrix").returncode, 1, change)

    def test_a_step_that_fails_or_never_runs_fails_the_run(self) -> None:
        for change in (
            "step_lints() { false; true; }",
            "step_test() { exit 77; }",
            "step_test() { require_tests echo 'test result: ok. 0 passed;'; }",
            "step_upgrade() { require_commit 0123456; }",
            "SHORT+=(extra); step_extra() { true; }",
        ):
            run = self.run_ci(change)
            self.assertEqual(run.returncode, 1, change)
            self.assertIn(" passed, 1 failed", run.stdout, change)

    def test_a_group_passes_only_if_its_tests_do(self) -> None:
        (self.root / "sample.rs").write_text(SAMPLE_TESTS)
        self.call("rustc", "--test", "sample.rs").check_returncode()
        message = {
            "executable": str(self.root / "sample"),
            "manifest_path": str(self.root / "Cargo.toml"),
            "profile": {"test": True},
            "target": {"kind": ["lib"], "name": "sample"},
        }
        (self.root / "build.json").write_text(json.dumps(message))

        for selectors, status in (("long-units", 0), ("long-units renamed::", 1), ("redis", 1), ("pages", 1)):
            run = self.call("python3", ".ci/tests.py", "build.json", *selectors.split())
            self.assertEqual(run.returncode, status, selectors)
