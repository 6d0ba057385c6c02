"""Which incarnations of its cluster a client follows."""

from __future__ import annotations

import pytest

from geraft import MemoryStorage
from geraft.client.binding import FirstCluster, OtherIncarnation
from geraft.errors import WrongCluster
from geraft.node.store_binding import StoreBinding
from geraft.pb import geraft_pb2 as pb
from geraft.storage.base import Identity


def answer(cluster_id: str, node_id: str, store_id: str) -> pb.ClusterInfoRep:
    return pb.ClusterInfoRep(cluster_id=cluster_id, identity="site", node_id=node_id, store_id=store_id, leader_id="n1")


def test_rule_22_client_does_not_return_to_a_cluster_through_a_member_that_it_never_saw() -> None:
    binding = FirstCluster()
    binding.check("n1", answer("restored", "n1", "first"))
    binding.follow(answer("recovered", "n1", "first"))
    with pytest.raises(WrongCluster, match="has moved to a copy") as caught:
        binding.check("n3", answer("restored", "n3", "never seen"))
    assert not isinstance(caught.value, OtherIncarnation)
    with pytest.raises(OtherIncarnation):
        binding.check("n1", answer("restored", "n1", "of a second restore"))


def test_rule_22_member_of_either_of_two_restores_is_refused_until_it_names_a_known_store() -> None:
    binding = FirstCluster()
    binding.check("n1", answer("restored", "n1", "first"))
    binding.follow(answer("restored", "n1", "second"))
    of_n3 = answer("restored", "n3", "never seen")
    with pytest.raises(WrongCluster, match="has moved to a copy"):
        binding.check("n3", of_n3)
    of_n3.configuration.voters.add(id="n1", store_id="second")
    binding.check("n3", of_n3)


def test_client_stays_with_a_second_restore_of_which_it_knows_other_members() -> None:
    binding = FirstCluster()
    binding.check("n1", answer("restored", "n1", "first"))
    binding.follow(answer("restored", "n2", "second"))
    binding.check("n2", answer("restored", "n2", "second"))
    with pytest.raises(WrongCluster):
        binding.check("n3", answer("restored", "n3", "never seen"))


def born(cluster_id: str, node_id: str, store_id: str, generation: int) -> pb.ClusterInfoRep:
    found = answer(cluster_id, node_id, store_id)
    found.generation = generation
    found.configuration.birth.CopyFrom(pb.Birth(cluster_id=cluster_id, identity="site", generation=generation))
    return found


@pytest.mark.parametrize(
    "earlier",
    [born("founded", "n2", "second", 0), born("recovered", "n2", "unknown", 6), answer("founded", "n2", "second")],
    ids=["another cluster id", "the same cluster id", "no birth"],
)
def test_rule_22_client_that_first_met_a_later_generation_refuses_an_earlier_one(earlier: pb.ClusterInfoRep) -> None:
    binding = FirstCluster()
    binding.check("n1", born("recovered", "n1", "first", 7))
    with pytest.raises(WrongCluster, match="has seen a later generation") as caught:
        binding.check("n2", earlier)
    assert not isinstance(caught.value, OtherIncarnation)
    with pytest.raises(OtherIncarnation):
        binding.check("n1", born("recovered", "n1", "first", 8))


def test_equal_births_are_one_cluster_whatever_the_stores() -> None:
    binding = FirstCluster()
    binding.check("n1", born("founded", "n1", "first", 0))
    binding.check("n1", born("founded", "n1", "its replacement", 0))


def test_rule_22_client_of_a_store_compares_births_before_stores() -> None:
    binding = StoreBinding(MemoryStorage(), "n1", Identity("restored", "n1", "first"))
    binding.check("n1", born("restored", "n1", "first", 7))
    binding.check("n2", born("restored", "n2", "never seen", 7))
    with pytest.raises(WrongCluster):
        binding.check("n2", born("restored", "n2", "never seen", 8))


def test_client_accepts_members_without_a_generation_during_an_upgrade() -> None:
    binding = FirstCluster()
    upgraded = answer("restored", "n1", "first")
    upgraded.generation = 7
    for _ in range(2):
        binding.check("n2", answer("restored", "n2", "second"))
        binding.check("n1", upgraded)
    binding.check("n1", born("restored", "n1", "first", 7))
    binding.check("n2", answer("restored", "n2", "second"))


def test_birth_from_before_a_recovery_does_not_count() -> None:
    binding = FirstCluster()
    recovered = born("founded", "n1", "first", 0)
    recovered.cluster_id = "recovered"
    binding.check("n1", recovered)
    binding.check("n1", born("recovered", "n1", "first", 7))
