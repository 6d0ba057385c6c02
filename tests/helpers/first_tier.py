"""Lets `make test` pass over the files without a test of its tier. Each process would otherwise import all of them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

FIRST_TIER = "not (slow or extended or long)"
"""The option -m of `make test`. With any other selection, pytest collects all files."""

_FILE_MARKERS = re.compile(r"^pytestmark = (?:\[[^]]*\]|[\w.]+)(?=$|  #)", re.MULTILINE)
_LATER_TIER = re.compile(r"^[^#\n]*pytest\.mark\.(?:slow|extended|long)\b", re.MULTILINE)


def is_in_later_tier(source: str) -> bool:
    """Return whether the `pytestmark` of a test file excludes it from the first tier, without any condition."""
    markers = _FILE_MARKERS.search(source)
    return markers is not None and _LATER_TIER.search(markers[0]) is not None


class FirstTier:
    """A plugin of pytest that ignores such files if only the first tier is selected."""

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        if config.option.markexpr != FIRST_TIER or not collection_path.match("test_*.py"):
            return None
        return True if is_in_later_tier(collection_path.read_text(encoding="utf-8")) else None
