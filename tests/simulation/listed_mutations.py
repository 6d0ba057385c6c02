"""Mutations of the four rules of a cluster's identity (docs/internals/hazards.md, rule 21), which listed machines must
find.

    python tests/simulation/listed_mutations.py

Prints a line of JSON for each mutation: its name, a seed that finds it, and the violation. `old` must occur exactly
once in its file, so update it when that line changes. An outdated `likely_seed` only makes the search slower.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path
from typing import NamedTuple

SEEDS = range(400)


class Mutation(NamedTuple):
    """file: below geraft/. violation: a part of the message with which the simulation must fail."""

    name: str
    file: str
    old: str
    new: str
    violation: str
    likely_seed: int


MUTATIONS = (
    # A cluster is created only once.
    Mutation(
        "births are not compared",
        "core/admission.py",
        "        if own_birth != sender_birth:",
        "        if False:",
        "the log of",
        187,
    ),
    Mutation(
        "a secret that names a cluster founds another",
        "core/founding.py",
        "    if own.identity_in_secret:",
        "    if False:",
        "although its secret names one",
        13,
    ),
    Mutation(
        "a majority founds a cluster",
        "core/founding.py",
        "if len(stores) < len(own.listed):",
        "if len(stores) <= len(own.listed) // 2:",
        "has the state of another",
        274,
    ),
    # A member is identified by its name and its log store.
    Mutation(
        "a replaced store is not recognised",
        "core/store_validation.py",
        'member is not None and member.store_id not in ("", raft.store_id)',
        "False",
        "the leader has not confirmed",
        33,
    ),
    Mutation(
        "an older image is not recognised",
        "core/store_validation.py",
        "    if raft.lost_data and ",
        "    if False and ",
        "has lost data",
        38,
    ),
    Mutation(
        "a copy under another name is not recognised",
        "core/store_validation.py",
        "(answer.cluster_id, answer.birth) in originals or is_replaced",
        "False",
        "the store belongs to node",
        21,
    ),
    Mutation(
        "a copy at another address is not recognised",
        "core/store_validation.py",
        "answer.run_id != run_id",
        "False",
        "runs beside its original",
        9,
    ),
    Mutation(
        "an earlier configuration makes a current store outdated",
        "core/store_validation.py",
        "answer.committed_index <= raft.log.configuration_index",
        "False",
        "the current store of",
        226,
    ),
    Mutation(
        "a member that was away refuses the present leader",
        "core/admission.py",
        "        if contact is not Contact.REPLY:",
        "        if False:",
        "no leader is known",
        38,
    ),
    # A node reports that it is ready only after the leader has confirmed it.
    Mutation(
        "a node is ready without its vote",
        "runtime/reports/readiness.py",
        "        if (reason := self.vote_error) and reason != self.vote_deferral:",
        '        if reason := "":',
        "loses the majority",
        0,
    ),
    # A sole voter looks for a second cluster before it acknowledges writes.
    Mutation(
        "an only voter ignores a rival that contacts it",
        "core/admission.py",
        "    if raft.is_only_voter:",
        "    if False:",
        "although another leader contacts it",
        10,
    ),
    Mutation(
        "an only voter does not ask at its start",
        "runtime/startup/store_validator.py",
        "(self._may_have_rival() or has_moved",
        "(has_moved",
        "acknowledges a write, although n",
        39,
    ),
)


def search(mutation: Mutation) -> tuple[int | None, str]:
    """Break geraft in this process. Return the first seed that gives the expected violation, and its message."""
    importlib.import_module("broken_package").break_in_one_place(mutation.file, mutation.old, mutation.new)
    machines = importlib.import_module("listed_machines")
    for seed in (mutation.likely_seed, *SEEDS):
        try:
            machines.Run(seed).run()
        except machines.InvariantBroken as error:
            if mutation.violation in str(error):
                return seed, str(error)
    return None, ""


if __name__ == "__main__":
    sys.path.insert(1, str(Path(__file__).resolve().parent.parent / "helpers"))
    import listed_machines  # noqa: F401  (loaded once, for every fork)
    from broken_package import in_a_fork, may_be_broken

    may_be_broken()
    for each in MUTATIONS:
        print(json.dumps([each.name, in_a_fork(search, each)]), flush=True)
