"""A cluster and its clients keep working while the name server refuses lookups or never answers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from name_server import OUTAGES, NameServer, State, name_server
from node_stories import running

from geraft import Client
from geraft.client.cluster_view import ClusterView
from geraft.kv import put
from geraft.pb import geraft_pb2 as pb
from geraft.testing.cluster import free_addresses, wait_until
from geraft.transport.protocol import resolver
from geraft.transport.protocol.resolver import host_name, resolve


@pytest.fixture
def names() -> Iterator[NameServer]:
    with name_server() as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.real_limits(connection_fresh_lookup_seconds=0.01, connection_lookup_seconds=1e6)
def test_start_election_and_forwarding_work_with_known_addresses(names: NameServer, outage: State) -> None:
    members = {f"n{number}": names.add(address) for number, address in enumerate(free_addresses(3), 1)}
    for address in members.values():
        resolve(address)
    names.state = outage
    with running(members=members) as nodes:
        for node in nodes.nodes.values():
            node.apply(put("a", b"1"))
            wait_until("the node is ready", lambda node=node: not node._runtime.parts.readiness.not_ready_reason)
        leader, followers = nodes.roles()
        with Client(members[leader.id]) as client:
            client.apply(put("a", b"2"))
            assert client.unreached(members[leader.id]) == {}
            leader.stop()
            client.apply(put("a", b"3"))
        for node in followers:
            node.apply(put("a", b"4"))


@pytest.mark.real_limits(connection_fresh_lookup_seconds=-1e6)
def test_node_listens_on_the_new_address_of_its_name(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver, "SILENT_SECONDS", 1e6)
    name = names.add("127.0.0.1:1")
    resolve(name)
    names.move(name, "127.0.0.2:1")
    assert resolve(name, to_listen=True) == [("127.0.0.2", 1)]


def test_client_resolves_seeds_and_all_members_before_it_needs_them(names: NameServer) -> None:
    seed, voter, learner = map(names.add, free_addresses(3))
    view = ClusterView((seed,))
    wait_until("the seed is resolved", lambda: host_name(seed).places)
    answer = pb.ClusterInfoRep()
    answer.configuration.voters.add(address=voter)
    answer.configuration.learners.add(address=learner)
    view.learn(seed, answer)
    wait_until("the members are resolved", lambda: host_name(voter).places and host_name(learner).places)
    view.close()


@pytest.mark.slow
@pytest.mark.real_limits(member_unreachable_seconds=0.5)
def test_follower_names_the_failed_lookup_of_its_leader(names: NameServer) -> None:
    with running(late="n3") as nodes:
        leader = nodes.leader()
        unknown = names.add(leader.address)
        names.move(unknown)
        third = nodes.make("n3", dial={leader.address: unknown}).start()
        wait_until("n3 reports the lookup", lambda: "its host name can't be resolved" in third.status().explanation)
