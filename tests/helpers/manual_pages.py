"""Reads the anchors and Python examples of the manual, and runs an example in a process of their own."""

from __future__ import annotations

import re
import subprocess
import sys
from functools import cache
from pathlib import Path

from geraft.testing.ports import free_addresses

ROOT = Path(__file__).resolve().parents[2]


@cache
def anchors_of(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def readme_code(mark: str, page: Path = ROOT / "README.md") -> str:
    """Return the only Python example of the page that contains `mark`, with free addresses of this machine."""
    blocks = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    (code,) = [block for block in blocks if mark in block]
    for address in sorted(set(re.findall(r"\d+\.\d+\.\d+\.\d+:700\d", code))):
        code = code.replace(f'"{address}"', f'"{free_addresses(1)[0]}"')
    return str(code)


def run_python(code: str, directory: Path) -> str:
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=directory,
        env={"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
