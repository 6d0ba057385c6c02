"""make reports no undefined variables, and their recipes would fail only for users without a .venv."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
GIVEN_BY_THE_CALLER = {"ARGS", "MARKS", "VERSION"}


@pytest.mark.skipif(shutil.which("make") is None, reason="there is no make")
def test_makefile_recipes_use_defined_variables_only() -> None:
    targets = re.findall(r"^([a-z][\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    command = ["make", "--dry-run", "--always-make", "--warn-undefined-variables", *targets]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert set(re.findall(r"undefined variable '(\w+)'", done.stderr)) <= GIVEN_BY_THE_CALLER, done.stderr
