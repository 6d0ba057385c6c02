"""`make test` imports no file of a later tier, and every other run collects all files."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from first_tier import FIRST_TIER, is_in_later_tier

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("pytestmark = pytest.mark.slow  # real nodes\n", True),
        ("pytestmark = [\n    pytest.mark.timeout(9),\n    pytest.mark.extended,\n]\n", True),
        ("pytestmark = pytest.mark.linux  # not pytest.mark.slow\n", False),
        ("pytestmark = [pytest.mark.slow] if IS_ROOT else []\n", False),
        ("class TestStore:\n    pytestmark = pytest.mark.slow\n", False),
        ("@pytest.mark.slow\ndef test_one(): ...\n", False),
    ],
)
def test_only_a_marker_of_the_whole_file_counts(source: str, expected: bool) -> None:
    assert is_in_later_tier(source) == expected


def test_makefile_selects_the_first_tier_with_the_same_words() -> None:
    assert f"\nFIRST_TIER := {FIRST_TIER}\n" in (ROOT / "Makefile").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("markers", "is_imported"), [(FIRST_TIER, False), ("not (extended or long)", True)])
def test_slow_file_is_imported_only_for_later_tiers(tmp_path: Path, markers: str, is_imported: bool) -> None:
    (tmp_path / "test_quick.py").write_text("def test_quick(): ...\n")
    (tmp_path / "test_slow.py").write_text("import pytest\npytestmark = pytest.mark.slow\nprint('was imported')\n")
    command = [sys.executable, "-m", "pytest", "-c", "setup.cfg", "-p", "conftest", "--collect-only", "-s"]
    done = subprocess.run(
        [*command, "-m", markers, tmp_path], cwd=ROOT, capture_output=True, text=True, timeout=300, check=True
    )
    assert ("was imported" in done.stdout) == is_imported
