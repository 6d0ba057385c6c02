"""Fixtures of the client tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from stub_clusters import StubCluster

from geraft.client import gateway, poller, session
from geraft.common.time_limits import time_limits
from geraft.security.tls import Tls
from geraft.transport.protocol.dialer import Dialer, channel_options

LATE_MS = 20_000


class PatientDialer(Dialer):
    def __init__(self, message_bytes_max: int, *, keepalive_ms: int, tls: Tls | None = None) -> None:
        super().__init__(message_bytes_max, keepalive_ms=keepalive_ms, tls=tls)
        late = dict.fromkeys(["min_reconnect_backoff_ms", "keepalive_timeout_ms", "http2.ping_timeout_ms"], LATE_MS)
        ours = dict(channel_options(message_bytes_max, keepalive_ms))
        self._options = list({**ours, **{f"grpc.{name}": value for name, value in late.items()}}.items())


@pytest.fixture
def cluster() -> Iterator[StubCluster]:
    cluster = StubCluster()
    yield cluster
    for peer in cluster.peers.values():
        peer.stop()


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let clients wait 20 s for a server that is late, instead of asking another one or sending the call again.

    So the requests that each server gets do not depend on the load of the machine. For clients with a timeout of 30 s.
    """
    monkeypatch.setattr(gateway, "Dialer", PatientDialer)
    monkeypatch.setattr(poller, "POLL_SECONDS", 60.0)
    monkeypatch.setattr(time_limits, "client_probe_seconds", LATE_MS / 1000)
    monkeypatch.setattr(time_limits, "client_attempt_seconds", LATE_MS / 1000)
    monkeypatch.setattr(session, "CLOSE_SECONDS", LATE_MS / 1000)
