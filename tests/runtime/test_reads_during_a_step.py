"""Other threads read the core without a lock (geraft/core/state.py), so a step may come between two of their
reads."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import count
from types import SimpleNamespace
from typing import Any

from geraft.core.entries import EntryId
from geraft.core.log import Log
from geraft.core.membership import Configuration, Member
from geraft.core.store_validation import committed_configuration_index
from geraft.replicated.cluster_state import ClusterState
from geraft.runtime.reports.report import StatusReporter

ReadAndStep = tuple[Callable[[], Any], Callable[[], None]]


def members(*ids: str) -> Configuration:
    return Configuration(voters=tuple(Member(id, f"{id}:1", f"store of {id}") for id in ids))


def read_with_step_at(place: int, read: Callable[[], Any], step: Callable[[], None]) -> tuple[Any, bool]:
    """Take the step at the call or return with this number. Return the result, and whether the step was taken."""
    places = count()

    def profile(*event: object) -> None:
        if next(places) == place:
            step()

    sys.setprofile(profile)
    try:
        result = read()
    finally:
        sys.setprofile(None)
    return result, next(places) > place


def results_of(prepare: Callable[[], ReadAndStep]) -> Iterator[Any]:
    """Yield the result of the read for each place at which the interpreter may switch to the thread of the step."""
    for place in count():
        result, has_stepped = read_with_step_at(place, *prepare())
        yield result
        if not has_stepped:
            return


def test_configuration_that_replaces_an_uncommitted_one_is_not_reported_as_committed() -> None:
    def prepare() -> ReadAndStep:
        configurations = [(1, members("a", "b", "c")), (10, members("a", "b"))]
        log = Log(last_entry=EntryId(1, 10), terms=[(1, 1)], configurations=configurations)
        raft: Any = SimpleNamespace(log=log, commit_index=6)

        def replace_entries() -> None:
            log.truncate_to(7)
            log.configurations.append((8, members("a", "c")))
            log._update_configuration()

        return lambda: committed_configuration_index(raft), replace_entries

    assert set(results_of(prepare)) == {1}


def test_cluster_info_has_the_address_of_the_leader_that_it_names() -> None:
    def prepare() -> ReadAndStep:
        raft = SimpleNamespace(id="c", term=1, leader_id="a", configuration=members("a", "b", "c"))
        parts: Any = SimpleNamespace(
            raft=raft,
            join_state=SimpleNamespace(is_undecided=False),
            identity=SimpleNamespace(cluster_id="cluster"),
            applier=SimpleNamespace(cluster_state=ClusterState.decode(b"")),
        )
        return StatusReporter(parts, parts, "c").cluster_info, lambda: vars(raft).update(leader_id="b", term=2)

    leaders = {(info.leader_id, info.leader_address) for info in results_of(prepare)}
    assert leaders == {("a", "a:1"), ("b", "b:1")}
