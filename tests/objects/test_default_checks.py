"""State checks of plain objects that define no state_hash: a difference is reported, without a quarantine."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import geraft
from geraft.cli.status import status
from geraft.objects.default_hash import hash_attributes
from geraft.objects.outcomes.entries import AppliedOutcomes
from geraft.objects.outcomes.shape import Shape
from geraft.runtime.applying.state_hash_checker import StateHashChecker
from geraft.testing.cluster import free_addresses, wait_until

CONFIG = geraft.Config(election_timeout_seconds=0.1, heartbeat_interval_seconds=0.02)


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.cents: list[int] = []
        self.heaps: list[Any] = [[[]]]

    @geraft.command
    def reset(self, cents: int) -> None:
        self.cents = [cents]

    @geraft.command
    def add(self, cents: int) -> None:
        self.heaps[0][0].append(cents)

    @geraft.query
    def lose(self) -> list[Any]:
        return heapq.heappop(self.heaps)

    @geraft.query
    def all(self) -> list[Any]:
        return self.heaps

    @geraft.command
    def touch(self) -> None: ...

    @geraft.query
    def spoil(self, cents: int) -> list[int]:
        """heapq is the one way in which a query can change the state of its node."""
        if cents:
            heapq.heappush(self.cents, cents)
        return self.cents


@contextmanager
def cluster(directory: Path) -> Iterator[list[Any]]:
    members = {f"n{number}": address for number, address in enumerate(free_addresses(3), 1)}
    with ExitStack() as stack:
        opened = (geraft.open(directory / id, Bank, id=id, members=members, config=CONFIG) for id in members)
        yield [stack.enter_context(bank).with_options(timeout_seconds=30.0, exactly_once=True) for bank in opened]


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
    with cluster(tmp_path) as banks:
        check = ["--check", "--timeout", "20", "--seeds", banks[0].node.address]
        index = banks[0].reset.commit(10)
        states = [bank.with_options(min_index=index).spoil(fee) for bank, fee in zip(banks, fees, strict=True)]
        banks[0].touch()  # states are compared only after new entries
        wait_until("the report", lambda: report in difference(banks) and report in caplog.text)
        checked = CliRunner().invoke(status, check)
        assert (checked.exit_code, report in checked.output) == (1, True)

        assert [bank.with_options(consistency="stale").spoil(0) for bank in banks] == states
        assert [bank.node.status().state_error for bank in banks] == ["", "", ""]

        banks[0].reset(1)
        wait_until("the report to end", lambda: not difference(banks))
        assert CliRunner().invoke(status, check).exit_code == 0


@pytest.mark.slow
def test_member_whose_state_does_not_fit_an_outcome_gets_that_of_the_leader(tmp_path: Path) -> None:
    with cluster(tmp_path) as banks:
        index = banks[0].add.commit(1)
        follower = next(bank for bank in banks if bank.node.id != bank.node.wait_for_leader(30.0))
        follower.with_options(min_index=index).lose()
        index = banks[0].add.commit(2)
        wait_until("the repair", lambda: follower.node.status().snapshot_index >= index)
        assert follower.with_options(min_index=index).all() == [[[1, 2]]]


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
                stack.enter_context(geraft.open(tmp_path / id, Bank, id=id, members=members, config=CONFIG))
            wait_until("a check on both nodes", lambda: any(hashed.count(index) == 2 for index in hashed))
        first_checks.append(min(hashed))
    assert first_checks[0] < first_checks[1]


def hash_of(kind: Any, **attributes: Any) -> bytes | None:
    state = kind()
    vars(state).update(attributes)
    state.context.outcomes = AppliedOutcomes(Shape(frozenset(attributes)))
    return hash_attributes(state)


def test_hash_covers_all_parts_of_the_values() -> None:
    assert hash_of(Bank, cents={"ann": (5, {1, 9})}) == hash_of(Bank, cents={"ann": (5, {9, 1})})
    others = [(5, {1, 9}), (6, {1, 9}), (5, {1, 2**70}), [5, {1, 9}]]
    assert len({None, *(hash_of(Bank, cents={"ann": one}) for one in others)}) == 5
    assert hash_of(Bank, cents=object()) is None


def test_attribute_counts_only_once_the_log_has_it() -> None:
    def hash_with(initial: dict[str, int], limit: int) -> bytes | None:
        kind = type("Bank", (geraft.ReplicatedObject,), {"__init__": lambda self: vars(self).update(initial)})
        return hash_of(kind, limit=limit)

    assert hash_with({"limit": 100}, 100) == hash_with({"limit": 200, "new": 0}, 100) != hash_with({"limit": 100}, 200)
