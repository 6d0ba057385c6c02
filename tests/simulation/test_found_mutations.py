"""The simulator finds broken code by its effects, without knowing the rules.

found_by.json has a seed for each mutation, which is tried first: that takes a tenth of a second, while all seeds before
it may take a minute. After a change of the code another seed may be needed, and is searched for. `python
tests/simulation/write_found_by.py` does that and rewrites the file.
"""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

HERE = Path(__file__).resolve().parent
FOUND_BY = HERE / "found_by.json"

FOUND = {
    # Rule 1: one loop, equal effects for equal events
    "an event has no handler in one role": 40,
    "effects depend on global randomness": 40,
    "the effect LoadEntries is ignored": 40,
    # 2: terms and senders
    "messages of replaced stores are accepted": 40,
    # 3: append
    "the entry before an append is not checked": 60,
    "only the conflicting entry is replaced": 40,
    "an append removes all entries after it, conflict or not": 40,
    "the follower commits up to the end of its own log": 60,
    "heartbeats carry the leader's commit index": 60,
    # 4: commit
    "the leader counts itself before its disk has the entry": 40,
    # 5: durable before sent
    "a vote is sent before it is durable": 40,
    "entries in memory count as durable": 40,
    "a term is sent before it is durable": 40,
    "votes are requested before our own is durable": 40,
    "a failed write to the store counts as durable": 60,
    "replies are sent before their data is durable": 40,
    "entries are lost when writes are grouped": 40,
    "the vote is lost when writes are grouped": 40,
    "the ballot of the first write in a group is lost": 40,
    # 6: reads
    "reads do not wait for an entry of our term": 40,
    "lease reads do not wait for an entry of our term": 40,
    "confirmed reads do not wait for the app": 160,
    "every read is served at once": 40,
    "a linearizable read is served without confirmation by a quorum": 60,
    "an inline read does not wait for the app": 160,
    "the lease view is updated only after the effects of a step": 60,
    "a granted lease ends with the leader's process": 40,
    # 8: snapshots
    "a snapshot counts before it is recorded": 40,
    "the log is cut up to the snapshot": 40,
    "compaction drops the configuration in force": 40,
    "the log is cut past a snapshot that a follower is fetching": 40,
    "always the newest snapshot is offered": 40,
    "a snapshot of committed entries is fetched": 40,
    "a snapshot is acknowledged before it is durable": 40,
    "the configuration of a snapshot is not announced": 40,
    "a snapshot is fetched from a former leader": 40,
    "no entries are appended during a fetch": 160,
    # 9: elections
    "the pre-vote is skipped": 60,
    "a leader without a quorum does not step down": 40,
    # 10: every waiting call gets one true answer
    "waiting reads are dropped at step-down": 60,
    "a proposal is registered after it was sent": 40,
    "waiting writes are dropped at step-down": 40,
    "a transfer is dropped at step-down": 40,
    "Committed effects leave gaps": 40,
    "a caller gets the answer of the entry that replaced its write": 40,
    "a deposed leader reports that pending writes had no effect": 60,
    "parked calls are lost when a leader is found": 40,
    "reads of a deposed leader are lost": 60,
    "calls that wait only for the commit are answered again by the applier": 40,
    "an entry that the app refuses with an exception is skipped": 60,
    "callers get the answers of earlier entries": 40,
    # 11: messages that no member can have sent
    "acknowledgements of unsent entries are accepted": 40,
    "a leader accepts appends of its own term": 40,
    # 13: failures after the app's state has changed
    "a copy is stored while its write is being applied": 40,
    # 14: members with lost data (seeds 3, 8, 13 and so on)
    "a voter that lost acknowledged entries continues to vote": 40,
    "the leader learns of lost data before that is durable": 40,
    "a later term enables a disabled vote": 40,
    "a server with a disabled vote campaigns": 40,
    "commits count members with lost data": 40,
    "check-quorum counts members with lost data": 40,
    "a member with lost data stays a voter": 40,
    # 15: no lease ends early
    "log time catches up after a stall": 60,
    "log time catches up with a deposed leader": 400,
    # Feeds and watches
    "a feed returns uncommitted entries": 40,
    "a feed silently skips compacted entries": 40,
    "a feed returns a repeated write twice": 40,
}
"""Number of seeds, from 1 on, within which each is found. Most are found by the first few; the rest is a reserve, as
each change of the code gives every seed another history."""

FOUND_AMONG_CHANGING_MEMBERS = {
    # 7: membership
    "a new server votes at once": 40,
    "learners are promoted before they have caught up": 40,
    "a silent future voter is waited for without end": 560,
    "two membership changes run at once": 80,
    "a step of a membership change does not wait for the previous step": 40,
    "a change does not wait for an entry of our term": 80,
    "a configuration is in force once it is committed": 40,
    "several voters change at once": 40,
    "a joint configuration needs the new voters only": 40,
    "the joint configuration is never left": 600,
    "a server with a new store is added under its old id": 160,
    "a removed leader continues to lead": 400,
    "a removed leader sends nothing more": 400,
    "a removed leader counts itself": 240,
    "a removed server receives nothing more": 400,
    "a removed server continues to campaign": 80,
    "a removed server can never return": 80,
}
"""The same for seeds 4, 9, 14 and so on, in which members change."""

FOUND_AMONG_QUIESCENT = {
    "missing keep-alives wake no node": 40,
    "a stopping quiescent node does not notify its peers": 40,
    "a node that wakes does not tick again": 40,
    "events for a quiescent node are dropped": 40,
}
"""The same as FOUND, for groups that become quiescent when idle (tests/runtime/quiescence_mutations.py)."""

FOUND_AMONG_QUIESCENT_AND_CHANGING_MEMBERS = {
    "a leader quiesces without a quorum": 800,
}

FOUND_AMONG_QUARANTINES = {
    # 6: exclusive leases
    "a deposed leader votes at once": 60,
    "a transfer target may lead during the exclusive lease": 40,
    # 17: states that differ
    "a diverged server never campaigns": 40,
}
"""The same as FOUND, for servers that compare their states, some of which are in quarantine."""

FOUND_AMONG_FOLLOWER_READS = {
    # 23: a follower confirms its leader
    "questions do not wait for an entry of our term": 80,
    "a read joins the question in flight": 400,
    "a follower's inline read does not wait for the app": 80,
    "a refused question confirms an inline read": 160,
    "a question without an answer confirms a read": 40,
    # 24: early news of a commit
    "a reported commit index counts for any log": 160,
}
"""The same as FOUND, for followers that answer linearizable reads and get commit notices."""

FOUND_AMONG_READ_LEASES = {
    # 33, point 1: the length of a lease
    "a read lease allows for no drift of the clocks": 600,
    "a read lease counts from the arrival of its grant": 120,
    # 2: commits wait for holders
    "commits do not wait for holders": 120,
    "the leader waits only for the length of a read lease": 300,
    # 3: the index of a read
    "a holder reads at its own commit index": 120,
    "a holder ignores the index of its grant": 600,
    "a leader reads at its last applied entry": 120,
    "the read lease is published only after the effects of a step": 120,
    "an inline read under a read lease does not wait for the app": 300,
    "an inline read uses a read lease that has ended": 300,
    "a queued read under a read lease does not wait for the app": 300,
    "a queued read uses a read lease that has ended": 300,
    "the lease file misses an entry that changes a database": 300,
    "the lease record has the commit index as its read index": 120,
    # 4: the end of a lease
    "a read lease outlives its term": 300,
    "a returned read lease stays in use": 300,
    "a dropped read lease stays in the lease file": 120,
    "a new process does not clear the lease file": 300,
    # 5: a new leader
    "a new leader does not wait for read leases": 120,
    # 6: the switch
    "read leases do not wait for an entry of our term": 300,
    # 7 and 8: pending entries
    "an inline read passes entries under a read lease that has ended": 600,
    "a queued read passes entries under a read lease that has ended": 600,
    "a read overlooks the first pending entry": 600,
    "a read overlooks the pending writes of sessions": 600,
    "a read passes entries that have not arrived": 600,
    "pending entries are reused for a later read index": 600,
    "the run of a read lease outlives its term": 600,
}
"""The same as FOUND, for seeds 2, 5, 8 and so on, in which the nodes take read leases."""

FOUND_AMONG_READ_LEASES_AND_CHANGING_MEMBERS = {
    "a follower accepts a grant for any request": 9000,
    "commits do not wait for a removed holder": 600,
    "another store returns a read lease": 600,
    "a read lease outlives its configuration": 9000,
    "a grant revives a dropped read lease": 9000,
    "a new leader does not wait for learners": 3000,
    "a removed follower gets a read lease": 9000,
}
"""The same for seeds 14, 44, 74 and so on, in which members change, and most faults aim at holders of read leases."""

FOUND_AMONG_READ_LEASES_AND_FIVE_VOTERS = {
    "a late request gets a whole read lease": 1200,
    "a read lease needs no quorum": 1200,
    "a new leader waits half as long for read leases": 1200,
}
"""The same for seeds 2, 8, 14 and so on, in which most faults aim at holders, and for five voters."""

FOUND_AMONG_LATE_MESSAGES = {
    "a fetch continues after the log has passed the snapshot": 60,
    "a snapshot is installed before earlier entries are applied": 400,
}
"""The same as FOUND, if messages are delayed and nothing else fails."""

FOUND_AMONG_PARTITIONS = {
    "the lease lasts longer than the followers grant": 400,
    # a conflicting log that is as long as the snapshot that its server fetches
    "a log that conflicts with the snapshot is kept if it is long enough": 400,
}
"""The same as FOUND, if links are cut and nothing else fails."""

FOUND_AMONG_READ_LEASES_AND_PARTITIONS = {
    "read leases are granted before their configuration is committed": 1200,
}
"""The same for seeds 2, 5, 8 and so on, in which the nodes take read leases."""

FOUND_BY_MANY_SEEDS = {
    "a lower term is handled like our own": 400,
    "replies do not make a leader step down": 400,
    "any reply confirms a read": 400,
    "a read joins the round that is under way": 400,
    "a lease outlives a transfer": 400,
    "a vote is granted while a leader lives": 400,
    "a transfer never times out": 400,
    "entries of earlier terms are committed by counting": 400,
    "a leader grants votes to others": 400,
    "a removed configuration stays in force": 400,
    "a stopping node does not answer writes that wait for their commit": 400,
}
"""Mutations that need several rare events in one order."""


def load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"{path.parent.name}_{path.stem}", path)
    assert spec is not None and spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def all_mutations() -> dict[str, tuple[str, str, str]]:
    """Return file below geraft/, old and new text, by name."""
    sys.path.append(str(HERE.parent / "core"))  # its mutations.py imports one module for each topic
    core = load(HERE.parent / "core" / "mutations.py").MUTATIONS
    around = load(HERE / "mutations.py").MUTATIONS
    quiesce = load(HERE.parent / "runtime" / "quiescence_mutations.py").MUTATIONS
    mutations = {mutation.name: (f"core/{mutation.file}", mutation.old, mutation.new) for mutation in core}
    return mutations | {mutation.name: (mutation.file, mutation.old, mutation.new) for mutation in (*around, *quiesce)}


MUTATIONS = all_mutations()


def jobs_of(
    bounds: dict[str, int], *, first: int = 1, step: int = 1, nodes: int = 3, **arguments: bool | list[str]
) -> dict[str, list[Any]]:
    """Return the input of broken_clusters.py for each mutation. first, step: select the seeds. nodes, arguments: of the
    simulations."""
    likely: dict[str, int] = json.loads(FOUND_BY.read_text())
    return {
        name: [*MUTATIONS[name], first, bound, nodes, step, arguments, likely.get(name)]
        for name, bound in bounds.items()
    }


def campaigns(
    directory: Path, jobs: dict[str, list[Any]], search_seconds: float = 0.0
) -> dict[str, tuple[int | None, str]]:
    """Return a seed that found each mutation, and the violation. Uses two processes, each of which loads the simulator
    once.

    search_seconds: CPU time for the search of seeds that find a mutation sooner.
    """
    outcome: dict[str, tuple[int | None, str]] = {}

    def run(part: int) -> None:
        names = list(jobs)[part::2]
        file = directory / f"jobs{part}.json"
        file.write_text(json.dumps([[*jobs[name], search_seconds] for name in names]))
        done = subprocess.run(
            [sys.executable, str(HERE / "broken_clusters.py"), str(file)], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        for name, line in zip(names, done.stdout.splitlines(), strict=True):
            seed, reason, _ = json.loads(line)
            outcome[name] = seed, reason

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, range(2)))
    return outcome


def all_campaigns(directory: Path, search_seconds: float = 0.0) -> dict[str, tuple[int | None, str]]:
    """Run the campaigns for all mutations that few seeds find."""
    jobs = (
        jobs_of(FOUND)
        | jobs_of(FOUND_AMONG_CHANGING_MEMBERS, first=4, step=5)
        | jobs_of(FOUND_AMONG_QUIESCENT, quiescent=True)
        | jobs_of(FOUND_AMONG_QUIESCENT_AND_CHANGING_MEMBERS, first=4, step=5, quiescent=True)
        | jobs_of(FOUND_AMONG_QUARANTINES, state_checks=True)
        | jobs_of(FOUND_AMONG_FOLLOWER_READS, followers_read=True)
        | jobs_of(FOUND_AMONG_READ_LEASES, first=2, step=3)
        | jobs_of(FOUND_AMONG_READ_LEASES_AND_CHANGING_MEMBERS, first=14, step=30, followers_read=True)
        | jobs_of(FOUND_AMONG_READ_LEASES_AND_FIVE_VOTERS, first=2, step=6, nodes=5)
        | jobs_of(FOUND_AMONG_LATE_MESSAGES, faults=["storms", "reordering"])
        | jobs_of(FOUND_AMONG_PARTITIONS, faults=["storms", "partitions"])
        | jobs_of(FOUND_AMONG_READ_LEASES_AND_PARTITIONS, first=2, step=3, faults=["storms", "partitions"])
    )
    return campaigns(directory, jobs, search_seconds)


def test_every_mutation_of_the_simulator_is_in_a_table() -> None:
    """Otherwise no test would run it."""
    tables = [table for title, table in globals().items() if title.startswith("FOUND") and isinstance(table, dict)]
    listed = {name for table in tables for name in table}
    assert [each.name for each in load(HERE / "mutations.py").MUTATIONS if each.name not in listed] == []


def test_every_mutation_fits_the_code() -> None:
    """CI does not run the campaigns, so it would miss that the text to replace has changed."""
    package = HERE.parent.parent / "geraft"
    assert [name for name, (file, old, _) in MUTATIONS.items() if (package / file).read_text().count(old) != 1] == []


@pytest.fixture(scope="module")
def found(tmp_path_factory: Any) -> dict[str, tuple[int | None, str]]:
    return all_campaigns(tmp_path_factory.mktemp("broken"))


@pytest.mark.extended
@pytest.mark.parametrize(
    "name",
    [
        *FOUND,
        *FOUND_AMONG_CHANGING_MEMBERS,
        *FOUND_AMONG_QUIESCENT,
        *FOUND_AMONG_QUIESCENT_AND_CHANGING_MEMBERS,
        *FOUND_AMONG_QUARANTINES,
        *FOUND_AMONG_FOLLOWER_READS,
        *FOUND_AMONG_READ_LEASES,
        *FOUND_AMONG_READ_LEASES_AND_CHANGING_MEMBERS,
        *FOUND_AMONG_READ_LEASES_AND_FIVE_VOTERS,
        *FOUND_AMONG_LATE_MESSAGES,
        *FOUND_AMONG_PARTITIONS,
        *FOUND_AMONG_READ_LEASES_AND_PARTITIONS,
    ],
    ids=lambda name: name.replace(" ", "-"),
)
def test_a_broken_rule_is_found(name: str, found: dict[str, tuple[int | None, str]]) -> None:
    seed, reason = found[name]
    assert seed is not None, f"not found within the seeds of the table. {reason}"


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", FOUND_BY_MANY_SEEDS, ids=lambda name: name.replace(" ", "-"))
def test_a_broken_rule_is_found_by_many_seeds(name: str, tmp_path: Path) -> None:
    bound = FOUND_BY_MANY_SEEDS[name]
    seed, reason = campaigns(tmp_path, jobs_of({name: bound}))[name]
    assert seed is not None, f"not found within {bound} seeds. {reason}"
