"""A cluster of one app in this process, whose log time the test controls."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

pytest.register_assert_rewrite("structure_models", "lease_models")
sys.path.append(str(Path(__file__).resolve().parent.parent / "client"))


class OneApp(MemoryCluster[Structures]):
    """Executes calls like a node, from any thread."""

    def __init__(self) -> None:
        super().__init__(Structures)

    def store(self) -> Structures:
        """Return a store as in another process: it shares no state with earlier ones."""
        return self.object()


@pytest.fixture
def cluster() -> OneApp:
    return OneApp()


@pytest.fixture
def store(cluster: OneApp) -> Structures:
    return cluster.store()
