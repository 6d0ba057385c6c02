"""The quick run of the differential tests, and the checks of its generators. `make prove` makes the long run."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from differential import generated_log
from differential.comparison import OtherProcess, compare
from differential.database_replicas import FailingReferringReplica, FailingReplica
from differential.entries import Check
from differential.kv_calls import OPERATIONS, KeyValueCalls
from differential.machines import MACHINES
from differential.object_calls import ObjectCalls, commands_of
from differential.plain_object_calls import LedgerCalls
from differential.plain_sqlite import LISTED_REFUSALS
from differential.reference import LEVELS, RISING, Reference, Shares
from differential.sql_calls import CALLS, STATEMENTS
from differential.structure_calls import StructureCalls
from differential.subclass_calls import Shop, ShopCalls
from geraft.common.versions import FEATURE_LEVEL

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent
QUICK_LENGTHS = {
    "objects": 500,
    "own-snapshots": 300,
    "structures": 1000,
    "subclass": 700,
    "kv": 700,
    "sql": 300,
    "databases": 300,
}


@pytest.fixture(scope="module")
def other_process() -> Iterator[OtherProcess]:
    with OtherProcess() as other:
        yield other


@pytest.mark.parametrize("level", LEVELS, ids=lambda level: "rising" if level == RISING else str(level))
@pytest.mark.parametrize("machine", MACHINES)
def test_replicas_do_not_differ(other_process: OtherProcess, machine: str, level: int) -> None:
    length = QUICK_LENGTHS[machine]
    findings = compare(MACHINES[machine], 1, level, other_process, length).findings
    assert findings == [], f"repeat it: python tests/differential {machine} --length {length}"


@pytest.mark.parametrize(
    ("machine", "calls"), [("objects", LedgerCalls), ("structures", StructureCalls), ("subclass", ShopCalls)]
)
def test_each_command_and_parameter_of_an_object_has_a_generator(machine: str, calls: type[ObjectCalls]) -> None:
    commands = commands_of(calls.kind)
    assert [name for name in commands if not hasattr(calls, name)] == []
    with Reference(MACHINES[machine], 1, FEATURE_LEVEL, 0) as reference:
        generators = calls(reference)
        counts = {name: len(getattr(generators, name)()) for name in commands}
    assert counts == {name: len(method.parameters) for name, method in commands.items()}


def test_each_operation_of_the_key_value_store_has_a_generator() -> None:
    assert "put" in OPERATIONS
    assert [name for name in OPERATIONS if not hasattr(KeyValueCalls, name)] == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("machine", "labels", "seeds"),
    [
        ("objects", set(commands_of(LedgerCalls.kind)), 1),
        ("subclass", set(commands_of(Shop)), 10),
        ("kv", set(OPERATIONS), 1),
        ("databases", {"acquire", "renew", "release", "stage", "commit"}, 1),
        ("sql", {*STATEMENTS, *CALLS} - {"listed", "rebuild"}, 3),  # the docs list these as refused
    ],
)
def test_most_calls_of_each_command_are_accepted_and_some_have_an_effect(
    machine: str, labels: set[str], seeds: int
) -> None:
    shares: Shares = defaultdict(Counter)
    for seed in range(1, seeds + 1):
        with Reference(MACHINES[machine], seed, FEATURE_LEVEL, 2000) as reference:
            reference.run()
        for label in labels:
            shares[label] += reference.shares[label]
    shallow = {
        label: counts
        for label, counts in shares.items()
        if counts["refused"] > counts.total() / 2 or counts["effective"] <= counts.total() / 10
    }
    assert shallow == {}


@pytest.mark.parametrize(
    ("kind", "snapshot"), [(FailingReplica, "full snapshot"), (FailingReferringReplica, "reference")]
)
def test_replicas_of_databases_restart_with_each_kind_of_page_store_and_repeat_each_kind_of_call(
    kind: type[FailingReplica], snapshot: str
) -> None:
    """time_passed is never repeated: an expired lease drops its staged pages without a write."""
    with kind(MACHINES["databases"], generated_log("databases", 1, FEATURE_LEVEL, 600), 1) as replica:
        replica.run()
    assert set(replica.situations) >= {
        *("its files: ahead", "its files: equal", "earlier files: rebuilt", "files of another history: rebuilt"),
        *("process_write is repeated", "install_snapshot is repeated"),
        *("snapshot with staged pages", snapshot),
    }


def test_a_seed_decides_the_log() -> None:
    first, again, other = (generated_log("subclass", seed, RISING, 200) for seed in (1, 1, 2))
    assert first == again
    assert first != other


def test_a_log_has_rising_levels_all_checks_and_a_clock_that_is_set_back() -> None:
    log = generated_log("kv", 1, RISING, 3000)
    levels = [entry.level for entry in log]
    assert (levels[0], levels[-1], levels) == (1, FEATURE_LEVEL, sorted(levels))
    assert {entry.check for entry in log[:-3]} == {None, *Check}
    pairs = pairwise(log)
    set_back_at = {before.level for before, after in pairs if after.time.wall_seconds < before.time.wall_seconds}
    assert set_back_at and 1 not in set_back_at


def test_the_docs_list_each_refusal_that_the_comparison_with_sqlite3_accepts() -> None:
    section = re.search(r"### What is refused\n(.*?)\n#", (ROOT / "docs/data/sql.md").read_text(), re.DOTALL)
    assert section is not None
    assert [words for words in LISTED_REFUSALS if words not in section[1]] == []
