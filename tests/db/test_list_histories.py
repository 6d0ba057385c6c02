"""Histories of appends to lists on real processes under faults (list_run.py), and the proof that the check can fail.

A long run injects 50 faults in each mode, which kill, suspend or cut off processes. They hit attached workers,
followers, the leader, and the holder of the write lease just before its commit. They also take out both workers of a
node until that node needs a snapshot. The history must pass the checks of its mode, and writes must continue after each
fault. SQLite's integrity_check must find no damage, and all nodes must have equal database pages.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from broken_package import ROOT, module_of
from cache_history import CacheCall, cache_violations, count_situations
from list_history import Checker, Read, Transaction
from list_run import MODES, Run, plan_faults
from list_worker import CACHE_MODES

RENUMBER = [
    "pages/app.py",
    "if store.head.version < head.version:",
    "if store.head.version < (head := head._replace(version=database.head.version + 1)).version:",
]
"""A mutation that gives a commit the next version. Without it, the page store detects an outdated commit itself."""
IGNORE_HOLDERS = ["core/read_leases.py", "if raft.now < holder.until_seconds:", "if False:"]
"""A mutation with which the leader commits without waiting for the holders of read leases."""
KEPT_VALUES = "frameworks/kept_values.py"
CACHE_MUTATIONS = {
    "read_index is ignored": [KEPT_VALUES, "lease.read_index > validity.last_index", "False"],
    "commit_index is compared": [KEPT_VALUES, "lease.read_index >", "lease.commit_index >"],
    "changed keys stay": [KEPT_VALUES, "_drop(answer.changed_keys)", "_drop(answer.changed_keys and [])"],
    "unknown changes drop nothing": [KEPT_VALUES, "_drop(answer.changed_keys)", "_drop(answer.changed_keys or [])"],
}


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.real_limits("member", "connection", "client", "call")
def test_mixed_writers_survive_a_muted_leader_a_killed_leader_and_a_killed_machine(tmp_path: Path) -> None:
    outcome = Run(tmp_path, "mixed", seed=1).run(["mute leader", "kill leader", "kill machine"])
    assert outcome.violations == []
    assert outcome.counts["snapshot_installed"]


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize(
    ("mode", "faults"),
    [
        ("lease", ["orphan follower", "kill leader"]),
        ("lease cache", ["cut follower", "transfer leader", "kill leader"]),
    ],
    ids=["lease", "lease cache"],
)
def test_rule_33_history_of_lease_reads_has_no_violation(tmp_path: Path, mode: str, faults: list[str]) -> None:
    """The run also fails unless followers answer a hundred reads under their leases before and after each fault."""
    assert Run(tmp_path, mode, seed=1).run(faults, situations=()).violations == []


@pytest.mark.long
@pytest.mark.real_limits
@pytest.mark.linux
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mode", MODES)
def test_history_has_no_violation_under_50_faults(tmp_path: Path, mode: str) -> None:
    if mode == "read committed" and not find_spec("django"):
        pytest.skip("make .venv/dev installs Django")
    outcome = Run(tmp_path, mode, seed=2).run(plan_faults(mode, 50, seed=2))
    print(outcome)
    assert outcome.violations == []
    if mode in CACHE_MODES:
        assert all(outcome.counts[name] for name in ("kept reads", "expiries of kept values", "snapshots on holders"))
    if mode in ("lease", "sparse cache"):  # in a steady stream, a node usually dies with a pending entry
        assert outcome.counts["local reads of dead nodes"]


@pytest.mark.long
@pytest.mark.real_limits
@pytest.mark.linux
@pytest.mark.parametrize(
    ("mode", "fault", "expected"),
    [
        ("lease", "orphan follower", "real time"),
        ("lease", "cut follower", "real time"),
        ("lease cache", "cut follower", "illegal"),
        ("sparse cache", "cut follower", "illegal"),
    ],
)
def test_rule_33_history_detects_a_leader_that_does_not_wait_for_holders(
    tmp_path: Path, mode: str, fault: str, expected: str
) -> None:
    """A fault has no effect if a writer of that machine holds the write lease, so it is repeated."""
    found = Run(tmp_path, mode, seed=1, mutations=[IGNORE_HOLDERS]).run([fault] * 8).violations
    assert kinds_of(found) == {expected}


@pytest.mark.long
@pytest.mark.real_limits
@pytest.mark.linux
@pytest.mark.parametrize("name", CACHE_MUTATIONS)
def test_rule_37_history_detects_stale_kept_values(tmp_path: Path, name: str) -> None:
    run = Run(tmp_path, "sparse cache", seed=1, mutations=[CACHE_MUTATIONS[name]])
    assert "illegal" in kinds_of(run.run(["outrun follower", "cut follower"]).violations)


def test_mutations_apply() -> None:
    for file, old, _ in (RENUMBER, IGNORE_HOLDERS, *CACHE_MUTATIONS.values()):
        assert (ROOT / "geraft" / file).read_text().count(old) == 1


@pytest.mark.long
@pytest.mark.real_limits
@pytest.mark.linux
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("further", "expected"), [([], "apply_failed"), ([RENUMBER], "lost append")])
def test_run_detects_nodes_that_accept_a_commit_on_any_base_version(
    tmp_path: Path, further: list[list[str]], expected: str
) -> None:
    """A stopped holder commits after later transactions. The attempt fails if another writer is in its way."""
    mutations = module_of(str(ROOT / "tests/pages/page_mutations.py")).MUTATIONS
    (mutation,) = [one for one in mutations if one.name == "a commit is accepted on any base version"]
    for seed in range(15):
        (directory := tmp_path / str(seed)).mkdir()
        run = Run(directory, "default", seed, [[f"pages/{mutation.file}", mutation.old, mutation.new], *further])
        found = run.run(["stop holder"]).violations
        print(kinds_of(found))
        # SQLite may detect the mixed pages of two versions before the checker gets the lists.
        if expected in kinds_of(found) or any("malformed" in violation for violation in found):
            return
    pytest.fail(f"no run has found: {expected}")


def kinds_of(violations: list[str]) -> set[str]:
    return {violation.partition(":")[0] for violation in violations}


def ran(*steps: str, at: float = 0, outcome: str = "committed", overlaps: bool = False) -> Transaction:
    """Return a transaction of one second. "1+a" appends a to list 1, and "1=ab" reads [a, b] from it."""
    one = Transaction(f"{steps} at {at}", at, at + 1, outcome, overlaps=overlaps)
    for step in steps:
        key, values = int(step[0]), step[2:]
        if step[1] == "+":
            one.appends.append((key, values))
        else:
            one.reads.append(Read(key, list(values), at, len(one.appended_to(key))))
    return one


@pytest.mark.parametrize(
    ("history", "lists", "serializable", "read_committed"),
    [
        ([ran("1+a", "1=a"), ran("1="), ran("1=a", "1+b", at=2)], ["ab"], "", ""),
        ([ran("1+a", outcome="unknown"), ran("1=", at=2), ran("1+b", outcome="unknown")], ["a"], "", ""),
        ([ran("1+a", outcome="failed"), ran("1=a", outcome="failed", overlaps=True)], [""], "", ""),
        ([ran("1+a")], [""], "lost append", "lost append"),
        ([ran("1+a")], ["aa"], "duplicated append", "duplicated append"),
        ([ran("1+a", outcome="failed")], ["a"], "uncommitted append", "uncommitted append"),
        ([ran("1+a", "2+b", outcome="unknown")], ["a", ""], "lost append", "lost append"),
        ([ran("1+a", "1=")], ["a"], "own append not read", "own append not read"),
        ([ran("1+a", outcome="unknown"), ran("1=a", outcome="failed")], [""], "aborted read", "aborted read"),
        (
            [ran("1+a", outcome="failed"), ran("1=a", outcome="rolled back", overlaps=True)],
            [""],
            "aborted read",
            "aborted read",
        ),
        ([ran("1+a", "1+b"), ran("1=a")], ["ab"], "intermediate read", "intermediate read"),
        ([ran("1+a"), ran("1+b"), ran("1=ba")], ["ab"], "incompatible order", "incompatible order"),
        ([ran("1+a", "2+b"), ran("1+c", "2+d")], ["ac", "db"], "G0", "G0"),
        ([ran("1+a", "2=b"), ran("2+b", "1=a")], ["a", "b"], "G1c", "G1c"),
        ([ran("1=", "2+b"), ran("2=", "1+a")], ["a", "b"], "G2", ""),
        ([ran("1+a"), ran("1+b", at=2)], ["ba"], "real time", "real time"),
        ([ran("1+a"), ran("1=", at=2, outcome="rolled back")], ["a"], "real time", "stale read"),
        ([ran("1+a", outcome="unknown"), ran("1=a"), ran("1=", at=2)], ["a"], "real time", ""),
    ],
)
def test_checker_names_each_kind_of_violation(
    history: list[Transaction], lists: list[str], serializable: str, read_committed: str
) -> None:
    checker = Checker(history, {key: list(values) for key, values in enumerate(lists, 1)})
    assert kinds_of(checker.violations()) == {serializable} - {""}
    assert kinds_of(checker.violations(is_read_committed=True)) == {read_committed} - {""}


def called(method: str, at: float, result: Any = None, outcome: str = "committed", **fields: Any) -> CacheCall:
    """Return a call of one second."""
    return CacheCall(f"{method} at {at}", at, at + 1, outcome, method, result=result, **fields)


SET = called("set", 0, value=1000)
UNKNOWN_SET = called("set", 0, value=1000, outcome="unknown")
EXPIRING_SET = called("set", 0, value=1000, ttl_seconds=3)


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ([SET, called("get", 0, [None]), called("get_many", 2, [1000, None]), called("get", 2, [None], pair=1)], ""),
        ([SET, called("add", 2, False, value=2000), called("incr", 4, 1001), called("delete", 6, True)], ""),
        ([UNKNOWN_SET, called("get", 2, [None]), called("get", 4, [1000])], ""),
        ([EXPIRING_SET, called("incr", 2, 1001), called("get", 9, [1001]), called("get", 11, [None])], ""),
        ([SET, called("set", 2, value=2000), called("get", 4, [1000])], "illegal"),
        ([SET, called("get", 2, [None])], "illegal"),
        ([SET, called("incr", 2, 1002)], "illegal"),
        ([SET, called("clear", 2, pair=1), called("get", 4, [1000])], "illegal"),
        ([called("set", 0, value=1000, outcome="failed"), called("get", 2, [1000])], "illegal"),
        ([called("set_many", 0, value=1000), called("get_many", 0, [1000, None])], "illegal"),
        ([UNKNOWN_SET, called("get", 0, [1000]), called("get", 2, [None])], "illegal"),
        ([EXPIRING_SET, called("get", 4, [None]), called("get", 6, [1000])], "illegal"),
        ([EXPIRING_SET, called("delete", 6, False, pair=1), called("get", 8, [1000])], "expired value"),
    ],
)
def test_check_of_a_cache_finds_stale_and_uncommitted_values(history: list[CacheCall], expected: str) -> None:
    assert kinds_of(cache_violations(history)) == {expected} - {""}


@pytest.mark.parametrize(
    ("is_kept", "method", "count"), [(True, "get", 1), (False, "get", 0), (True, "delete", 0), (True, "clear", 0)]
)
def test_expiry_counts_only_if_a_kept_value_ends_by_itself(is_kept: bool, method: str, count: int) -> None:
    calls = [called("get", 2, [1000], is_kept=is_kept), called(method, 4, [None]), called("get", 6, [None])]
    assert count_situations([EXPIRING_SET, *calls])["expiries of kept values"] == count
