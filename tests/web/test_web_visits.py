"""Visitors see their own writes, on whichever node their next request arrives."""

from __future__ import annotations

from typing import Any

import pytest

from geraft.errors import NoLeader, OutcomeUnknown, ReadTimeout
from geraft.structures import Structures
from geraft.web import NOW, Visits


class Node:
    """A node stub that has applied `applied` entries, while the leader has `leader` more."""

    def __init__(self) -> None:
        self.applied = 0
        self.behind = 0
        self.reads: list[tuple[Any, int]] = []
        self.fails: Exception | None = None

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        if self.fails is not None:
            raise self.fails
        self.behind += 1
        return b"done"

    commit = apply_many = apply

    def read_index(self, timeout_seconds: float) -> int:
        if self.fails is not None:
            raise self.fails
        return self.applied + self.behind

    def read(
        self, request: bytes, consistency: Any = None, timeout_seconds: float = 5.0, *, min_index: int = 0
    ) -> bytes:
        self.reads.append((consistency, min_index))
        if consistency == "stale" and min_index > self.applied:
            raise ReadTimeout("late")
        return b""

    def session(self) -> Node:
        return self


def test_next_request_waits_for_the_last_write() -> None:
    visits, node = Visits(), Node()
    way = visits.through(node)
    with visits.visit("") as visit:
        way.read(b"", "stale")
        assert visit.mark() == ""
        way.apply(b"deposit")
        assert visit.mark() == "1"
    node.applied, node.behind = 1, 0
    with visits.visit("1") as visit:
        way.read(b"", "stale")
        way.read(b"", "linearizable")
        assert visit.mark() == ""
    way.read(b"", "stale")  # outside of a request
    assert node.reads == [("stale", 0), ("stale", 1), ("linearizable", 0), ("stale", 0)]


def test_lagging_node_leaves_the_read_to_the_leader_and_the_mark_is_renewed() -> None:
    visits, node = Visits(), Node()
    node.behind = 3
    with visits.visit("900") as visit:
        for _ in range(2):
            visits.through(node).read(b"", "stale")
        assert visit.mark() == "3"
    assert node.reads == [("stale", 900), (None, 0), (None, 0)]


@pytest.mark.parametrize("write", ["apply", "commit", "apply_many", "session"])
def test_a_write_of_unknown_outcome_counts_as_one(write: str) -> None:
    visits, node = Visits(), Node()
    node.fails = OutcomeUnknown("late")
    way = visits.through(node)
    with visits.visit("") as visit:
        with pytest.raises(OutcomeUnknown):
            way.session().apply(b"") if write == "session" else getattr(way, write)(b"")
        assert visit.mark() == NOW
    node.fails, node.applied = None, 7
    with visits.visit(NOW) as visit:
        way.read(b"", "stale")
    assert node.reads == [("stale", 7)]
    node.fails = NoLeader("nobody leads")
    with visits.visit(NOW), pytest.raises(NoLeader):
        way.read(b"", "stale")


@pytest.mark.parametrize("mark", ["", "-1", "²", "9" * 10_000, "1.5"])
def test_invalid_mark_is_ignored(mark: str) -> None:
    with Visits().visit(mark) as visit:
        assert (visit.index, visit.unsettled) == (0, False)


def test_objects_reach_their_node_through_visits() -> None:
    visits, node = Visits(), Node()
    store = Structures.over(visits.through(node), consistency="stale", timeout_seconds=3.0)
    assert store.node.applied == 0  # type: ignore[union-attr]
    with visits.visit("") as visit, pytest.raises(Exception, match="holds no Structures"):
        store.dict("a")["b"] = 1  # the stub can't answer
    assert visit.mark() == ""
