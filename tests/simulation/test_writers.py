"""The write leases of databases keep their guarantees in a simulated cluster, and each broken rule is found."""

from __future__ import annotations

import re
from collections.abc import Sequence

import pytest
from method_mutations import Mutation, break_method
from writers_cluster import run_seeds

from geraft.pages.app import DatabasesApp
from geraft.pages.leases.local_writers import LocalWriters
from geraft.pages.leases.write_leases import WriteLeaseHandler
from geraft.pages.leases.write_queue import WriteQueue
from geraft.pages.state import DatabaseState

pytestmark = [pytest.mark.slow, pytest.mark.real_limits]
LONG = [pytest.mark.long, pytest.mark.timeout(1800)]
ORDINARY = (
    "committed",
    "read",
    "grant before the commit is applied",
    "grant on pending commits",
    "local pass",
    "logged ACQUIRE that waited",
)
RARE = (
    "commit held back",
    "lease presented to a new leader",
    "commit replaced by a release",
    "lost commit that a writer had read",
)


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 300), marks=LONG)])
def test_writers_take_turns_in_order_without_faults(seeds: Sequence[int]) -> None:
    counts = run_seeds("calm", seeds)
    assert [situation for situation in ORDINARY if not counts[situation]] == []


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 300), marks=LONG)])
def test_open_transaction_survives_a_change_of_the_leader(seeds: Sequence[int]) -> None:
    counts = run_seeds("handovers", seeds)
    assert counts["lease presented to a new leader"] >= len(seeds)
    assert counts["new leader with read leases"]


@pytest.mark.parametrize("seeds", [(1, 2, 15, 31, 33, 37, 46), pytest.param(range(1500), marks=LONG)])
def test_transactions_are_serializable_in_real_time_order_under_faults(seeds: Sequence[int]) -> None:
    counts = run_seeds("faults", seeds)
    assert [situation for situation in (*ORDINARY, *RARE, "aborted") if not counts[situation]] == []


MUTATIONS = {
    "pending commits for a writer that does not overlap": Mutation(
        WriteQueue._grant_first, "place.request.overlaps and ", "", "reads a version that is not committed", "calm", 0
    ),
    "grant on a foreseen commit that is not committed": Mutation(
        WriteQueue._grant_first, " <= self._raft.commit_index", "", "reads a version that is not committed", "calm", 0
    ),
    "result of a commit is foreseen behind other entries": Mutation(
        WriteLeaseHandler._reaches_app_next, "return is_next and", "return", "commit that was refused", "faults", 11
    ),
    "local pass to a writer that does not overlap": Mutation(
        WriteQueue.grant,
        "_may_follow(place, before, now)",
        "place.request.node == before.request.node != ''",
        "reads a version that is not committed",
        "calm",
        0,
    ),
    "no confirmation of the leader": Mutation(
        WriteLeaseHandler._confirm, "if place.is_confirmed or", "if True or", "misses an answered commit", "faults", 79
    ),
    "no collection by a new leader": Mutation(
        WriteLeaseHandler._has_collected, "self._leads_since + seconds", "0", "does not survive", "handovers", 84
    ),
    "collection begins only after the wait for read leases": Mutation(
        WriteLeaseHandler._has_collected,
        "if raft.has_peers() else self._clock()",
        "if False else self._clock()",
        "grants late",
        "handovers",
        2,
    ),
    "release with a token is always accepted": Mutation(
        DatabasesApp._prepare, "self.state_of(name).head.token == request[at:]", "True", "is not durable", "faults", 31
    ),
    "no check of the base version": Mutation(
        DatabaseState.may_commit, "return is_current and", "return", "breaks the chain", "faults", 10
    ),
    "newest writer goes first": Mutation(
        WriteQueue._place_of,
        "if last is not None and last.since > place.since:",
        "place.since = -now\n            if True:",
        "overtakes",
        "calm",
        0,
    ),
    "node renews the lease of a dead writer": Mutation(
        LocalWriters.tick, "now > writer.until", "False", "makes no progress|are left", "faults", 2
    ),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_simulated_writers_find_a_broken_rule(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutation = MUTATIONS[name]
    break_method(mutation, monkeypatch)
    found = []
    for seed in range(mutation.seed, mutation.seed + 150):
        try:
            run_seeds(mutation.mode, [seed])
        except AssertionError as error:
            if re.search(mutation.violation, str(error)):
                return
            found.append(str(error))
    pytest.fail(f"no seed has the violation {mutation.violation!r}; others: {found}")
