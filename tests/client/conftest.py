"""Fixtures of the client tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from stub_clusters import StubCluster

from geraft.client import poller


@pytest.fixture
def cluster() -> Iterator[StubCluster]:
    cluster = StubCluster()
    yield cluster
    for peer in cluster.peers.values():
        peer.stop()


@pytest.fixture
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let only the test's calls change what a client knows about its servers."""
    monkeypatch.setattr(poller, "POLL_SECONDS", 60.0)
