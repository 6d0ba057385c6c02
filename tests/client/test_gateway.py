"""The gateway follows the cluster in the background, and no address delays a call for long."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
from stub_clusters import ENDLESS_SECONDS, StubCluster, assert_fails, endless_limits, free_address
from transport_harness import CLUSTER, Peer, wait_until

from geraft.client import Client, cluster_view, gateway, poller
from geraft.common.time_limits import time_limits
from geraft.errors import ConfigError, GeraftError, NodeFull, NothingHappened, Unreachable
from geraft.testing.cluster import free_addresses
from geraft.transport.serving import port

pytestmark = pytest.mark.slow


@pytest.fixture
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poller, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(poller, "POLL_IDLE_SECONDS", 60.0)


@contextmanager
def mute() -> Iterator[str]:
    """Address of a server that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0), backlog=128) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def black_hole() -> Iterator[str]:
    """Address that accepts no connections: its queue is full, so the system drops new ones."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        callers = []
        for _ in range(4):
            caller = socket.socket()
            caller.setblocking(False)
            caller.connect_ex(listener.getsockname())
            callers.append(caller)
        time.sleep(0.05)
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        for caller in callers:
            caller.close()


# In the background


@pytest.mark.usefixtures("quick_polls")
def test_polling_follows_members_and_leader_without_failed_calls(cluster: StubCluster) -> None:
    added = free_address()
    with Client(cluster.seeds[0]) as client:
        client.apply(b"1")
        assert added not in client._gateway.view.servers
        for peer in cluster.peers.values():
            peer.members["n4"] = added
        wait_until(lambda: added in client._gateway.view.servers)
        client.apply(b"2")
        cluster.lead("n2")
        wait_until(lambda: client._gateway.view.leader == cluster.peers["n2"].address)
        client.apply(b"3")
        assert [call.message for call in cluster.peers["n2"].calls] == [b"3"]
        assert [call.message for call in cluster.peers["n1"].calls] == [b"1", b"2"]


@pytest.mark.usefixtures("quick_polls")
def test_dead_leader_does_not_delay_the_next_call(cluster: StubCluster) -> None:
    with Client(cluster.seeds) as client:
        client.apply(b"1")
        cluster.peers["n1"].transport.stop()
        cluster.lead("n2")
        wait_until(lambda: cluster.peers["n1"].address in client._gateway.view.unreachable_since)
        client.apply(b"2")
        assert not [call for call in cluster.peers["n2"].calls if call.error is not None]


@pytest.mark.usefixtures("quick_polls")
def test_polling_stops_without_calls(cluster: StubCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with Client(cluster.seeds) as client:
        gateway_of_client = client._gateway
        assert not gateway_of_client.poller.is_running
        client.apply(b"1")
        assert gateway_of_client.poller.is_running
        monkeypatch.setattr(poller, "POLL_IDLE_SECONDS", 0.2)
        wait_until(lambda: not gateway_of_client.poller.is_running)
        monkeypatch.setattr(poller, "POLL_IDLE_SECONDS", 60.0)
        client.apply(b"2")
        assert gateway_of_client.poller.is_running
    wait_until(lambda: not gateway_of_client.poller.is_running)


@contextmanager
def lone_leader() -> Iterator[Peer]:
    with Peer("n1") as node:
        node.leader, node.members = ("n1", node.address), {"n1": node.address}
        yield node


def test_leader_requests_share_the_call_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    connections: list[object] = []
    meet = port.Port._serve
    monkeypatch.setattr(port.Port, "_serve", lambda port, sock: connections.append(sock) or meet(port, sock))

    def asked(client: Client) -> bool:
        return client.cluster_info(20).cluster_id == CLUSTER

    with lone_leader() as node, Client(node.address) as client:
        assert client.commit(b"x", 20) and len(connections) == 2  # reuses the connection
        assert all(asked(client) for _ in range(5)) and len(connections) == 2


def test_request_ends_at_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    halted = threading.Event()
    with lone_leader() as node, Client(node.address) as client:
        client.commit(b"x", 20)
        info = node.cluster_info()
        monkeypatch.setattr(node, "cluster_info", lambda: (halted.wait(20), info)[1])  # the node's hub is blocked
        answers: list[GeraftError | None] = []
        connection = client._gateway.connection(node.address)
        assert connection.ask_who_leads(0.2, lambda answer, error: answers.append(error))
        wait_until(lambda: len(answers) == 1 and "no answer in time" in str(answers[0]))
        with pytest.raises(Unreachable):
            client.cluster_info(1)
        halted.set()
        assert client.cluster_info().cluster_id == CLUSTER  # this answer follows the late one
        assert len(answers) == 1


def test_removed_server_does_not_restore_its_old_member_list(cluster: StubCluster) -> None:
    with Client(cluster.seeds) as client:
        client.apply(b"1")
        known = client._gateway.view
        old = {"n3": cluster.peers["n3"].address}
        info = cluster.peers["n3"].cluster_info()
        info.term = 7
        known.learn(cluster.peers["n1"].address, info)
        cluster.peers["n3"].members = {**old, "n9": free_address()}
        known.learn(cluster.peers["n3"].address, cluster.peers["n3"].cluster_info())
        assert cluster.peers["n3"].members["n9"] not in known.servers


# Addresses that do not answer


@endless_limits
@pytest.mark.parametrize("place", [mute, black_hole])
def test_unresponsive_seeds_delay_no_call(cluster: StubCluster, place: object) -> None:
    seed = cluster.seeds[1]
    with place() as silent, place() as other, Client([silent, other, seed], ENDLESS_SECONDS) as client:  # type: ignore[operator]
        assert client.apply(b"1") == b"echo 1"
        assert client.read(b"r") == b"echo r"


@pytest.mark.real_limits(client_connect_seconds=0.5, client_hello_seconds=0.5, client_probe_seconds=0.5)
@pytest.mark.parametrize("place", [mute, black_hole])
def test_unresponsive_leader_delays_only_the_first_call(
    cluster: StubCluster, place: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "DETOUR_SECONDS", 1.0)
    with place() as silent:  # type: ignore[operator]
        for peer in cluster.peers.values():
            peer.leader = ("n9", silent)
            peer.call_error = None
        with Client(cluster.seeds) as client:
            assert client.apply(b"around") == b"echo around"  # through a member that reaches the leader
            # If the second call had to wait for DETOUR_SECONDS again, it would fail.
            monkeypatch.setattr(gateway, "DETOUR_SECONDS", ENDLESS_SECONDS)
            client._gateway.view.unreachable_since[silent] -= ENDLESS_SECONDS
            assert client.apply(b"again") == b"echo again"


@pytest.mark.parametrize(
    "probe_seconds", [pytest.param(0.1, id="several rounds"), pytest.param(ENDLESS_SECONDS, id="one round")]
)
@pytest.mark.parametrize("place", [mute, black_hole])
@endless_limits
def test_call_ends_at_its_timeout_if_no_server_ever_answers(
    place: object, probe_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "client_probe_seconds", probe_seconds)
    with place() as silent, Client([silent], timeout_seconds=1.0) as client:  # type: ignore[operator]
        for call in (client.apply, client.read):
            with pytest.raises(NothingHappened):
                call(b"x")


@endless_limits
def test_seeds_are_probed_concurrently(cluster: StubCluster) -> None:
    with ExitStack() as stack:
        silent = [stack.enter_context(mute()) for _ in range(30)]
        client = stack.enter_context(Client([*silent, *free_addresses(30), cluster.seeds[2]], ENDLESS_SECONDS))
        assert client.apply(b"1") == b"echo 1"


# Reads from any


@pytest.mark.usefixtures("no_polls")  # polls are distributed in the same way
def test_reads_from_any_rotate_among_the_members(cluster: StubCluster) -> None:
    for peer in cluster.peers.values():
        peer.call_error = None
    with Client(cluster.seeds, 30.0, read_from="any") as client:
        for _ in range(30):
            client.read(b"r", "stale")
        assert {id: len(peer.calls) for id, peer in cluster.peers.items()} == {"n1": 10, "n2": 10, "n3": 10}
        client.read(b"r")
        client.apply(b"w")
        for _ in range(3):
            client.read(b"l", read_from="leader")
        calls = [call for peer in cluster.peers.values() for call in peer.calls if call.message == b"r"]
        assert not any(call.forwarded for call in calls)  # so that followers forward them
        assert [call.message for call in cluster.peers["n1"].calls[-4:]] == [b"w", b"l", b"l", b"l"]
    with pytest.raises(ConfigError, match="read_from must be"):
        Client(cluster.seeds, read_from="followers")


@pytest.mark.usefixtures("quick_polls")
def test_reads_from_any_skip_unresponsive_members_until_they_are_back(cluster: StubCluster) -> None:
    for peer in cluster.peers.values():
        peer.call_error = None
    third = cluster.peers["n3"]
    address = third.address
    with Client(cluster.seeds, read_from="any") as client:
        client.read(b"r", "stale")
        third.transport.stop()
        for _ in range(30):
            client.read(b"r", "stale")
        taken = len(third.calls)
        wait_until(lambda: address in client._gateway.view.unreachable_since)
        back = Peer("n3", address)
        try:
            cluster.lead("n1")
            back.members = dict(cluster.peers["n1"].members)
            back.leader = cluster.peers["n1"].leader

            def asked() -> bool:
                try:
                    client.read(b"r", "stale")
                except GeraftError:
                    pass
                return bool(back.calls)

            wait_until(asked)
            assert len(third.calls) == taken
        finally:
            back.stop()


# Full servers


def test_calls_to_a_full_leader_go_through_another_member(
    cluster: StubCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_view, "FULL_SECONDS", ENDLESS_SECONDS)
    leader = cluster.peers["n1"]
    leader.transport.server_limits.clients.slots_max = 0
    for other in ("n2", "n3"):
        cluster.peers[other].call_error = None  # it forwards calls
    with Client(cluster.seeds, 60.0) as client:
        assert client.apply(b"1") == b"echo 1"
        (passed_on,) = [*cluster.peers["n2"].calls, *cluster.peers["n3"].calls]
        assert not passed_on.forwarded and not leader.calls
        for peer in cluster.peers.values():
            peer.transport.server_limits.clients.slots_max = 0
        with Client(cluster.seeds) as late:
            assert_fails(lambda: late.apply(b"2"), NodeFull)
