"""Admin requests that are made just after the leader has frozen, while the followers still name it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from geraft.client import Client, checked_requests
from geraft.errors import Unreachable
from geraft.testing.cluster import Cluster

pytestmark = [
    pytest.mark.slow,  # real nodes, which wait for their election
    pytest.mark.real_limits("member_patience_seconds", "client", "connection"),
]

TIMEOUT_SECONDS = 3600.0
"""A request that waits for the frozen leader until this deadline exceeds the time limit of the test."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("frozen")) as cluster:
        yield cluster


@pytest.fixture
def leader(nodes: Cluster) -> Iterator[str]:
    nodes.wait_until_even()
    yield (leader := nodes.leader())
    nodes.resume(leader)


@pytest.fixture
def client(nodes: Cluster) -> Iterator[Client]:
    with nodes.client() as client:
        yield client


@pytest.mark.parametrize("has_found_leader", [False, True])
def test_change_of_members_goes_to_the_next_leader(
    nodes: Cluster, leader: str, client: Client, has_found_leader: bool
) -> None:
    follower = next(id for id in nodes.members if id != leader)
    if has_found_leader:
        client.wait_for_leader()
    nodes.pause(leader)
    client.promote(follower, timeout_seconds=TIMEOUT_SECONDS)
    assert nodes.leader() != leader


def test_new_client_gets_a_snapshot_from_another_node(nodes: Cluster, leader: str, client: Client) -> None:
    nodes.pause(leader)
    assert client.take_snapshot(timeout_seconds=TIMEOUT_SECONDS) > 0


def test_backup_of_a_node_that_has_just_frozen_fails(
    nodes: Cluster, leader: str, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checked_requests, "CHECKED_SECONDS", TIMEOUT_SECONDS)  # recent also on a slow machine
    client.get_config(nodes.address(leader))
    nodes.pause(leader)
    with pytest.raises(Unreachable):
        client.backup(nodes.address(leader), TIMEOUT_SECONDS)
