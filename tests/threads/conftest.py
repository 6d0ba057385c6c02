"""Makes runtime_parts, a module beside the tests of the runtime, importable here."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from geraft.threads.hub import HubThread, acquire_hub, release_hub

sys.path.append(str(Path(__file__).resolve().parent.parent / "runtime"))


@pytest.fixture
def hub() -> Iterator[HubThread]:
    running = acquire_hub()
    yield running
    assert release_hub(running)
