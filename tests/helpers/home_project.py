"""A fixture for tests whose site has its code and its data side by side in tmp_path. A module imports it to use it."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def project_is_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make tmp_path the home directory, as only such a project may contain a data directory."""
    monkeypatch.setenv("HOME", str(tmp_path))
