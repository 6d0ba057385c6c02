"""State checks of plain objects that define no state_hash: a difference is reported, without a quarantine."""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import geraft
from geraft.cli.status import status
from geraft.core.entries import StateHash
from geraft.objects.default_hash import hash_attributes
from geraft.runtime.applying.state_hash_checker import StateHashChecker
from geraft.testing.cluster import free_addresses, wait_until

CONFIG = geraft.Config(election_timeout_seconds=0.1, heartbeat_interval_seconds=0.02)


def bank_with(fee: int) -> Any:
    class Bank(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.cents = 0

        @geraft.command
        def deposit(self, cents: int) -> None:
            self.cents += cents - fee

        @geraft.command
        def reset(self) -> None:
            self.cents = 1

        @geraft.query
        def balance(self) -> int:
            return self.cents

    return Bank


@contextmanager
def cluster(directory: Path, *fees: int) -> Iterator[list[Any]]:
    members = {f"n{number}": address for number, address in enumerate(free_addresses(len(fees)), 1)}
    with ExitStack() as stack:
        yield [
            stack.enter_context(geraft.open(directory / id, bank_with(fee), id=id, members=members, config=CONFIG))
            for id, fee in zip(members, fees, strict=True)
        ]


def difference(banks: list[Any]) -> str:
    return max(bank.node.status().state_difference for bank in banks)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fees", "report"),
    [((0, 0, 1), "the state of n3 differs from the majority's"), ((0, 1, 2), "the states of n1 and n2 and n3 differ")],
)
def test_rule_20_difference_is_reported_without_quarantine(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, fees: tuple[int, ...], report: str
) -> None:
    with cluster(tmp_path, *fees) as banks:
        check = ["--check", "--timeout", "20", "--seeds", banks[0].node.address]
        banks[0].deposit(10)
        wait_until("the report", lambda: report in difference(banks) and report in caplog.text)
        checked = CliRunner().invoke(status, check)
        assert (checked.exit_code, report in checked.output) == (1, True)

        index = banks[2].deposit.commit(10)
        assert [bank.with_options(min_index=index).balance() for bank in banks] == [20 - 2 * fee for fee in fees]
        assert [bank.node.status().state_error for bank in banks] == ["", "", ""]

        banks[0].reset()
        wait_until("the report to end", lambda: not difference(banks))
        assert CliRunner().invoke(status, check).exit_code == 0


@pytest.mark.slow
def test_restarted_node_hashes_no_old_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hashed: list[int] = []
    take = StateHashChecker.take

    def note(checker: StateHashChecker, table: Any, made: Any) -> bool:
        hashed.append(made.index)
        return take(checker, table, made)

    monkeypatch.setattr(StateHashChecker, "take", note)
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    first_checks = []
    for _ in range(2):
        hashed.clear()
        with ExitStack() as stack:
            for id in members:
                stack.enter_context(geraft.open(tmp_path / id, bank_with(0), id=id, members=members, config=CONFIG))
            wait_until("a check on both nodes", lambda: any(hashed.count(index) == 2 for index in hashed))
        first_checks.append(min(hashed))
    assert first_checks[0] < first_checks[1]


def hash_of(kind: Any, **attributes: Any) -> bytes | None:
    state = kind()
    vars(state).update(attributes)
    return hash_attributes(state, kind)


def test_new_field_counts_once_it_is_used() -> None:
    def define(is_new: bool) -> tuple[Any, Any]:
        @geraft.register_type(name="hashed account")
        @dataclass
        class Account:
            cents: int
            if is_new:
                note: str = ""
                tags: list[str] = field(default_factory=list)
                counts: Counter[str] = field(default_factory=Counter)

        class Bank(geraft.ReplicatedObject):
            def __init__(self) -> None:
                self.accounts: Any = {}

        return Bank, Account

    bank, account = define(False)
    before = hash_of(bank, accounts={"ann": (account(5), {1, 9})})
    bank, account = define(True)
    assert hash_of(bank, accounts={"ann": (account(5), {9, 1})}) == before
    others = [
        hash_of(bank, accounts={"ann": (account(5), {1, 9})}, visits=1),
        hash_of(bank, accounts={"ann": (account(6), {1, 9})}),
        hash_of(bank, accounts={"ann": (account(5, "x"), {1, 9})}),
        hash_of(bank, accounts={"ann": (account(5, "", ["x"]), {1, 9})}),
        hash_of(bank, accounts={"ann": (account(5), {1, 2**70})}),
    ]
    assert len({before, None, *others}) == 7
    assert hash_of(bank, accounts=object()) is None


def test_edit_of_the_initial_attributes_contradicts_no_hash_of_the_earlier_class() -> None:
    def hash_with(initial: dict[str, int], limit: int) -> StateHash:
        kind = type("Bank", (geraft.ReplicatedObject,), {"__init__": lambda self: vars(self).update(initial)})
        return StateHash(1, hash_of(kind, limit=limit) or b"")

    earlier = hash_with({"limit": 100}, 100)
    assert earlier.contradicts(hash_with({"limit": 100}, 200))
    assert earlier == hash_with({"limit": 200}, 100)
    assert not earlier.contradicts(hash_with({}, 100))
    assert not earlier.contradicts(hash_with({"limit": 100, "new": 0}, 100))


def test_own_snapshots_of_equal_states_give_equal_hashes() -> None:
    class Pickled(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.names: list[str] = []

        def snapshot(self) -> bytes:
            return pickle.dumps(self.names)

        def restore(self, snapshot: bytes) -> None:
            self.names = pickle.loads(snapshot)

    shared, separate = ["ann"] * 2, ["ann", "".join(["a", "nn"])]
    assert pickle.dumps(shared) != pickle.dumps(separate)
    assert hash_of(Pickled, names=shared, cache=1) == hash_of(Pickled, names=separate) != hash_of(Pickled, names=["a"])
