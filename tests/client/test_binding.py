"""Which incarnations of its cluster a client follows."""

from __future__ import annotations

import pytest

from geraft.client.binding import FirstCluster, OtherIncarnation
from geraft.errors import WrongCluster
from geraft.pb import geraft_pb2 as pb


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
