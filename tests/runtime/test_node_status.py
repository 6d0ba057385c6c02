"""The explanation in a node's status: why there is no leader, which members lag by how much, and what waits."""

from __future__ import annotations

import dataclasses
import random
import re
from collections.abc import Iterator

import pytest
from runtime_parts import FOREVER_SECONDS, QUICK, Gate, in_thread, wait_until, wait_until_log_is_idle
from test_runtime_rules import Servers
from virtual_server import VirtualServer

from geraft.core.entries import VOTING_DISABLED, Ballot
from geraft.core.messages import Heartbeat
from geraft.core.settings import Settings
from geraft.runtime.reports.report import _reasons, explain
from geraft.runtime.reports.status import PeerStatus, WaitingCounts
from geraft.testing.virtual import bootstrap_batch, configuration_of

pytestmark = pytest.mark.slow


@pytest.fixture
def three() -> Iterator[Servers]:
    servers = Servers(3, dataclasses.replace(QUICK, apply_stuck_seconds=0))
    for node in servers.nodes:
        node.start()
    yield servers
    for app in servers.apps:
        app.on_write = None
    servers.close()


def test_status_shows_lag_and_silence_of_each_member(three: Servers) -> None:
    number = three.leader()
    leader, gone = three.nodes[number], three.nodes[number - 1]
    leader.apply(b"x", timeout_seconds=20)
    wait_until(lambda: leader.status().explanation == "leads, all members are up to date")
    gone.stop()
    for _ in range(3):
        leader.apply(b"x", timeout_seconds=20)
    message = wait_until(
        lambda: re.search(
            rf"{gone.id} lacks (\d+) entries, is not connected and was heard", leader.status().explanation
        )
    )
    assert int(message[1]) >= 3
    status = {peer.id: peer for peer in leader.status().peers}
    stays = next(id for id in status if id != gone.id)
    wait_until(lambda: leader.status().last_applied == {p.id: p for p in leader.status().peers}[stays].applied_index)


def test_status_counts_every_answered_write_as_applied(three: Servers) -> None:
    leader = three.nodes[three.leader()]
    for _ in range(50):
        index = int(leader.apply(b"x", timeout_seconds=20))
        status = leader.status()
        assert index <= status.last_applied <= status.commit_index


def test_new_leader_reports_nothing_about_members_without_a_message(three: Servers) -> None:
    number = three.leader()
    leader, gone = three.nodes[number], three.nodes[number - 1]
    heir = next(node for node in three.nodes if node not in (leader, gone))
    leader.apply(b"x", timeout_seconds=20)
    wait_until(lambda: leader.status().explanation == "leads, all members are up to date")
    gone.stop()
    leader.transfer_leadership(heir.id, timeout_seconds=20)
    wait_until(lambda: heir.status().role == "leader")
    message = rf"leads; {gone.id} is not connected and was (heard \d+ s ago|never heard)(;|$)"
    wait_until(
        lambda: re.match(message, heir.status().explanation)
    )  # once the former leader has reported what it holds


def test_common_reason_of_several_members_is_reported_once() -> None:
    def peer(id: str, refusal: str = "") -> PeerStatus:
        return PeerStatus(
            id=id,
            address=f"{id}:1",
            voter=True,
            connected=bool(refusal),
            match_index=0,
            heard_seconds_ago=None,
            refusal=refusal,
        )

    peers = [peer("n1", "node n1 is of cluster c"), peer("n2", "node n2 is of cluster c"), peer("n3"), peer("n4")]
    assert _reasons(peers) == [
        "n1 at n1:1: node n1 is of cluster c; the same holds for n2 at n2:1",
        "n3 at n3:1: no answer",
        "n4 at n4:1: no answer",
    ]


def test_status_shows_what_waits_for_the_app_and_for_a_quorum(three: Servers) -> None:
    number = three.leader()
    leader, gate = three.nodes[number], Gate()
    leader.apply(b"x", timeout_seconds=20)
    wait_until_log_is_idle(leader)
    wait_until(lambda: leader.status().explanation == "leads, all members are up to date")
    gate.close()
    three.apps[number].on_write = lambda command, index: gate()
    try:
        for _ in range(3):
            leader.commit(b"x", timeout_seconds=20)
        reading, _ = in_thread(lambda: leader.read(b"", timeout_seconds=20))
        explanation = wait_until(lambda: "with a read" in (said := leader.status().explanation) and said)
        assert "3 entries for the app, 1 caller with a read" in explanation
        assert leader.status().reads_waiting == 1
        for other in {0, 1, 2} - {number}:
            three.stores[other].write_gate.close()
        writing, _ = in_thread(lambda: leader.commit(b"y", timeout_seconds=20))
        explanation = wait_until(lambda: "with a write" in (said := leader.status().explanation) and said)
        assert "1 caller with a write" in explanation
        wait_until(lambda: "1 entry for a quorum" in leader.status().explanation)  # the two are counted separately
        assert leader.status().writes_waiting == 1
    finally:
        gate.open()
        for store in three.stores:
            store.write_gate.open()
    reading.join(20)
    writing.join(20)


def test_status_explains_a_missing_leader_and_counts_waiting_calls(three: Servers) -> None:
    survivor = three.nodes[0]
    survivor.wait_for_leader(20)
    for node in three.nodes[1:]:
        node.stop()
    wait_until(lambda: not survivor.status().leader_id)
    waiting, _ = in_thread(lambda: survivor.apply(b"x", FOREVER_SECONDS))
    said = wait_until(
        lambda: "1 caller for a leader" in (text := survivor.status().explanation) and "1 of 3" in text and text
    )
    silent = r"at [\d.:]+: no answer(?: for \d+ s)?"  # two followers may never have exchanged a message
    assert re.search(
        rf"no leader: 1 of 3 voters answers \(n2 {silent}; n3 {silent}\), and it takes 2 to elect one", said
    ), said
    assert "no answer for" in said, "one of them led"
    assert survivor.status().calls_parked == 1
    survivor.stop()
    waiting.join(60)


def test_store_that_lost_acknowledged_data_is_reported_with_the_remedy() -> None:
    server = VirtualServer(
        "n1", "store-n1", [bootstrap_batch(configuration_of({"n1": "store-n1", "n2": "", "n3": ""}))]
    )
    server.write(Ballot(3, VOTING_DISABLED), [])
    raft = server.start(Settings(), random.Random(1))
    alone = explain(raft, (), "", WaitingCounts(), 0)
    assert alone.startswith("no leader: 0 of 3 voters answer")
    assert "run geraft remove-server n1, move its directory away, and start it again (that takes a leader" in alone
    raft.step(Heartbeat(sender="n2", sender_store="store-n2", term=3, commit_index=0, round=1))
    following = explain(raft, (), "", WaitingCounts(), 0)
    assert following.startswith("follows n2; the store of n1 has lost what it had acknowledged")
    assert "that takes a leader" not in following
