"""A deploy that adds a field to a stored dataclass puts no node into quarantine."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import make_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.core.entries import StateCheck, StateHash
from geraft.objects.registry import schema_checksums, used_names
from geraft.objects.values import pack
from geraft.replicated.state_hash import HASHED_WITHOUT_STEPS_MAX
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

PLACES: dict[str, Callable[[Any, Any], object]] = {
    "value": lambda store, page: store.dict("d").set("a", page),
    "key": lambda store, page: store.dict("d").set(page, 1),
    "tuple in a list": lambda store, page: store.list("l").append((1, page)),
    "queue": lambda store, page: store.queue("q").put(page),
    "large dict": lambda store, page: store.dict("d").update(dict.fromkeys(range(HASHED_WITHOUT_STEPS_MAX + 1), page)),
}


def register(name: str, *added_fields: tuple[str, type, str]) -> type:
    return geraft.register_type(make_dataclass(name, [("text", str), *added_fields], frozen=True))


def full_hash(store: Any, *, requests: bool = False) -> StateHash:
    """Return the node's first hash of its whole state. requests: whether to append such a check to the log."""
    raft = store.node.raft_node._runtime.parts.raft

    def find() -> StateHash | None:
        if requests and not raft.leadership.tally.full_check_index:
            raft.leadership.tally.wanted = StateCheck(full=True)
            store.node.read_index()  # a quiescent node appends no check
        return next((one for one in raft.checks.hashes if one.full), None)

    return wait_until("a hash of the whole state", find)


@pytest.mark.parametrize("place", PLACES)
def test_added_field_changes_the_hash_but_is_no_difference(tmp_path: Path, place: str) -> None:
    """Each start applies the same log, like another node with its own version of the classes."""
    options: dict[str, Any] = {"id": "n1", "members": {"n1": free_addresses(1)[0]}}
    page = register("DeployedPage")("text")
    register("UnstoredPage")
    with geraft.open(tmp_path, Structures, **options) as store:
        PLACES[place](store, page)
        first = full_hash(store, requests=True)
    register("UnstoredPage", ("language", str, "en"))
    with geraft.open(tmp_path, Structures, **options) as store:
        assert full_hash(store) == first
    register("DeployedPage", ("language", str, "en"))
    used_names.discard("DeployedPage")  # as in a new process
    with geraft.open(tmp_path, Structures, **options) as store:
        deployed = full_hash(store)
    assert deployed.index == first.index and not deployed.matches(first) and not deployed.contradicts(first)


def test_state_with_a_dataclass_that_the_other_node_does_not_know_differs(tmp_path: Path) -> None:
    hashes = []
    for name in ("older", "newer"):
        value = register("Fee")("text") if name == "newer" else "text"
        options: dict[str, Any] = {"id": "n1", "members": {"n1": free_addresses(1)[0]}}
        with geraft.open(tmp_path / name, Structures, **options) as store:
            store.dict("d").set("a", value)
            hashes.append(full_hash(store, requests=True))
    older, newer = hashes
    assert newer.contradicts(older)
    assert newer.schemas != older.schemas


def test_renamed_member_of_an_enum_is_no_difference() -> None:
    pack(geraft.register_type(Enum("DeployedStatus", {"OPEN": 1}))["OPEN"])
    older = StateHash(1, b"sameOPEN", schemas=schema_checksums())
    geraft.register_type(Enum("DeployedStatus", {"ACTIVE": 1, "OPEN": 1}))
    assert not older.contradicts(StateHash(1, b"sameACTIVE", schemas=schema_checksums()))
