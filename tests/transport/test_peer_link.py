"""The link to a member whose replies are rejected."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from geraft.config import Config
from geraft.core.entries import NO_ENTRY
from geraft.core.messages import AppendEntries
from geraft.transport.members import peer


@pytest.mark.parametrize("replies_in_flight", [1, 6])
def test_pauses_after_rejections_outgrow_any_election_timeout_and_end_with_a_replacement(
    monkeypatch: pytest.MonkeyPatch, replies_in_flight: int
) -> None:
    """Otherwise the member would follow this leader for ever, and never learn why it gets no entries."""
    now, sent = [100.0], list[float]()
    services = SimpleNamespace(
        group="",
        node_id="n1",
        store_id="s1",
        birth="",
        recorded_store_of=lambda id: "s2",
        cluster_id="c",
        peer_refused=lambda *refusal, passing: None,
        deliver_note=None,
    )
    connection: Any = SimpleNamespace(put=lambda kind, encoded: sent.append(now[0]), close=lambda: None)
    monkeypatch.setattr(peer, "monotonic", lambda: now[0])
    dialer: Any = SimpleNamespace(encrypts=False)
    link = peer.PeerLink(services, None, Config(), "n2", "n2:1", dialer, lambda owner: connection)  # type: ignore[arg-type]
    message = AppendEntries(sender="n1", sender_store="s1", term=1, prev=NO_ENTRY, batches=(), commit_index=0)
    silences = []
    for _ in range(4):
        for _ in range(replies_in_flight):
            link.sender_rejected("another store")
        before = now[0]
        while not sent:
            now[0] += 1
            link.send(message)
        silences.append(sent.pop() - before)
    assert silences == [5, 10, 20, 40]

    link.sender_rejected("another store")
    services.recorded_store_of = lambda id: "the store that has replaced it"
    link.send(message)
    assert sent == now
