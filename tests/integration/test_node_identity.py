"""A node takes part only with its own store and address, in the cluster of that store."""

from __future__ import annotations

import logging
import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest
from late_founders import late_founder
from node_stories import BRISK, Nodes, key_value_app, running

from geraft import MemoryStorage, RaftNode, RaftStorage, SqliteStorage
from geraft.errors import AddressInUse, BootstrapRefused, StorageForeign, StorageLocked
from geraft.kv import decode_value, get, put
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # real processes, started and ended for each story: minutes together


def alone(path: Path, **changes: object) -> RaftNode:
    """Return a node that is the only member of its cluster, with its log at the path."""
    arguments = {"id": "n1", "listen": "127.0.0.1:0", "bootstrap": {"n1": "127.0.0.1:1"}, "config": BRISK, **changes}
    return RaftNode(key_value_app(), SqliteStorage(path), **arguments)  # type: ignore[arg-type]


def test_start_on_a_used_port_fails_and_releases_the_store(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        refused = alone(tmp_path / "log.db", listen=address)
        with pytest.raises(AddressInUse, match=address):
            refused.start()
    with alone(tmp_path / "log.db") as node:  # the store is free again
        node.wait_for_leader()
        with pytest.raises(AddressInUse):
            alone(tmp_path / "other.db", listen=node.address).start()
        node.apply(put("unharmed", b"1"))


def test_second_node_on_the_same_store_is_rejected(tmp_path: Path) -> None:
    with alone(tmp_path / "log.db") as node:
        node.wait_for_leader()
        with pytest.raises(StorageLocked, match=r"log\.db"):
            alone(tmp_path / "log.db").start()
        node.apply(put("unharmed", b"1"))


def test_bootstrap_is_rejected_for_the_store_of_another_cluster(tmp_path: Path) -> None:
    with pytest.raises(BootstrapRefused, match="no voters are given"):
        alone(tmp_path / "log.db", bootstrap=None).start()
    with alone(tmp_path / "log.db") as node:
        node.wait_for_leader()
        node.apply(put("kept", b"1"))
        cluster_id = node.status().cluster_id
    for same in ({"n1": "127.0.0.1:1"}, None, {"n1": "127.0.0.1:2"}):
        with alone(tmp_path / "log.db", bootstrap=same) as node:
            node.wait_for_leader()
            assert decode_value(node.read(get("kept"))) == b"1"
            assert node.status().cluster_id == cluster_id
    with pytest.raises(BootstrapRefused, match=cluster_id):
        alone(tmp_path / "log.db", cluster_name="another").start()
    with pytest.raises(StorageForeign, match="'n1'"):
        alone(tmp_path / "log.db", id="n2", bootstrap=None).start()
    with alone(tmp_path / "log.db") as node:
        node.wait_for_leader()
        assert decode_value(node.read(get("kept"))) == b"1"


@pytest.mark.real_limits("member_patience_seconds")
@pytest.mark.parametrize("kind", ["a disk that was wiped", "a store in memory"])
def test_node_with_a_lost_store_is_rejected_under_its_old_id(
    kind: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node founds without asking, as one of an earlier release or of a RaftHost does."""
    monkeypatch.setattr("geraft.runtime.startup.member_list.is_undecided", lambda spec, state: False)

    def storage(node: str) -> RaftStorage:
        return SqliteStorage(tmp_path / node / "log.db") if kind == "a disk that was wiped" else MemoryStorage()

    keeps_leader = replace(BRISK, acceptable_pause_seconds=60.0)
    with running(storage=storage, config=keeps_leader) as nodes, caplog.at_level(logging.ERROR, "geraft"):
        leader, (follower, lost) = nodes.roles()
        leader.apply(put("promised", b"1"))
        # The leader records the store identity of each member as soon as it has all of them.
        wait_until("all stores are known", lambda: all(m.store_id for m in follower.cluster_info().members))
        term = leader.status().term
        lost.stop()
        shutil.rmtree(tmp_path / lost.id, ignore_errors=True)
        back = nodes.make(lost.id, config=BRISK).start()

        def refused(node: RaftNode, peer: str) -> bool:
            refusal = {peer.id: peer.refusal for peer in node.status().peers}[peer]
            return "start it with the data directory that it had last" in refusal and f"node {back.id}" in refusal

        wait_until("the leader reports it", lambda: refused(leader, back.id))
        others = [id for id in nodes.members if id != back.id]  # under load another one may lead by now
        wait_until("the node reports it too", lambda: any(refused(back, id) for id in others))
        wait_until(
            "its status has the reason",
            lambda: "start it with the data directory that it had last" in back.status().explanation,
        )
        for node in (leader, back):
            assert any(
                record.getMessage().startswith(f"{node.id}:")
                and "start it with the data directory that it had last" in record.getMessage()
                for record in caplog.records
            )
        # It gets no entries, grants no votes and causes no election.
        assert back.status().last_log_index == 1
        for turn in range(50):
            leader.apply(put("promised", b"%d" % turn))
        assert decode_value(follower.read(get("promised"))) == b"49"
        assert leader.status().term == term
        assert back.status().term <= term
        assert nodes.leader(leader.id, follower.id) is leader
        # The remaining two of three are a quorum. Without one of them, the vote of the new node must not count.
        leader.tune(acceptable_pause_seconds=BRISK.acceptable_pause_seconds)
        follower.stop()
        wait_until("a single node of three does not lead", lambda: leader.status().role != "leader")


def test_two_clusters_with_swapped_addresses_reject_each_other() -> None:
    a1, a2, a3, b1, b2, b3 = free_addresses(6)
    red = Nodes(members={"n1": a1, "n2": a2, "n3": b3})  # where the other cluster's third node listens
    blue = Nodes(members={"n1": b1, "n2": b2, "n3": a3})
    try:
        for nodes in (red, blue):
            with late_founder(nodes.members):
                nodes.start("n1", "n2")
            # before the third node starts, which could lead, as it has the right addresses of the others
            nodes.leader()
        for nodes, address in ((red, a3), (blue, b3)):
            nodes.make("n3", listen=address).start()
        for nodes, other in ((red, blue), (blue, red)):
            leader = nodes.leader("n1", "n2")
            leader.apply(put("whose", nodes["n1"].status().cluster_id.encode()))

            def refusal(nodes: Nodes = nodes) -> str:
                leader = nodes.leader("n1", "n2")
                return next(peer.refusal for peer in leader.status().peers if peer.id == "n3")

            said = wait_until("the node of the other cluster rejects the leader", refusal)
            assert "belongs to cluster" in said
            assert other["n1"].status().cluster_id in said
            assert nodes["n3"].status().last_log_index == 1, "it accepted nothing from the other cluster"
        for nodes in (red, blue):
            leader = nodes.leader("n1", "n2")
            assert decode_value(leader.read(get("whose"))) == leader.status().cluster_id.encode()
    finally:
        red.stop()
        blue.stop()
