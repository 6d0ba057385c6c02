"""RaftNode reports errors at once, with the cause and the remedy."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from runtime_parts import QUICK, Journal, lone_node, wait_until

from geraft import Config, MemoryStorage, RaftNode, SqliteStorage
from geraft.calls.requests import Call, CallKind, MembershipRequest, SessionWrite, TransferRequest
from geraft.core.membership import RemoveServer
from geraft.errors import (
    CommandTooLarge,
    ConfigError,
    NodeStopped,
    NoLeader,
    NothingHappened,
    OutcomeUnknown,
    ReadFailed,
    ReadTimeout,
    Rejected,
    TransferFailed,
)
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic


@pytest.fixture
def node() -> Iterator[RaftNode]:
    with lone_node() as node:
        node.wait_for_leader(30)
        yield node


@pytest.fixture
def lonely() -> Iterator[RaftNode]:
    """One of three nodes, of which the others never start."""
    voters = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap=voters, config=QUICK) as node:
        yield node


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"app": object()}, "a RaftApp or a SimpleRaftApp"),
        ({"storage": "n1.db"}, "SqliteStorage"),
        ({"id": ""}, "1 to 255 characters"),
        ({"id": "n 1"}, "without spaces"),
        ({"id": "n" * 256}, "1 to 255 characters"),
        ({"id": 1}, "1 to 255 characters"),
        ({"bootstrap": {}}, "name at least this node"),
        ({"bootstrap": {"n1": "127.0.0.1"}}, "the address of n1 must be host:port"),
        ({"bootstrap": {"n1": "127.0.0.1:70000"}}, "must be host:port"),
        ({"bootstrap": {"n=1": "127.0.0.1:1"}}, "equal signs"),
        ({"listen": "7001"}, "listen must be host:port"),
        ({"listen": ":7001"}, "listen must be host:port"),
        ({"dial": {"n2": "127.0.0.1:1"}}, "each address in dial must be host:port"),
        ({"dial": {"127.0.0.1:1": "n2"}}, "each address in dial must be host:port"),
    ],
)
def test_invalid_argument_is_rejected_with_a_clear_error(arguments: dict[str, Any], message: str) -> None:
    given: dict[str, Any] = {"app": Journal(), "storage": MemoryStorage(), "id": "n1", **arguments}
    with pytest.raises(ConfigError, match=message):
        RaftNode(given.pop("app"), given.pop("storage"), **given)


@pytest.mark.parametrize("seconds", [None, "1", -1, math.nan, math.inf, 1e12])
def test_invalid_timeout_is_rejected_before_anything_happens(node: RaftNode, seconds: Any) -> None:
    with_default_none = (
        lambda: node.apply(b"x", seconds),
        lambda: node.commit(b"x", seconds),
        lambda: node.read(b"x", timeout_seconds=seconds),
    )
    for method in (
        *(with_default_none if seconds is not None else ()),
        lambda: node.take_snapshot(seconds),
        lambda: node.wait_for_leader(seconds),
        lambda: node.transfer_leadership(timeout_seconds=seconds),
        lambda: lone_node().start(seconds),
    ):
        with pytest.raises(ConfigError, match="timeout_seconds must be a number from 0"):
            method()
    assert node.read(b"") == b"0"


def test_invalid_command_is_rejected_before_anything_happens(node: RaftNode) -> None:
    for command in ("text", None, bytearray(b"x"), 7):
        with pytest.raises(ConfigError, match="must be bytes, not"):
            node.apply(command)  # type: ignore[arg-type]
        with pytest.raises(ConfigError, match="must be bytes, not"):
            node.read(command)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="one of linearizable, lease, stale, not 'fresh'"):
        node.read(b"x", "fresh")
    with pytest.raises(ConfigError, match="one of linearizable"):
        node.read(b"x", [])  # type: ignore[arg-type]
    assert node.read(b"") == b"0"


def test_app_that_calls_its_node_while_it_applies_gets_an_error_at_once() -> None:
    """The call would wait for the app itself: each command would take its whole timeout, and write another one."""
    app = Journal()

    def ask(command: bytes, index: int) -> None:
        session = node.session()
        for call in (node.apply, node.commit, node.read, session.apply, lambda _: node.take_snapshot()):
            with pytest.raises(Rejected, match="while it applies a command"):
                call(b"more")
        with pytest.raises(Rejected, match="only partly changed"):
            node.read(b"", "stale")

    with lone_node(app) as node:
        node.apply(b"first", 30)
        app.on_write = ask
        node.apply(b"second", 30)
        assert app.commands == [b"first", b"second"]


def test_error_of_a_too_large_command_has_the_limit() -> None:
    with lone_node(config=Config(command_bytes_max=10)) as node:
        assert node.apply(bytes(10), 30)
        with pytest.raises(CommandTooLarge, match="11 bytes are more than the 10"):
            node.apply(bytes(11))


def test_writes_and_reads(node: RaftNode) -> None:
    index = int(node.apply(b"a", 30))
    assert node.commit(b"b", 30) > index
    for consistency in ("linearizable", "lease"):
        assert node.read(b"", consistency) == b"2"
    wait_until(lambda: node.read(b"", "stale") == b"2")


def test_exception_of_process_read_reaches_the_caller() -> None:
    app = Journal()
    app.on_read = lambda request: {}[request]
    with lone_node(app) as node, pytest.raises(ReadFailed, match="KeyError") as failed:
        node.read(b"missing")
    assert isinstance(failed.value.__cause__, KeyError)


def test_without_a_quorum_every_error_has_the_reason_and_the_possible_effect(lonely: RaftNode) -> None:
    why = r"1 of 3 voters answers, and it takes 3 to found a cluster \(n2 at [\d.:]+: .+; n3 at [\d.:]+: .+\)"
    wait_until(lambda: re.search(why, lonely.status().explanation))
    with pytest.raises(NoLeader, match=why):
        lonely.apply(b"x", wait_for_leader=False)
    with pytest.raises(NoLeader, match=why):
        lonely.read(b"x", wait_for_leader=False)
    with pytest.raises(NoLeader, match=why):
        lonely.wait_for_leader(0.05)
    with pytest.raises((NoLeader, OutcomeUnknown), match=why):
        lonely.apply(b"x", 0.1)
    with pytest.raises((NoLeader, ReadTimeout), match=why):
        lonely.read(b"x", timeout_seconds=0.1)
    deadline = monotonic() + 0.1
    for request in (
        Call(CallKind.APPLY, b"x", deadline=deadline),
        TransferRequest("", deadline, forwarded=False),
        MembershipRequest(RemoveServer(id="n3"), deadline),
    ):
        lonely._runtime.put(request)
        with pytest.raises(NoLeader, match=why):  # the node's own error, for which a caller waits until its deadline
            request.result(60, TimeoutError)
    assert lonely.read(b"", "stale") == b"0"
    assert issubclass(NoLeader, NothingHappened)


def test_single_leader_can_not_transfer_leadership(node: RaftNode) -> None:
    with pytest.raises(TransferFailed, match="no other voter"):
        node.transfer_leadership()
    with pytest.raises(TransferFailed, match="n7 is no member: the members are n1"):
        node.transfer_leadership("n7")
    node.transfer_leadership("n1")  # it leads already


def test_status_and_cluster_info(node: RaftNode) -> None:
    node.apply(b"x", 30)
    wait_until(
        lambda: "waiting" not in node.status().explanation
    )  # the entry with the store's identity is committed, too
    status = node.status()
    assert (status.id, status.role, status.leader_id, status.peers) == ("n1", "leader", "n1", ())
    assert status.explanation == "leads, all members are up to date"
    assert status.address == node.address != "127.0.0.1:0"
    info = node.cluster_info()
    assert (info.leader_id, [member.id for member in info.members]) == ("n1", ["n1"])
    assert repr(node) == f"<RaftNode n1 at {node.address}, runs>"


@pytest.mark.slow
def test_status_shows_a_stuck_app() -> None:
    app = Journal()
    down = [True]

    def refuse(command: bytes, index: int) -> None:
        if down:
            raise OSError("database is down")

    app.on_write = refuse
    with lone_node(app) as node:
        node.commit(b"w")
        wait_until(lambda: "database is down" in node.status().apply_error)
        with pytest.raises(OutcomeUnknown, match="database is down"):
            node.apply(b"x", 0.1)
        assert node.commit(b"y", 30)  # commits continue meanwhile
        down.clear()
        assert node.apply(b"z", 30)
        wait_until(lambda: node.status().apply_error == "")
        assert app.commands == [b"w", b"x", b"y", b"z"]


# Writes that are applied once


def test_session_of_a_node_writes_repeats_and_survives_a_restart(tmp_path: Path) -> None:
    app = Journal()
    with lone_node(app, SqliteStorage(tmp_path / "n1.db")) as node:
        with node.session() as session:
            assert "not open" in repr(session)
            first = session.apply(b"a", 30)
            assert int(first) == session.commit(b"b", 30) - 1
            name = session._session.name
            assert f"Session {session._session.id} of n1" in repr(session)
            refused = Call(CallKind.APPLY, b"a", deadline=monotonic() + 30, session=SessionWrite(name, 1, 1))
            node._runtime.put(refused)  # the second write has acknowledged its answer
            with pytest.raises(Rejected, match="after its answer was acknowledged"):
                refused.result(30, TimeoutError)
            with pytest.raises(ConfigError, match="must be bytes"):
                session.apply("text")  # type: ignore[arg-type]
            with pytest.raises(ConfigError, match="timeout_seconds"):
                session.apply(b"x", -1)
        with pytest.raises(NodeStopped, match="session was closed"):
            session.apply(b"c", 30)
        kept = node.session()
        kept.apply(b"c", 30)
        kept_write = SessionWrite(kept._session.name, 1, 1)
    app = Journal()
    with lone_node(app, SqliteStorage(tmp_path / "n1.db")) as node:
        node.wait_for_leader(30)
        repeated = Call(CallKind.COMMIT, b"c", deadline=monotonic() + 30, session=kept_write)
        node._runtime.put(repeated)
        index = repeated.result(30, TimeoutError)
        assert app.applied[-1] == (index, b"c")
        assert app.commands == [b"a", b"b", b"c"]


def test_session_without_a_quorum_reports_no_effect(lonely: RaftNode) -> None:
    session = lonely.session()
    with pytest.raises(NothingHappened):
        session.apply(b"x", 0.5)
    session.close()  # no session was opened, so there is nothing to wait for


def test_sessions_beyond_the_limit_expire_and_their_writers_continue() -> None:
    app = Journal()
    with lone_node(app, config=replace(QUICK, sessions_max=2)) as node:
        sessions = [node.session() for _ in range(3)]
        for _ in range(3):
            for session in sessions:
                session.apply(b"w", 30)  # each call finds its session expired, and opens another one
        assert len(app.applied) == 9
