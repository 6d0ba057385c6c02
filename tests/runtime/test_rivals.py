"""RivalWatch takes another cluster of the node's list for a rival, and no other answer."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from geraft.core.membership import Configuration, Member, initial_cluster_id
from geraft.errors import BootstrapRefused
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.startup.rivals import RivalWatch
from geraft.storage.base import Identity, new_store_id

LISTED = {f"n{number}": f"host{number}:7001" for number in range(1, 6)}
OWN = Identity("own", "n1", new_store_id(""))


def configuration(voters: str, learners: str = "", own_store: str = OWN.store_id) -> Configuration:
    def members(ids: str) -> tuple[Member, ...]:
        return tuple(Member(id=id, address=LISTED[id], store_id=own_store if id == "n1" else id) for id in ids.split())

    return Configuration(voters=members(voters), learners=members(learners))


def answer(voters: str = "n1 n2 n3 n4 n5", own_store: str = "", **changes: Any) -> pb.ClusterInfoRep:
    """The answer of n5, which leads another cluster with the same list. own_store: what it has recorded for n1."""
    members = [pb.Member(id=id, address=LISTED[id], store_id=own_store * (id == "n1")) for id in voters.split()]
    fields = {
        "cluster_id": "other",
        "node_id": "n5",
        "leader_id": "n5",
        "store_id": new_store_id(""),
        "configuration": pb.Configuration(voters=members),
        "listed": [pb.Member(id=id, address=address) for id, address in LISTED.items()],
    }
    return pb.ClusterInfoRep(**fields | changes)


def is_refused(own: Configuration, of_n5: pb.ClusterInfoRep, group: str = "", identity: Identity = OWN) -> bool:
    spec: Any = SimpleNamespace(id="n1", bootstrap=LISTED, cluster_name="", group=group)
    parts: Any = SimpleNamespace(identity=identity, raft=SimpleNamespace(configuration=own))
    try:
        RivalWatch(spec, parts, lambda addresses: [of_n5] if LISTED["n5"] in addresses else []).check()
    except BootstrapRefused:
        return True
    return False


RIVALS = {
    "founded without this node": (configuration("n1"), answer()),
    "without a leader so far": (configuration("n1"), answer(leader_id="")),
    "of as many voters": (configuration("n1"), answer("n5")),
    "of this node's learners": (configuration("n1", "n2 n3 n4 n5"), answer()),
    "of an earlier release": (configuration("n1"), answer(listed=[], node_id="", store_id="")),
    "of an earlier release's learners": (configuration("n1", "n2 n3"), answer(node_id="", leader_id="n4")),
    "whose leader is not listed": (configuration("n1", "n2 n3"), answer(leader_id="n6")),
    "with the same id": (configuration("n1"), answer(cluster_id="own")),
}
OTHERS = {
    "an old member that can't be elected": (configuration("n1", "n2 n3"), answer(leader_id="")),
    "an old learner that names a dead leader": (configuration("n1", "n2 n3"), answer("n1 n4", leader_id="n4")),
    "a stray node": (configuration("n1 n2"), answer("n5")),
    "a minority of the list": (configuration("n1 n2 n3"), answer()),
    "a cluster with another name": (configuration("n1"), answer(store_id=new_store_id("blog"))),
    "a cluster that does not expect this node": (configuration("n1"), answer("n4 n5", listed=[])),
    "a cluster beside a removed node": (configuration("n2"), answer()),
    "a learner with the first entry only": (configuration("n1"), answer("n1", cluster_id="own", leader_id="n1")),
    "a removed member of an earlier release": (configuration("n1"), answer(cluster_id="own", node_id="", leader_id="")),
    "the leader of the grown cluster": (configuration("n1"), answer(cluster_id="own", own_store=OWN.store_id)),
    "the leader of a late founder": (configuration("n1 n2", own_store=""), answer(cluster_id="own")),
}


@pytest.mark.parametrize("case", RIVALS)
def test_rule_21_node_does_not_start_beside_a_cluster(case: str) -> None:
    assert is_refused(*RIVALS[case])


@pytest.mark.parametrize("case", OTHERS)
def test_node_starts_beside(case: str) -> None:
    assert not is_refused(*OTHERS[case])


def test_group_asks_only_if_its_list_is_not_that_of_its_founders() -> None:
    founder = OWN._replace(cluster_id=initial_cluster_id(LISTED))
    assert is_refused(configuration("n1"), answer(), "", founder)
    assert is_refused(configuration("n1"), answer(), "carts")
    assert not is_refused(configuration("n1"), answer(), "carts", founder)
