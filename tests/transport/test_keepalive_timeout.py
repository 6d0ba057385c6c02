"""The keepalive timeout of a connection."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from geraft.transport.members import liveness
from geraft.transport.members.liveness import LISTEN_SECONDS, KeepaliveTimeout

pytestmark = pytest.mark.real_limits("connection")

SILENCES_MAX = 3


class Timer:
    def start(self, look: Callable[[], None]) -> None:
        self.look = look

    def again(self, look: Callable[[], None]) -> None:
        assert look == self.look


def test_a_blocked_hub_gives_up_no_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Data from the other end has arrived but was not read yet."""
    now, asked, gone = [100.0], list[Any](), list[float]()
    timer = Timer()
    hub: Any = SimpleNamespace(hub=SimpleNamespace(loop=SimpleNamespace(timer=lambda after, repeat: timer)))
    connection: Any = SimpleNamespace(has_received=False, outbox=SimpleNamespace(put=asked.append))
    monkeypatch.setattr(liveness, "monotonic", lambda: now[0])
    KeepaliveTimeout(hub, connection, lambda: gone.append(now[0]))

    def look_after(seconds: float) -> None:
        now[0] += seconds
        timer.look()

    for _ in range(3 * SILENCES_MAX):
        look_after(2.0)
    assert not asked and not gone
    for _ in range(SILENCES_MAX - 1):
        look_after(LISTEN_SECONDS)
    look_after(60.0)
    assert len(asked) == 1 and not gone
    look_after(LISTEN_SECONDS)
    assert gone == now
    connection.has_received = True
    look_after(LISTEN_SECONDS)
    for _ in range(SILENCES_MAX - 1):
        look_after(LISTEN_SECONDS)
    assert len(gone) == 1, "it has been heard"
