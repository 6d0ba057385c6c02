"""Searches for the leader open a bounded number of connections, however often callers repeat them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest

from geraft.client import gateway as gateway_module
from geraft.client.gateway import Gateway
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.transport.call_client_frames import OnClusterInfo

FAST, SLOW = "127.0.0.1:1", "127.0.0.1:2"


class TwoServers(Gateway):
    """FAST answers at once that SLOW leads. SLOW counts as unreachable, and answers only when the test says so."""

    def __init__(self) -> None:
        super().__init__((FAST, SLOW), 1024 * 1024)
        self.asked: Counter[str] = Counter()
        self.waiting: list[OnClusterInfo] = []
        self.unreachable(SLOW)

    def _ask_who_leads(self, address: str, timeout_seconds: float, answered: OnClusterInfo) -> None:
        self.asked[address] += 1
        if address == FAST:
            answered(pb.ClusterInfoRep(term=1, leader_address=SLOW), None)
        else:
            self.waiting.append(answered)


@pytest.fixture
def gateway(monkeypatch: pytest.MonkeyPatch) -> Iterator[TwoServers]:
    monkeypatch.setattr(gateway_module, "LOST_SECONDS", 1000.0)
    made = TwoServers()
    yield made
    made.close()


def test_server_gets_no_second_question_before_it_has_answered(gateway: TwoServers) -> None:
    """With TLS each question costs a handshake. A queue of them would keep the server unreachable for good."""
    probes = [gateway.probe(monotonic() + 30) for _ in range(20)]
    assert gateway.asked == {FAST: 20, SLOW: 1}
    gateway.waiting.pop()(pb.ClusterInfoRep(term=1, leader_address=SLOW), None)
    assert gateway.leader == SLOW
    assert SLOW in probes[-1].answers
    gateway.probe(monotonic())
    assert gateway.asked[SLOW] == 2


def test_lost_question_is_asked_again(gateway: TwoServers, monkeypatch: pytest.MonkeyPatch) -> None:
    gateway.unreachable(FAST)  # so the probe waits for both servers
    first = gateway.probe(monotonic())
    assert gateway.probe(monotonic()) is first
    monkeypatch.setattr(gateway_module, "LOST_SECONDS", 0.0)
    assert gateway.probe(monotonic()) is not first
    assert gateway.asked[SLOW] == 2
