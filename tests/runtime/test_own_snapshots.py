"""A snapshot of a user's state machine holds the state that the node had."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from own_apps import (
    CopyingWrapper,
    Directory,
    Orders,
    Unfinished,
    Wrapper,
)
from runtime_parts import QUICK, wait_until

from geraft import RaftApp, SimpleRaftApp, to_raft_app
from geraft.errors import SnapshotFailed
from geraft.kv import KeyValueApp, delete
from geraft.runtime.snapshots import snapshot_manager
from geraft.sql import DatabaseApp
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.slow

Wrap = Callable[[SimpleRaftApp], RaftApp | SimpleRaftApp]


WRAPS: dict[str, Wrap] = {
    "alone": lambda app: app,
    "with copy_snapshot": lambda app: CopyingWrapper(to_raft_app(app)),
}
GROWTH = replace(QUICK, compaction_log_bytes=1)


@pytest.mark.parametrize("cause", ["request", "interval", "caller"])
@pytest.mark.parametrize("wrap", WRAPS.values(), ids=WRAPS)
def test_rule_44_app_without_its_own_fold_is_copied(tmp_path: Path, wrap: Wrap, cause: str) -> None:
    directory = Directory(tmp_path)
    with directory.node(wrap(Orders(price=80))) as node:
        indexes = [int(node.apply(command)) for command in (b"", b"", b"fold" if cause == "request" else b"")]
        if cause == "interval":
            node.tune(compaction_interval_seconds=0.01)
        if cause == "caller":
            node.take_snapshot()
        wait_until(lambda: node.status().snapshot_index >= indexes[-1])
    restarted = Orders(price=80)
    with directory.node(wrap(restarted)):
        assert restarted.orders == {str(index): 80 for index in indexes}


@pytest.mark.parametrize("cause", ["request", "caller"])
def test_rule_44_wrapper_without_copy_snapshot_keeps_its_log(tmp_path: Path, cause: str) -> None:
    directory = Directory(tmp_path)
    with directory.node(Wrapper(to_raft_app(Orders(price=80)))) as node:
        node.apply(b"fold" if cause == "request" else b"")
        if cause == "caller":
            with pytest.raises(SnapshotFailed):
                node.take_snapshot()
        wait_until(lambda: "must pass copy_snapshot() on" in node.status().snapshot_error)
        state = node.read(b"")
    with directory.node(Wrapper(to_raft_app(Orders(price=80)))) as node:
        assert (node.status().snapshot_index, node.read(b"")) == (0, state)


def test_idle_app_is_not_copied_again(tmp_path: Path) -> None:
    copies = []

    class Counted(Orders):
        def snapshot(self) -> bytes:
            copies.append(1)
            return super().snapshot()

    with Directory(tmp_path).node(Counted()) as node:
        node.apply(b"")
        wait_until_idle(node)
        assert node.take_snapshot() == node.take_snapshot()
        assert copies == [1]


def test_overridden_fold_is_used(tmp_path: Path) -> None:
    class Folding(Orders):
        def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
            return b'{"folded": %d}' % len(requests)

    directory = Directory(tmp_path)
    with directory.node(Folding()) as node:
        index = int(node.apply(b"fold"))
        wait_until(lambda: node.status().snapshot_index >= index)
    with directory.node(Folding()) as node:
        assert node.read(b"") == b'{"folded": 1}'


@pytest.mark.parametrize("cause", ["caller", "copy", "fold", "interval"])
def test_rule_44_empty_snapshot_of_a_raft_app_is_rejected(tmp_path: Path, cause: str) -> None:
    directory = Directory(tmp_path)
    with directory.node(Unfinished()) as node:
        assert node.apply(cause.encode() if cause in ("copy", "fold") else b"") == b"1"
        if cause == "interval":
            node.tune(compaction_interval_seconds=0.01)
        if cause == "caller":
            with pytest.raises(SnapshotFailed, match="at least one byte"):
                node.take_snapshot()
        wait_until(lambda: node.status().snapshot_error or node.status().snapshot_index)
        assert "store at least one byte also for an empty state" in node.status().snapshot_error
    with directory.node(Unfinished()) as node:
        assert node.read(b"") == b"1"


def test_rule_44_wrapper_that_stores_nothing_is_rejected(tmp_path: Path) -> None:
    class Forgetful(Unfinished):
        def __init__(self) -> None:
            self.inner = to_raft_app(Orders())

    with Directory(tmp_path).node(Forgetful()) as node, pytest.raises(SnapshotFailed, match="at least one byte"):
        node.apply(b"")
        node.take_snapshot()


def test_rule_44_growth_does_not_replace_the_log_by_a_placeholder(tmp_path: Path) -> None:
    class Placeholder(Orders):
        def snapshot(self) -> bytes:
            return b""

    with Directory(tmp_path).node(Placeholder(), config=GROWTH) as node:
        node.apply(b"")
        wait_until_idle(node)
        assert node.status().snapshot_index == 0


def test_empty_snapshot_of_a_simple_app_is_accepted(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    with directory.node(Orders()) as node:
        node.read(b"")
        index = node.take_snapshot()
    with directory.node(Orders()) as node:
        assert (node.status().snapshot_index, node.status().snapshot_size_bytes, node.read(b"")) == (index, 0, b"")


def test_log_of_an_empty_key_value_store_is_compacted(tmp_path: Path) -> None:
    with Directory(tmp_path).node(KeyValueApp(), config=GROWTH) as node:
        node.apply(delete("missing"))
        wait_until_idle(node)
        assert node.status().snapshot_index > 0


def test_new_sql_database_has_a_snapshot(tmp_path: Path) -> None:
    with Directory(tmp_path).node(DatabaseApp()) as node:
        wait_until(lambda: node.status().last_applied)
        assert node.take_snapshot() > 0


def test_stored_empty_snapshot_still_opens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = Directory(tmp_path)
    with monkeypatch.context() as earlier_release, directory.node(Unfinished()) as node:
        earlier_release.setattr(snapshot_manager, "check_not_empty", lambda *arguments, **options: None)
        node.read(b"")
        index = node.take_snapshot()
    with directory.node(Unfinished()) as node:
        assert (node.status().snapshot_index, node.apply(b"")) == (index, b"1")
