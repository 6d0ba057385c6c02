"""Reads not_in_ci.txt, the list of the slow tests that CI leaves to `make test-all`."""

from __future__ import annotations

from pathlib import Path

LINES = [
    line
    for line in Path(__file__).with_name("not_in_ci.txt").read_text().splitlines()
    if line and not line.startswith("#")
]


def is_left_out(test_id: str) -> bool:
    """Return whether CI leaves this test out if it is slow. The last matching line decides."""
    matching = [line for line in LINES if test_id.startswith(line.removeprefix("!"))]
    return bool(matching) and not matching[-1].startswith("!")
