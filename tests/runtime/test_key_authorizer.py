"""Access rules apply to writes as of their proposal, and to reads as of the time when the value was written."""

from __future__ import annotations

import threading
from typing import Any

import pytest
from runtime_parts import Journal, lone_node, wait_until

from geraft import MemoryStorage, RaftNode
from geraft.calls.requests import Call, CallKind, RemoteCaller, SessionWrite
from geraft.errors import AccessDenied
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic


def begun(node: RaftNode, kind: CallKind, message: bytes, client: str = "web") -> Call:
    """A call of a client that has reached the node over the network."""
    session = SessionWrite(0, 0, 0) if kind is CallKind.RECORD_ACT else None
    call = Call(kind, message, deadline=monotonic() + 60.0, session=session, caller=RemoteCaller(client))
    node._runtime.put(call)
    return call


def result(call: Call) -> Any:
    return call.result(60.0, AssertionError)


def make_rule(node: RaftNode, **rule: Any) -> Call:
    act = pb.AdminAct(who="ann", did="it", access=pb.AccessRule(client="web", **rule))
    return begun(node, CallKind.RECORD_ACT, act.SerializeToString(), client="")


def test_read_that_a_new_rule_forbids_returns_nothing() -> None:
    app = Journal()
    asked, go_on = threading.Event(), threading.Event()

    def answer(request: bytes) -> bytes:
        asked.set()
        assert go_on.wait(60)
        return b"written under the new rule"

    with lone_node(app) as node:
        result(make_rule(node, read=[""]))
        app.on_read = answer
        read = begun(node, CallKind.READ, b"r")
        assert asked.wait(60)
        result(make_rule(node))
        go_on.set()
        with pytest.raises(AccessDenied, match="client web may not read all keys"):
            result(read)


@pytest.mark.parametrize("is_first", [False, True])
def test_new_leader_accepts_clients_writes_once_it_has_applied_all_rules(is_first: bool) -> None:
    storage = MemoryStorage()
    with lone_node(storage=storage) as node:
        if not is_first:
            result(make_rule(node, write=[""]))
        result(begun(node, CallKind.APPLY, b"allowed"))
        result(make_rule(node))
    app, go_on, asked = Journal(), threading.Event(), threading.Event()

    def write(request: bytes, index: int) -> None:
        asked.set()
        assert go_on.wait(60)

    app.on_write = write
    with lone_node(app, storage=storage) as node:
        try:
            assert asked.wait(60)
            wait_until(lambda: node.status().role == "leader")
            late = begun(node, CallKind.COMMIT, b"too late")
            own = begun(node, CallKind.COMMIT, b"of the node itself", client="")
            result(own)
            assert not late.done
        finally:
            go_on.set()
        with pytest.raises(AccessDenied, match="client web may not write all keys"):
            result(late)
        assert b"too late" not in app.commands
