"""A client of one group among several: every RPC names the group, and servers without it are skipped."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "transport"))
from group_server import GroupServer
from stub_clusters import ENDLESS_SECONDS, assert_fails, endless_limits, free_address
from transport_harness import Peer, wait_until

from geraft.calls.requests import CallKind
from geraft.client import Client, poller
from geraft.errors import ConfigError, GeraftError, UnknownGroup, Unreachable


@pytest.fixture
def server() -> Iterator[GroupServer]:
    with GroupServer("a", "b") as server:
        yield server


@pytest.fixture
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poller, "POLL_SECONDS", 0.05)


def test_each_client_writes_to_and_reads_from_its_group(server: GroupServer) -> None:
    with Client(server.address, 30.0, group="a") as of_a, Client(server.address, 30.0, group="b") as of_b:
        assert of_a.apply(b"for a") == b"echo for a"
        assert of_b.apply(b"for b") == b"echo for b"
        assert of_b.read(b"q", "stale", read_from="any") == b"echo q"
        assert of_b.commit(b"c") == 3
        assert of_a.status().id == "n-a"
        assert of_b.cluster_info().cluster_id == "c-b"
        assert repr(of_a) == f"<Client of group a at {server.address}>"
    assert [each.message for each in server.peers["a"].calls] == [b"for a"]
    assert [each.message for each in server.peers["b"].calls] == [b"for b", b"q", b"c"]


ASKED: dict[str, Callable[[Client, str], object]] = {
    "Call": lambda client, address: client.apply(b"w"),
    "Status": lambda client, address: client.status(address),
    "Measure": lambda client, address: client.measurements(address),
    "Reach": lambda client, address: client.unreached(address),
    "RequestClusterInfo": lambda client, address: client.cluster_info(),
    "TakeSnapshot": lambda client, address: client.take_snapshot(address),
    "GetConfig": lambda client, address: client.get_config(address),
    "TuneConfig": lambda client, address: client.tune_config({"phi_threshold": 9.0}, address),
    "AddServer": lambda client, address: client.add_server("n9", address),
    "RemoveServer": lambda client, address: client.remove_server("n9"),
    "ChangeMembership": lambda client, address: client.promote("n9"),
    "TransferLeadership": lambda client, address: client.transfer_leadership("n9"),
}


@pytest.mark.usefixtures("quick_polls")
def test_every_rpc_of_a_client_names_its_group(server: GroupServer) -> None:
    with Client(server.address, group="a") as client:
        for method, ask in ASKED.items():
            with suppress(GeraftError):  # the server's nodes support only a part
                ask(client, server.address)
            assert (method, "a") in server.rpcs
        asked = len(server.rpcs)
        client.apply(b"w")
        wait_until(lambda: ("RequestClusterInfo", "a") in server.rpcs[asked:], "the poll beside the calls")
    assert {group for _, group in server.rpcs} == {"a"}


def test_session_belongs_to_its_group(server: GroupServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.client.session.CLOSE_SECONDS", 60.0)
    with Client(server.address, 30.0, exactly_once=True, group="b") as client:
        client.apply(b"once")
    kinds = [each.kind for each in server.peers["b"].calls]
    assert kinds == [CallKind.OPEN_SESSION, CallKind.APPLY, CallKind.CLOSE_SESSION]
    assert not server.peers["a"].calls


# Servers without the group


@contextmanager
def three(*groups: str) -> Iterator[tuple[str, GroupServer, GroupServer]]:
    """A node without groups, a server with other groups, and one with these."""
    with ExitStack() as stack:
        plain = stack.enter_context(Peer("n1"))
        plain.leader = ("n1", plain.address)  # it leads another cluster
        yield plain.address, stack.enter_context(GroupServer("x", "y")), stack.enter_context(GroupServer(*groups))


@endless_limits
def test_client_skips_servers_without_the_group() -> None:
    with three("a") as (plain, other, good):
        with Client([plain, other.address, good.address], ENDLESS_SECONDS, group="a") as client:
            assert client.apply(b"w") == b"echo w"
            assert client.read(b"r", read_from="any") == b"echo r"
            client.transfer_leadership("n2", timeout_seconds=30.0)
            assert client.cluster_info().cluster_id == "c-a"
        assert len(good.peers["a"].calls) == 2 and len(good.peers["a"].admin_requests) == 1
        assert not any(peer.calls or peer.admin_requests for peer in other.peers.values())


@pytest.mark.slow
def test_unknown_group_error_lists_the_groups_of_each_server() -> None:
    with three("b") as (plain, other, third), Client([plain, other.address, third.address], group="a") as client:
        calls: list[Callable[[], object]] = [
            lambda: client.apply(b"w"),
            lambda: client.read(b"r", "stale"),
            lambda: client.read(b"r", read_from="any"),
            lambda: client.cluster_info(),
            lambda: client.status(),
            lambda: client.add_server("n9", plain),
        ]
        for asked in calls:
            assert_fails(
                asked,
                UnknownGroup,
                f"{plain}: no group 'a' at node n1, which has no groups",
                f"{other.address}: no group 'a' at this server, which has x, y: correct",
                f"{third.address}: no group 'a' at this server, which has b: correct",
            )
        assert_fails(lambda: client.status(other.address), UnknownGroup, "which has x, y")


def test_error_lists_servers_without_the_group_and_unreachable_ones() -> None:
    dead = free_address()
    with GroupServer("b") as server, Client([dead, server.address], group="a") as client:
        assert_fails(
            lambda: client.apply(b"w"),
            Unreachable,
            f"{server.address}: no group 'a' at this server, which has b: correct the group's name",
            f"{dead}: Connection refused",
        )


def test_client_without_group_gets_an_error_from_a_host_with_several(server: GroupServer) -> None:
    with Client(server.address) as client:
        assert_fails(lambda: client.apply(b"w"), UnknownGroup, "name the one that is meant")


@pytest.mark.usefixtures("no_polls")  # calls alone find the server
def test_client_follows_a_group_to_another_server(server: GroupServer) -> None:
    with GroupServer("a") as other, Client([server.address, other.address], 30.0, group="a") as client:
        for each in (server, other):
            each.lead(server, [server, other])
        client.apply(b"before")
        assert len(server.peers["a"].calls) == 1
        server.remove("a")
        other.lead(other, [other])
        assert client.read(b"after") == b"echo after"
        assert len(other.peers["a"].calls) == 1
        # A server that has the group again is used again.
        server.add("a")
        for each in (server, other):
            each.lead(server, [server, other])
        other.remove("a")
        assert client.read(b"back") == b"echo back"
        assert [each.message for each in server.peers["a"].calls] == [b"back"]


def test_a_name_that_no_group_can_have_is_refused_at_once() -> None:
    with pytest.raises(ConfigError, match="is not a valid group name"):
        Client("127.0.0.1:1", group="a group")
