"""Answers and errors of calls, and their timing, with three nodes in one process."""

from __future__ import annotations

import operator
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise

import pytest
from cluster_stories import NEVER_SECONDS
from node_stories import BRISK, Heard, Nodes, key_value_app, running

from geraft import Config, MakeSnapshot, MemoryRepository, MemoryStorage, RaftApp, RaftNode, signals, to_raft_app
from geraft.calls.requests import TransferRequest
from geraft.errors import NodeStopped, NoLeader, OutcomeUnknown, ReadFailed, ReadTimeout, TransferFailed
from geraft.kv import KeyValueApp, decode_value, get, put
from geraft.testing.cluster import wait_until
from geraft.testing.idle import wait_until_idle
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    """Shared nodes. Tests that use them must not stop any."""
    with running() as nodes:
        yield nodes


def test_every_node_answers_writes_and_reads(nodes: Nodes) -> None:
    leader = nodes.leader()
    for node in nodes.nodes.values():
        index = node.commit(put(f"from {node.id}", b"committed"))
        node.apply(put(f"from {node.id}", b"applied"))
        assert leader.status().last_log_index > index  # a follower may receive both entries after the answers
    for node in nodes.nodes.values():
        for other in nodes.members:
            for consistency in ("linearizable", "lease"):
                assert decode_value(node.read(get(f"from {other}"), consistency)) == b"applied"


def test_linearizable_read_from_a_follower_sees_the_latest_answered_write(nodes: Nodes) -> None:
    leader, followers = nodes.roles()
    for turn in range(100):
        leader.apply(put("turn", b"%d" % turn))
        consistency = ("linearizable", "lease")[turn % 2]
        assert decode_value(followers[turn % 2].read(get("turn"), consistency)) == b"%d" % turn


class Held(KeyValueApp):
    """An app that applies nothing while its gate is closed."""

    reads_in_callers = False  # otherwise a read would wait for the write at the gate

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.gate.set()

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.gate.wait()
        return super().process_write(request, entry_index)


def test_stale_read_returns_the_state_applied_on_this_node() -> None:
    """It does not return the newer state of the leader."""
    apps: list[Held] = []

    def held_app() -> RaftApp:
        apps.append(Held())
        return to_raft_app(apps[-1], MemoryRepository())

    def stale(node: RaftNode) -> bytes | None:
        return decode_value(node.read(get("turn"), "stale"))

    with running(app=held_app) as nodes:
        leader, (behind, _) = nodes.roles()
        leader.apply(put("turn", b"old"))
        wait_until("the write is applied on that node", lambda: stale(behind) == b"old")
        gate = dict(zip(nodes.nodes, apps[-3:], strict=True))[behind.id].gate
        gate.clear()
        try:
            leader.apply(put("turn", b"new"))
            assert (stale(leader), stale(behind)) == (b"new", b"old")
        finally:
            gate.set()
        wait_until("the new write is applied on that node", lambda: stale(behind) == b"new")


def test_failed_read_quotes_the_exception_of_the_app(nodes: Nodes) -> None:
    for node in nodes.nodes.values():
        with pytest.raises(ReadFailed, match="not a query"):
            node.read(b"\xff\xff")


def test_status_shows_roles_peers_and_progress(nodes: Nodes) -> None:
    leader, followers = nodes.roles()
    wait_until("all are up to date", lambda: leader.status().explanation == "leads, all members are up to date")
    for follower in followers:
        wait_until("it is even", lambda follower=follower: follower.status().explanation == f"follows {leader.id}")
        assert follower.status().leader_id == leader.id
        assert {peer.id for peer in follower.status().peers} == set(nodes.members) - {follower.id}
        assert follower.cluster_info().leader_address == leader.address
        with pytest.raises(
            TransferFailed, match="n7 is no member: the members are n1, n2, n3"
        ):  # as seen by the leader
            follower.transfer_leadership("n7")
    info = leader.cluster_info()
    assert {member.id: member.address for member in info.members} == nodes.members
    wait_until("their stores are known", lambda: all(m.store_id for m in leader.cluster_info().members))


def test_leadership_transfer_reaches_its_target_and_sends_signals(nodes: Nodes) -> None:
    old, (new_leader, other) = nodes.roles()
    with (
        Heard(signals.leader_changed, other) as leaders,
        Heard(signals.role_changed, new_leader) as heir_roles,
        Heard(signals.role_changed, old) as old_roles,
    ):
        wait_until(
            "the late receiver gets the present role",
            lambda: old_roles.received and old_roles.received[-1]["new_role"] == "leader",
        )
        old_roles.received.clear()
        old.transfer_leadership(new_leader.id)
        assert nodes.leader() is new_leader
        wait_until(
            "the new leader sends its signals",
            lambda: heir_roles.received and heir_roles.received[-1]["new_role"] == "leader",
        )
        wait_until("the old leader sends its signals", lambda: old_roles.received)
        wait_until(
            "the third node sends its signals",
            lambda: leaders.received and leaders.received[-1]["leader_id"] == new_leader.id,
        )
    assert old_roles.received[0]["old_role"] == "leader"
    assert old_roles.received[0]["new_role"] == "follower"
    assert leaders.received[-1]["term"] == new_leader.status().term


@pytest.mark.real_limits("slow_receiver_seconds")
def test_receivers_that_raise_or_block_delay_no_write(nodes: Nodes) -> None:
    leader = nodes.leader()
    let_go = threading.Event()
    called = []

    def raise_(node: RaftNode, **_: object) -> None:
        called.append("raise")
        raise RuntimeError("a receiver's own trouble")

    def block(node: RaftNode, **_: object) -> None:
        called.append("block")
        let_go.wait()

    signals.committed.connect(raise_, sender=leader)
    signals.committed.connect(block, sender=leader)
    try:
        for turn in range(20):
            leader.apply(put("beside slow receivers", b"%d" % turn), timeout_seconds=30)
        wait_until("both were called", lambda: {"raise", "block"} <= set(called))
        for _ in range(20):
            leader.apply(put("beside slow receivers", b"again"))
        assert called.count("block") == 1, "the receiver still blocks"
        assert nodes.leader() is leader
    finally:
        let_go.set()
        signals.committed.disconnect(raise_)
        signals.committed.disconnect(block)


def test_signal_committed_covers_every_entry_in_order(nodes: Nodes) -> None:
    leader = nodes.leader()
    with Heard(signals.committed, leader) as committed:
        first = leader.commit(put("signalled", b"1"))
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda number: leader.apply(put("signalled", b"%d" % number)), range(100)))
        last = leader.commit(put("signalled", b"2"))
        wait_until(
            "the last entry is reported", lambda: committed.received and committed.received[-1]["last_index"] >= last
        )
    ranges = [(fields["first_index"], fields["last_index"]) for fields in committed.received]
    assert ranges[0][0] <= first
    assert all(end + 1 == begin for (_, end), (begin, _) in pairwise(ranges))


class Troubled(KeyValueApp):
    """An app that raises an exception for commands with "trouble", `left` times."""

    left = 0

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if b"trouble" in request and self.left:
            self.left -= 1
            raise OSError("no space left")
        return super().process_write(request, entry_index)


def test_app_that_fails_three_times_delays_only_its_callers() -> None:
    apps: list[Troubled] = []

    def troubled() -> RaftApp:
        apps.append(Troubled())
        return to_raft_app(apps[-1], MemoryRepository())

    with running(app=troubled, config=replace(BRISK, apply_retry_seconds=0.5)) as nodes:
        leader = nodes.leader()
        leader.apply(put("before", b"1"))
        term = leader.status().term
        dict(zip(nodes.nodes, apps[-3:], strict=True))[leader.id].left = 3
        with Heard(signals.apply_failed, leader) as failures, ThreadPoolExecutor(1) as caller:
            answer = caller.submit(leader.apply, put("trouble", b"2"), 30.0)

            def says_so() -> bool:
                status = leader.status()
                return "no space left" in status.apply_error and "process_write of entry" in status.explanation

            wait_until("the status shows the error", says_so)
            assert leader.commit(put("meanwhile", b"3"), 30.0), "the other nodes commit meanwhile"
            answer.result(30)
            wait_until("apply_failed was sent for each attempt", lambda: len(failures.received) == 3)
        assert leader.status().apply_error == ""
        assert leader.status().explanation.startswith("leads")
        assert leader.status().term == term
        assert nodes.leader() is leader
        assert [fields["attempt"] for fields in failures.received] == [1, 2, 3]
        assert len({fields["index"] for fields in failures.received}) == 1
        assert decode_value(leader.read(get("meanwhile"))) == b"3"


def test_stopping_the_leader_transfers_leadership_without_failed_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    with running(config=Config()) as nodes:
        leader, (follower, other) = nodes.roles()
        for node in (follower, other, leader):
            node.tune(election_timeout_seconds=NEVER_SECONDS)
        ending = threading.Event()
        errors: list[BaseException] = []
        counts = [0] * 4

        def write(caller: int) -> None:
            while not ending.is_set():
                try:
                    (follower, other)[caller % 2].apply(put("during", b"stop"))
                except BaseException as error:
                    errors.append(error)
                    return
                counts[caller] += 1

        def linger(seconds: float) -> None:
            """Keep the stopping node answering until each write that was forwarded to it has ended."""
            before = list(counts)
            while not (errors or ending.is_set() or all(map(operator.gt, counts, before, strict=False))):
                sleep(0.01)

        with Heard(signals.node_stopping, leader) as stopping, ThreadPoolExecutor(len(counts)) as callers:
            callers.map(write, range(len(counts)))
            try:
                wait_until("each caller has written", lambda: all(counts))
                with monkeypatch.context() as patch:
                    patch.setattr("geraft.transport.transport.sleep", linger)
                    leader.stop(timeout_seconds=NEVER_SECONDS)
                successor = nodes.leader(follower.id, other.id)
                successor.apply(put("after", b"stop"))
            finally:
                ending.set()
        # No NoLeader and no OutcomeUnknown, as the leader committed all accepted writes before the transfer.
        assert errors == []
        assert successor is not leader
        assert stopping.received == [{}]
        with pytest.raises(NodeStopped):
            leader.apply(put("too", b"late"))


@pytest.mark.real_limits(call_seconds=NEVER_SECONDS)
def test_calls_without_a_quorum_report_how_many_voters_answer() -> None:
    with running(late="n3") as nodes:
        survivor, (other,) = nodes.roles()
        survivor.apply(put("settled", b"1"))
        other.stop()
        wait_until("it no longer leads", lambda: survivor.status().role != "leader" and not survivor.status().leader_id)
        wait_until("the status has the reason", lambda: "1 of 3 voters answers" in survivor.status().explanation)

        for ask in (
            lambda: survivor.apply(put("never", b"2"), NEVER_SECONDS, wait_for_leader=False),
            lambda: survivor.commit(put("never", b"2"), NEVER_SECONDS, wait_for_leader=False),
            lambda: survivor.read(get("settled"), timeout_seconds=NEVER_SECONDS, wait_for_leader=False),
            lambda: survivor.read(get("settled"), "lease", NEVER_SECONDS, wait_for_leader=False),
        ):
            with pytest.raises(NoLeader, match=r"1 of 3 voters answers .*n2|n1.* no answer"):
                ask()

        for patient in (
            lambda: survivor.apply(put("never", b"2"), timeout_seconds=0.7),
            lambda: survivor.read(get("settled"), timeout_seconds=0.7),
        ):
            began = time.monotonic()
            with pytest.raises((NoLeader, ReadTimeout, OutcomeUnknown), match="1 of 3 voters answers"):
                patient()
            assert time.monotonic() - began > 0.5
        assert decode_value(survivor.read(get("settled"), "stale")) == b"1"
        with pytest.raises(NoLeader, match="1 of 3 voters answers"):
            survivor.wait_for_leader(timeout_seconds=0.3)


def test_callers_of_a_removed_leader_get_answers_as_soon_as_leadership_is_transferred() -> None:
    with running() as nodes:
        leader, others = nodes.roles()
        # A heartbeat from before the cluster's birth may still wait for its connection. After the removal it would be
        # refused, and the transfer would end only by its timeout.
        wait_until("heartbeats reach the followers", lambda: not any(node.status().not_ready_reason for node in others))
        raised: list[BaseException] = []

        def write() -> None:
            try:
                while True:
                    leader.apply(put("during", b"removal"), timeout_seconds=NEVER_SECONDS)
            except BaseException as error:
                raised.append(error)

        with ThreadPoolExecutor(8) as callers:
            for _ in range(8):
                callers.submit(write)
            wait_until("a write went through", lambda: decode_value(leader.read(get("during"), "stale")))
            leader.remove_server(leader.id)
            leader._runtime.ticker.interval_seconds = NEVER_SECONDS  # the waiting calls end by events, not by ticks
        assert [type(error) for error in raised if not isinstance(error, NoLeader | OutcomeUnknown)] == []
        assert len(raised) == 8
        assert nodes.leader(*(node.id for node in others)) in others


def test_waiting_admin_request_is_forwarded_as_soon_as_a_leader_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    with running() as nodes:
        leader, (new_leader, other) = nodes.roles()
        runtime = other._runtime
        monkeypatch.setattr(runtime.parts.ticks, "due_seconds", lambda: NEVER_SECONDS)
        monkeypatch.setattr(runtime.parts.ticks, "tick_with_heartbeat", lambda: None)
        wait_until_idle(other)  # has handled its last tick
        admin_request = TransferRequest(leader.id, monotonic() + NEVER_SECONDS, forwarded=False)
        assert runtime.hub is not None
        runtime.hub.call(runtime.parts.loop.park_admin_request, admin_request, timeout_seconds=60.0)
        leader.transfer_leadership(new_leader.id)
        assert nodes.leader(leader.id, new_leader.id, other.id) is not None
        admin_request.result(60.0, lambda: AssertionError("it still waits"))
        monkeypatch.undo()


class Blank(RaftApp):
    """An app with empty answers."""

    def process_read(self, request: bytes) -> bytes:
        return b""

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        return b"", MakeSnapshot.NONE

    def install_snapshot(self, snapshot_index: int | None) -> None: ...
    def fold_snapshot(self, old_snapshot_index: object, requests: object, snapshot_index: int) -> None: ...
    def save_snapshot(self, chunks: object, snapshot_index: int) -> None: ...
    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return iter(())

    def delete_snapshot(self, snapshot_index: int) -> None: ...


def test_single_node_leads_and_signals_its_start_and_stop() -> None:
    node = Nodes(1, app=Blank).make("n1")
    with Heard(signals.node_started, node) as started, Heard(signals.node_stopping, node) as stopping:
        with pytest.raises(NodeStopped, match="was not started"):
            node.apply(b"too early")
        with node:
            assert node.wait_for_leader() == "n1"
            assert node.apply(b"anything") == b""
            wait_until("node_started is sent", lambda: started.received)
            assert stopping.received == []
        assert stopping.received == [{}]
    node.stop()  # repeating is no error
    with pytest.raises(NodeStopped, match="can be started only once"):
        node.start()


def test_node_rejects_a_wrong_store_or_app() -> None:
    for app, storage in ((KeyValueApp, MemoryStorage()), (key_value_app(), "n1.db")):
        with pytest.raises(ValueError, match=r"an instance of a RaftApp|SqliteStorage"):
            RaftNode(app, storage, id="n1", config=BRISK)  # type: ignore[arg-type]
