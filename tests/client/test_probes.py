"""Searches for the leader open a bounded number of connections, however often callers repeat them."""

from __future__ import annotations

import secrets
import socket
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import gevent
import pytest

from geraft import Client, MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.client import leader_search
from geraft.client.gateway import Gateway
from geraft.common.time_limits import time_limits
from geraft.errors import Unreachable
from geraft.kv import KeyValueApp
from geraft.pb import geraft_pb2 as pb
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic
from geraft.transport.clients.call_client_frames import OnClusterInfo
from geraft.transport.protocol import dialer
from geraft.transport.protocol.tls_socket import TlsSocket

FAST, SLOW = "127.0.0.1:1", "127.0.0.1:2"


class TwoServers(Gateway):
    """FAST answers at once that SLOW leads. SLOW counts as unreachable, and answers only when the test says so."""

    def __init__(self) -> None:
        super().__init__((FAST, SLOW), 1024 * 1024)
        self.asked: Counter[str] = Counter()
        self.waiting: list[OnClusterInfo] = []
        self.search._sender.ask_who_leads = self._ask_who_leads  # the poller has the same sender
        self.view.note_unreachable(SLOW)

    def _ask_who_leads(self, address: str, timeout_seconds: float, answered: OnClusterInfo) -> None:
        self.asked[address] += 1
        if address == FAST:
            answered(pb.ClusterInfoRep(term=1, leader_address=SLOW), None)
        else:
            self.waiting.append(answered)


@pytest.fixture
def gateway(monkeypatch: pytest.MonkeyPatch) -> Iterator[TwoServers]:
    monkeypatch.setattr(leader_search, "LOST_PROBES", 1000)
    made = TwoServers()
    yield made
    made.close()


def test_server_gets_no_second_question_before_it_has_answered(gateway: TwoServers) -> None:
    """With TLS each question costs a handshake. A queue of them would keep the server unreachable for good."""
    probes = [gateway.search.probe(monotonic() + 30) for _ in range(20)]
    assert gateway.asked == {FAST: 20, SLOW: 1}
    gateway.waiting.pop()(pb.ClusterInfoRep(term=1, leader_address=SLOW), None)
    assert gateway.view.leader == SLOW
    assert SLOW in probes[-1].answers
    gateway.search.probe(monotonic())
    assert gateway.asked[SLOW] == 2


def test_lost_question_is_asked_again(gateway: TwoServers, monkeypatch: pytest.MonkeyPatch) -> None:
    gateway.view.note_unreachable(FAST)  # so the probe waits for both servers
    first = gateway.search.probe(monotonic())
    assert gateway.search.probe(monotonic()) is first
    monkeypatch.setattr(leader_search, "LOST_PROBES", 0)
    assert gateway.search.probe(monotonic()) is not first
    assert gateway.asked[SLOW] == 2


def test_server_gets_no_poll_while_a_question_is_open(gateway: TwoServers) -> None:
    gateway.connection(SLOW)
    gateway.search.probe(monotonic() + 30)
    gateway.poller._poll_one(SLOW)
    assert gateway.asked[SLOW] == 1
    gateway.waiting.pop()(None, Unreachable("no answer"))
    for _ in range(3):
        gateway.poller._poll_one(SLOW)
    assert gateway.asked[SLOW] == 2


@pytest.mark.slow
def test_tls_handshakes_take_turns_and_do_not_count_for_the_limit_of_a_question(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates, (address,) = Certificates(tmp_path), free_addresses(1)
    shake_hands, dialling, most = TlsSocket.shake_hands, set(), []

    def slowly(sock: TlsSocket, hub: HubThread) -> None:
        if sock._dialled:
            dialling.add(sock)
            most.append(len(dialling))
            while max(most) < 2:
                gevent.sleep(0.01)
            gevent.sleep(0.6)  # longer than the limit of a question
            dialling.remove(sock)
        shake_hands(sock, hub)

    monkeypatch.setattr(TlsSocket, "shake_hands", slowly)
    monkeypatch.setattr(time_limits, "client_probe_seconds", 0.5)
    monkeypatch.setattr(dialer, "HANDSHAKES_MAX", 2)
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    with ExitStack() as stack:
        stack.enter_context(
            RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}, tls=certificates.member("n1"))
        )
        tls, sizes = certificates.client("admin"), range(2**24, 2**24 + 4)  # equal clients would share one question
        clients = [stack.enter_context(Client(address, tls=tls, message_bytes_max=size)) for size in sizes]
        with ThreadPoolExecutor(4) as pool:
            assert [len(info.members) for info in pool.map(Client.cluster_info, clients)] == [1] * 4
    assert max(most) == 2


def test_clients_with_the_same_secret_share_a_question(monkeypatch: pytest.MonkeyPatch) -> None:
    connect, dialled, released = dialer.Dialer.connect, [], []

    def connect_late(*arguments: object) -> object:
        dialled.append(arguments)
        while not released:
            gevent.sleep(0.01)
        return connect(*arguments)

    (address,), secret = free_addresses(1), secrets.token_hex(32)
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}, secret=secret), ExitStack() as stack:
        clients = [stack.enter_context(Client(address, secret=one)) for one in (secret, secret, secrets.token_hex(32))]
        monkeypatch.setattr(dialer.Dialer, "connect", connect_late)
        probes = [client._gateway.search.probe(monotonic()) for client in clients]
        wait_until("the last client dials", lambda: any(one[0] is clients[-1]._gateway.dialer for one in dialled))
        released.append(True)
        wait_until("all probes have ended", lambda: all(probe.complete for probe in probes))
    assert ([len(probe.answers) for probe in probes], len(dialled)) == ([1, 1, 0], 2)


@pytest.mark.real_limits(client_probe_seconds=0.02)
@pytest.mark.parametrize("method", ["cluster_info", "status", "transfer_leadership"])
def test_request_waits_for_a_silent_server_until_its_timeout(method: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, Client(f"127.0.0.1:{silent.getsockname()[1]}") as client:
        began_at = monotonic()
        with pytest.raises(Unreachable):
            getattr(client, method)(timeout_seconds=0.3)
        assert monotonic() - began_at > 0.25
