"""The tutorials of 0.8.0 work with the present code, after the upgrade steps of the changelog.

The pages come from the history of the repository. test_tutorials.py plays the present pages, so a page is played here
only if its programs or commands have changed since.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
import test_tutorials
from rolling_upgrades import COMMITS, ROOT
from upgrade_steps import steps_after

pytestmark = [pytest.mark.slow, *test_tutorials.pytestmark]

RELEASE = "0.8.0"
TUTORIALS = ("start/django.md", "start/flask.md", "start/script.md", "start/state-machine.md")
REPLACEMENTS: dict[str, str] = {}
"""Code of the tutorials that no longer works, and its replacement. An upgrade step must show both."""


def released_page(name: str) -> str:
    command = ["git", "show", f"{COMMITS[RELEASE]}:docs/{name}"]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if shown.returncode:
        pytest.skip(f"needs the history of the repository: {shown.stderr.strip()}")
    return shown.stdout


def programs_of(page: str) -> list[str]:
    """Return the files and the commands of a page, without their output."""
    return re.findall(r"```\w+\n# \S+\n.*?```", page, re.DOTALL) + re.findall(r"^\$ .*", page, re.MULTILINE)


@pytest.mark.parametrize("name", TUTORIALS)
def test_released_tutorial_prints_its_documented_output(name: str, tmp_path: Path) -> None:
    page = released_page(name)
    steps = steps_after(RELEASE, (ROOT / "CHANGELOG.md").read_text())
    for old, new in REPLACEMENTS.items():
        assert any(old in step and new in step for step in steps), f'"Action needed" lacks a step for {old}'
        page = page.replace(old, new)
    present = test_tutorials.DOCS / name
    if not present.exists() or programs_of(present.read_text()) != programs_of(released_page(name)):
        test_tutorials.run_page(page, tmp_path)
