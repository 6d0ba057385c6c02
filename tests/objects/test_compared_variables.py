"""The default state hash and the replay check cover declared variables, and ignore their harmless differences."""

from __future__ import annotations

from contextlib import closing as closed_afterwards
from pathlib import Path
from typing import Any

import batched_app
import pytest
from batched_app import Edit, closing, showing
from opened_nodes import OpenedNodes
from restarts import LARGE, Machine, bank_class, in_class, in_module

import geraft
from geraft.core.entries import StateHash
from geraft.errors import ClassEdited, CommandFailed
from geraft.runtime.extension import extension_of
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.memory import MemoryCluster

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("every_state_is_digested")]

OWN_SNAPSHOT = in_class("def snapshot(self): return b'-'\n    def restore(self, snapshot): pass")
OWN_HASH = in_class("def state_hash(self, anew): return b'-'")


def declaring(*entries: str) -> Edit:
    return "):\n    def __init__", f", replicated_variables={list(entries)}):\n    def __init__"


def with_variable(initial: str, statement: str = "pass") -> tuple[Edit, ...]:
    """Return the edits for a declared variable `v`, which `close` changes by the statement, and `all` returns."""
    return declaring("v"), in_module(f"v = {initial}"), closing(f"global v; {statement}"), showing("v")


class Process(batched_app.Process):
    """Receives the feature level after its restore, as the app of a node does."""

    def __init__(self, *edits: Edit, snapshot: bytes | None = None) -> None:
        super().__init__(*edits, snapshot=snapshot)
        self.app.feature_level_raised(7)


def hash_of(process: batched_app.Process) -> StateHash:
    hash = process.checks.default_hash()
    assert hash is not None
    return StateHash(1, hash)


# The state hash


@pytest.mark.parametrize("base", [(), (OWN_SNAPSHOT,)])
@pytest.mark.parametrize(
    ("initial", "other"),
    [
        ("1", "2"),
        ("[1, 2]", "[2, 1]"),
        ("{1}", "{2}"),
        ("{'a': 1, 'b': 2}", "{'a': 2, 'b': 1}"),
        ("collections.defaultdict(int, a=1)", "collections.defaultdict(int, a=0)"),
    ],
)
def test_rule_17_hash_covers_a_declared_variable(base: tuple[Edit, ...], initial: str, other: str) -> None:
    first, same, odd = (hash_of(Process(*with_variable(value), *base)) for value in (initial, initial, other))
    assert first == same and first.contradicts(odd)


def test_hash_covers_the_deletion_of_a_variable_and_still_the_attributes() -> None:
    for statement in ("del v", "self.balances.clear()"):
        process = Process(*with_variable("None", statement))
        assert hash_of(process).contradicts(hash_of(process.close("a")))


def test_variable_that_cannot_be_encoded_leaves_the_attributes_compared() -> None:
    process = Process(*with_variable("0", "v = id; self.balances[account] = 1"))
    assert hash_of(process.close("a")).contradicts(hash_of(process.close("b")))


def test_rule_18_hash_changes_with_the_level_and_with_nothing_else() -> None:
    edits = with_variable("[]", "v.append(account); assert account != 'fail'")
    cluster = MemoryCluster(bank_class(*edits), feature_level=6)
    bank, make_hash = cluster.object(), extension_of(cluster.app)._checks.default_hash
    bank.close("a")
    assert make_hash() == hash_of(Process()).hash
    cluster.app.feature_level_raised(7)
    expected = hash_of(Process(*edits).close("a")).hash
    assert make_hash() == expected != hash_of(Process()).hash
    with pytest.raises(CommandFailed):  # its undo begins with a copy of the lower level
        bank.close("fail")
    restored = Process(*edits, snapshot=cluster.app.snapshot())
    assert make_hash() == hash_of(restored).hash == expected


def restarted(process: Process, *edits: Edit) -> Process:
    return Process(*edits, snapshot=process.snapshot())


@pytest.mark.parametrize(
    ("initial", "statement"),
    [
        ("{8, 0}", "v.add(len(v) * 8); v.discard(8)"),
        ("bytearray()", "v.extend(account.encode())"),
        ("{}", "self.shared = v.setdefault(1, []); self.shared.append(account)"),
        ("collections.defaultdict(list)", "v = {**v, account: []}"),
        ("collections.Counter(a=1)", "v[account] += 1; del v['a']"),
    ],
)
def test_restored_variable_has_the_same_hash(initial: str, statement: str) -> None:
    edits = with_variable(initial, statement)
    process = Process(*edits).close("a", "b")
    assert hash_of(restarted(process, *edits).close("c")) == hash_of(process.close("c"))


def test_deploy_that_edits_the_declaration_contradicts_no_hash() -> None:
    edits = in_module("v, w = 1, 2"), closing("global v; v += 1")
    entries: tuple[list[str], ...] = [], ["v"], ["w"], ["v", "w"], ["w", "v"]
    hashes = [hash_of(Process(declaring(*each), *edits).close("a")) for each in entries]
    assert not any(one.contradicts(other) for one in hashes for other in hashes)
    assert hashes[-1] == hashes[-2]


def test_deploy_that_adds_a_key_contradicts_no_hash() -> None:
    before, after = (with_variable(initial, "v[account] = 1") for initial in ("{'a': 0}", "{'a': 0, 'new': 0}"))
    late = Process(*before).close("b")
    early = restarted(late, *after).close("c")
    assert not hash_of(early).contradicts(hash_of(late.close("c")))
    late = restarted(late, *after)
    assert list(early.bank.all()) != list(late.bank.all())
    assert hash_of(early) == hash_of(late)


@pytest.mark.parametrize("factory", ["int", "lambda: 100"])
def test_query_that_reads_a_missing_key_of_a_defaultdict_changes_no_hash(factory: str) -> None:
    reading = "return v", "return v['x'], v['b']"
    edits = *with_variable(f"collections.defaultdict({factory})", "v[account] += 1"), reading
    asked = Process(*edits)
    asked.bank.all()
    assert hash_of(asked.close("a", "b")) == hash_of(Process(*edits).close("a", "b"))


def test_query_that_sets_an_empty_default_changes_no_hash() -> None:
    reading = "return v", "return v.setdefault('x', []), v.setdefault('b', [])"
    edits = *with_variable("{}", "v.setdefault(account, []).append(1)"), reading
    asked = Process(*edits)
    asked.bank.all()
    assert hash_of(asked.close("a", "b")) == hash_of(Process(*edits).close("a", "b"))


def test_order_within_an_initial_value_changes_no_hash() -> None:
    """That order differs between processes if the value is built from a set."""
    sizes = "{'s': 1, 'm': 2}", "{'m': 2, 's': 1}", "{'m': 1, 's': 2}"
    first, same, odd = (hash_of(Process(*with_variable(f"{{'shop': {{'shirt': {each}}}}}"))) for each in sizes)
    assert first == same and first.contradicts(odd)


def test_rule_17_nodes_in_one_process_compare_their_own_values(tmp_path: Path) -> None:
    statement = "v = next(numbers) if account == 'differ' else 0"
    kind = bank_class(*with_variable("0", statement), in_module("numbers = itertools.count()"))
    config = geraft.Config(election_timeout_seconds=0.1, heartbeat_interval_seconds=0.02)
    with closed_afterwards(OpenedNodes(tmp_path, kind, lambda _: config, exactly_once=True)) as nodes:

        def difference() -> str:
            return max(nodes.status(id).state_difference for id in nodes.members)

        nodes["n1"].close("differ")
        wait_until("the report", lambda: "the states of n1 and n2 and n3 differ" in difference())
        nodes["n1"].close("agree")
        wait_until("the report to end", lambda: not difference())


# The replay check

FEE = "+= 1000", "+= 900"
GLOBAL = with_variable("1000", "v += 1000")


@pytest.mark.parametrize(
    ("edits", "name"),
    [
        (GLOBAL, "v"),
        ((*GLOBAL, ("geraft.ReplicatedObject", "Structures")), "v"),
        ((*GLOBAL, OWN_SNAPSHOT), "v"),
        ((*GLOBAL, OWN_HASH), "v"),
        ((*with_variable("{'ann': 1000}", "v[account] += 1000"), ("return v", "return v['ann']")), "v"),
        ((declaring("Bank._v"), in_class("_v = 1000"), closing("Bank._v += 1000"), showing("self._v")), "_v"),
    ],
    ids=["global", "structures", "own snapshot", "own hash", "dict", "private class attribute"],
)
def test_rule_20_node_does_not_start_if_its_replay_changes_a_variable(
    tmp_path: Path, edits: tuple[Edit, ...], name: str
) -> None:
    machine = Machine(tmp_path)
    with machine.run_and_crash(*edits) as bank:
        bank.close("ann")
    with pytest.raises(ClassEdited, match=f"another value in the variable {name} than"), machine.run(*edits, FEE):
        pass
    with machine.run(*edits) as bank:
        assert bank.all() == 2000


def test_variables_of_a_large_object_are_recorded_at_the_state_checks(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    first, second = (Machine(tmp_path, id, members) for id in members)
    with first.run(*GLOBAL, LARGE) as bank, second.run(*GLOBAL, LARGE):
        bank.wait_until_applied(bank.with_options(timeout_seconds=30).close.commit("ann"))
        parts = bank.node.raft_node._runtime.parts
        parts.applier.run(lambda: parts.extension.default_hash(), 60, TimeoutError)  # as a state check does
        bank.wait_until_applied(bank.close.commit("ann"))
        first.crash()
    with pytest.raises(ClassEdited, match="another value in the variable v"), first.run(*GLOBAL, LARGE, FEE):
        pass


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (("rate = 1", "rate = 2"), ({"ann": 2}, 2)),
        (("{'ann': 0}", "{'bob': 5, 'ann': 0}"), ({"ann": 2, "bob": 5}, 1)),
        (("'v', 'rate'", "'v', 'rate', 'LIMIT'"), ({"ann": 2}, 1)),
        (("'v', 'rate'", "'v'"), ({"ann": 2}, 1)),
    ],
    ids=["unchanged initial value", "new key", "added entry", "removed entry"],
)
def test_harmless_edit_starts_after_a_crash(tmp_path: Path, edit: Edit, expected: Any) -> None:
    variables = declaring("v", "rate"), in_module("v = {'ann': 0}; rate = 1")
    edits = *variables, closing("v[account] += 1"), showing("v, rate")
    machine = Machine(tmp_path)
    with machine.run_and_crash(*edits) as bank:
        bank.close("ann")
        bank.close("ann")
    with machine.run(*edits, edit) as bank:
        assert bank.all() == expected


def test_replay_ignores_the_keys_that_queries_have_added_to_a_defaultdict(tmp_path: Path) -> None:
    edits = *with_variable("collections.defaultdict(int)", "v[account] += 1"), ("return v", "return v['x'], v['ann']")
    machine = Machine(tmp_path)
    with machine.run_and_crash(*edits) as bank:
        bank.all()
        bank.close("ann")
    with machine.run(*edits) as bank:
        assert bank.all() == (0, 1)


def test_undo_goes_on_although_a_query_has_filled_a_declared_cache(tmp_path: Path) -> None:
    statement, filling = "v.pop(account, None); assert account != 'fail'", ("return v", "return v.setdefault('x', 7)")
    large_without_public_attributes = 'self.balances = {"bob": 0}', "self._padding = 'x' * 20_000"
    with Machine(tmp_path).run(*with_variable("{}", statement), filling, large_without_public_attributes) as bank:
        bank.close("a")
        bank.all()
        bank.close("b")
        parts = bank.node.raft_node._runtime.parts
        parts.applier.run(lambda: parts.extension.default_hash(), 60, TimeoutError)  # as a state check does
        with pytest.raises(CommandFailed):
            bank.close("fail")
        assert bank.all() == 7
