"""CI runs the tests of all safety rules, with fixed seeds, and its list of omitted tests is up to date."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from ci_selection import LINES, is_left_out
from source_tree import ROOT


def collect(marks: str, files: set[str]) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", marks, *sorted(files)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout
    return [line for line in done.stdout.splitlines() if "::" in line]


def test_each_line_of_the_list_names_existing_tests() -> None:
    for line in LINES:
        path, _, name = line.removeprefix("!").partition("::")
        assert (ROOT / path).exists(), line
        assert not name or f"\ndef {name.partition('[')[0]}" in (ROOT / path).read_text(), line


def test_no_test_of_a_numbered_rule_is_left_out() -> None:
    tests = [
        f"{path.relative_to(ROOT)}::{name}"
        for path in ROOT.glob("tests/*/test_*.py")
        for name in re.findall(r"^def (test_rule_\w+)", path.read_text(), re.MULTILINE)
    ]
    assert len(tests) > 100
    assert [test for test in tests if is_left_out(test)] == []


def test_ci_upgrades_from_the_last_release_and_back_and_from_no_other() -> None:
    releases = list(tomllib.loads((ROOT / "tests" / "compat" / "releases.toml").read_text()))
    for name in (
        "test_rolling_upgrade_under_load_applies_each_write_once",
        "test_nodes_can_be_downgraded_while_the_feature_level_is_held",
    ):
        test = f"tests/integration/test_upgrades.py::{name}"
        assert [release for release in releases if not is_left_out(f"{test}[{release}]")] == releases[-1:]


@pytest.mark.slow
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
        env={**os.environ, "CI": variable, "PYTHONPATH": str(ROOT / "tests")},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert summary in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
def test_ci_runs_the_tests_that_the_hazards_name_and_those_that_the_list_keeps() -> None:
    named = set(re.findall(r"`(tests/[\w/]+/test_\w+\.py(?:::\w+)?)`", (ROOT / "docs" / "hazards.md").read_text()))
    kept = {line.removeprefix("!") for line in LINES if line.startswith("!")}
    assert len(named) > 40
    in_ci = collect("not long and not extended", {test.partition("::")[0] for test in named | kept})
    assert [test for test in named | kept if not any(one.startswith(test) for one in in_ci)] == []
    assert not any("test_entries_that_a_level_0" in one for one in in_ci), "the list has no effect"


@pytest.mark.slow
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
            env={**os.environ, "CI": "true", "PYTHONPATH": str(ROOT / "tests")},
            capture_output=True,
            timeout=100,
            check=True,
        ).stdout.split()
        for _ in range(2)
    )
    assert first == second and len(set(first)) > 50
