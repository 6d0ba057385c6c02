"""CI runs the tests of all safety rules, with fixed seeds, and skips no required test."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from source_tree import CONFTEST_PATH, ROOT

pytestmark = pytest.mark.slow


def collect(marks: str, files: set[str]) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", marks, *sorted(files)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), done.stdout
    return [line for line in done.stdout.splitlines() if "::" in line]


@pytest.mark.parametrize(("variable", "summary"), [("true", "1 failed, 1 error"), ("", "2 skipped")])
def test_skip_of_a_required_test_fails_only_in_ci(variable: str, summary: str, tmp_path: Path) -> None:
    (tmp_path / "test_skips.py").write_text(
        "import pytest\n"
        "pytestmark = pytest.mark.required\n"
        "def test_skipped_by_itself(): pytest.skip()\n"
        "@pytest.mark.skip\n"
        "def test_skipped_by_its_mark(): pass\n"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "conftest", "-o", "markers=required"],
        cwd=tmp_path,
        env={**os.environ, "CI": variable, "PYTHONPATH": CONFTEST_PATH},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert summary in done.stdout, done.stdout + done.stderr


def test_ci_runs_the_tests_of_the_safety_rules() -> None:
    named = set(
        re.findall(r"`(tests/[\w/]+/test_\w+\.py(?:::\w+)?)`", (ROOT / "docs" / "internals/hazards.md").read_text())
    )
    numbered = {str(path) for path in ROOT.glob("tests/*/test_*.py") if "\ndef test_rule_" in path.read_text()}
    assert len(named) > 40 and len(numbered) > 10
    in_ci = collect("not (extended or long)", {test.partition("::")[0] for test in named})
    assert [test for test in named if not any(one.startswith(test) for one in in_ci)] == []
    left_out = collect("extended", numbered)
    assert [test for test in left_out if "::test_rule_" in test] == []


def test_hypothesis_draws_the_same_examples_in_each_run_of_ci() -> None:
    program = (
        "import conftest, hypothesis.strategies\n"
        "@hypothesis.given(hypothesis.strategies.integers())\n"
        "def test(number): print(number)\n"
        "test()\n"
    )
    first, second = (
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=ROOT,
            env={**os.environ, "CI": "true", "PYTHONPATH": CONFTEST_PATH},
            capture_output=True,
            timeout=100,
            check=True,
        ).stdout.split()
        for _ in range(2)
    )
    assert first == second and len(set(first)) > 50
