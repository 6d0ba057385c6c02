"""A sole voter counts the time between its runs, as far as the monotonic clock of its machine proves it."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.core.entries import EntryId, EntryTime
from geraft.opening import storage_in
from geraft.runtime import clock_anchor
from geraft.runtime.clock_anchor import ClockAnchorFile
from geraft.runtime.startup.node_components import NodeComponents
from geraft.storage.base import StoredState
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow

DAY_SECONDS = 86_400
DAY_US = DAY_SECONDS * 1_000_000
LAST = EntryTime(1, 1000 * DAY_US)


def boot(monkeypatch: pytest.MonkeyPatch, clock: bytes = b"first", machine: bytes = b"ours") -> None:
    monkeypatch.setattr(clock_anchor, "clock_identity", lambda: clock)
    monkeypatch.setattr(clock_anchor, "machine_identity", lambda: machine)


def acquire(store: Structures, claim: bytes) -> bool:
    """Ask for a lock with a lease of a day, which nothing renews or ends."""
    return bool(store.claim("lock", "report", claim, DAY_SECONDS, True, 0, False, None))


def run_once(directory: Path) -> StoredState:
    with geraft.open(directory, Structures, id="n1", members={"n1": free_addresses(1)[0]}) as store:
        assert acquire(store, b"first")
    storage = storage_in(directory)
    try:
        return storage.open()
    finally:
        storage.close()


def counted_days(directory: Path, state: StoredState, now_seconds: float, wall_days: int = 9) -> int:
    file = ClockAnchorFile(str(directory / "log.db.clock"), lambda item: None)
    file.load(state)
    return round(file.resumed_time(LAST, now_seconds, LAST.wall_us + wall_days * DAY_US).elapsed_us / DAY_US)


@pytest.mark.parametrize(("days", "wall_days", "is_free"), [(2, 2, True), (2, -9, True), (0.5, 9, False)])
def test_rule_15_first_run_after_the_lease_gets_the_lock_of_a_killed_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: float, wall_days: int, is_free: bool
) -> None:
    boot(monkeypatch)
    members, write = {"n1": free_addresses(1)[0]}, ClockAnchorFile._write

    def write_in_the_past(file: ClockAnchorFile, anchor: clock_anchor.ClockAnchor) -> None:
        write(file, anchor._replace(at_seconds=anchor.at_seconds - days * DAY_SECONDS))

    monkeypatch.setattr(ClockAnchorFile, "_write", write_in_the_past)
    with geraft.open(tmp_path / "n1", Structures, id="n1", members=members) as store:
        assert acquire(store, b"first")
        wait_until_idle(store)
        shutil.copy(tmp_path / "n1" / "log.db.clock", tmp_path)
    shutil.copy(tmp_path / "log.db.clock", tmp_path / "n1")  # as a kill would have left it
    parts = partial(NodeComponents, wall_clock=lambda: time.time() + wall_days * DAY_SECONDS)
    monkeypatch.setattr("geraft.runtime.node_runtime.NodeComponents", parts)
    with geraft.open(tmp_path / "n1", Structures, id="n1", members=members) as store:
        assert acquire(store, b"second") is is_free


def test_rule_15_anchor_counts_only_for_its_store_term_and_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    boot(monkeypatch)
    state: Any = run_once(tmp_path)
    term, index = state.last_entry
    states = [
        state,
        replace(state, identity=state.identity._replace(store_id="other")),
        replace(state, last_entry=EntryId(term + 1, index + 1)),
        replace(state, configurations=(*state.configurations, (index + 1, state.configurations[-1][1]))),
    ]
    assert [counted_days(tmp_path, one, monotonic() + 2 * DAY_SECONDS) for one in states] == [2, 0, 0, 0]


@pytest.mark.parametrize(
    ("before", "after", "wall_days", "days"),
    [
        pytest.param((b"first", b"ours"), (b"second", b"ours"), 9, 2, id="the uptime counts"),
        pytest.param((b"first", b"ours"), (b"second", b"ours"), 1, 1, id="the wall clock limits it"),
        pytest.param((b"first", b"ours"), (b"second", b"ours"), -9, 0, id="time does not go back"),
        pytest.param((b"first", b"ours"), (b"second", b"other"), 9, 0, id="another machine"),
        pytest.param((b"first", b""), (b"second", b""), 9, 0, id="an unknown machine"),
        pytest.param((b"first", b"ours"), (b"", b"ours"), 9, 0, id="an unknown boot"),
        pytest.param((b"", b"ours"), (b"first", b"ours"), 9, 0, id="an unknown earlier boot"),
    ],
)
def test_rule_15_time_after_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: Any, after: Any, wall_days: int, days: int
) -> None:
    boot(monkeypatch, *before)
    state = run_once(tmp_path)
    boot(monkeypatch, *after)
    assert counted_days(tmp_path, state, 2 * DAY_SECONDS, wall_days) == days


@pytest.mark.parametrize("damage", [lambda _: b"", lambda data: data[:-5], lambda data: data[:-1] + b"1]"])
def test_damaged_anchor_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: Callable[[bytes], bytes]
) -> None:
    boot(monkeypatch)
    state, path = run_once(tmp_path), tmp_path / "log.db.clock"
    path.write_bytes(damage(path.read_bytes()))
    assert counted_days(tmp_path, state, monotonic() + 2 * DAY_SECONDS) == 0


def test_node_runs_if_its_anchor_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "log.db.clock").mkdir()
    assert counted_days(tmp_path, run_once(tmp_path), monotonic() + 2 * DAY_SECONDS) == 0


def test_rule_15_one_of_several_voters_writes_no_anchor(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    with ExitStack() as stack:
        stores = [stack.enter_context(geraft.open(tmp_path / id, Structures, id=id, members=members)) for id in members]
        assert acquire(stores[0], b"first")
    assert list(tmp_path.glob("*/*.clock")) == []
