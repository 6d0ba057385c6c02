"""A snapshot of a user's state machine holds the state that the node had."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from own_apps import (
    CopyingWrapper,
    Directory,
    HidingWrapper,
    Orders,
    PooledWrapper,
    Unfinished,
    Wrapper,
    in_another_thread,
)
from runtime_parts import QUICK, wait_until

from geraft import MakeSnapshot, RaftApp, Refused, SimpleRaftApp, to_raft_app
from geraft.errors import SnapshotFailed
from geraft.kv import KeyValueApp, delete
from geraft.replicated.simple_adapter import SimpleAdapters
from geraft.runtime.snapshots import snapshot_manager
from geraft.sql import DatabaseApp
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.slow

Wrap = Callable[[SimpleRaftApp], RaftApp | SimpleRaftApp]


WRAPS: dict[str, Wrap] = {
    "alone": lambda app: app,
    "seven methods": lambda app: Wrapper(to_raft_app(app)),
    "behind a proxy": lambda app: HidingWrapper(to_raft_app(app)),
    "in another thread": lambda app: PooledWrapper(to_raft_app(app)),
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


def test_rule_44_app_is_copied_although_its_wrapper_installs_no_empty_state(tmp_path: Path) -> None:
    class Lazy(Wrapper):
        def install_snapshot(self, snapshot_index: int | None) -> None:
            if snapshot_index is not None:
                super().install_snapshot(snapshot_index)

    app = Orders(price=80)
    app.restore(None)
    with Directory(tmp_path).node(wrapper := Lazy(to_raft_app(app))) as node:
        node.apply(b"")
        assert b"".join(wrapper.open_snapshot(node.take_snapshot())) == app.snapshot()


class Buffering(Wrapper):
    """Passes the commands on only before a read."""

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.waiting: list[tuple[bytes, int]] = []
        super().install_snapshot(snapshot_index)

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.waiting.append((request, entry_index))
        return b""

    def process_read(self, request: bytes) -> bytes:
        while self.waiting:
            self.inner.process_write(*self.waiting.pop(0))
        return super().process_read(request)


def test_rule_44_app_that_lags_behind_its_wrapper_is_not_copied(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    with directory.node(Buffering(to_raft_app(Orders(price=80)))) as node:
        for _ in range(2):
            node.apply(b"")
            with pytest.raises(SnapshotFailed, match="folds commands that it has not passed"):
                node.take_snapshot()
            state = node.read(b"")
            node.take_snapshot()
    with directory.node(Buffering(to_raft_app(Orders(price=80)))) as node:
        assert node.read(b"") == state


class Filtering(Wrapper):
    """Refuses b"wrong" by itself, drops b"ignored", and leaves b"other" out of its app's writes and folds."""

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        if request == b"wrong":
            raise Refused("wrong")
        return b"" if request in (b"other", b"ignored") else super().process_write(request, entry_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        super().fold_snapshot(old_snapshot_index, [one for one in requests if one != b"other"], snapshot_index)


class Picky(Orders):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if request == b"wrong":
            raise Refused("wrong")
        if request != b"ignored":
            self.orders[str(len(self.orders))] = 1
        return b""


class Unsteady(Picky):
    """Has different snapshots for equal states, as an app that uses pickle may."""

    def snapshot(self) -> bytes:
        return json.dumps(self.orders, indent=len(self.orders) - self.restored_count).encode()

    def restore(self, snapshot: bytes | None) -> None:
        super().restore(snapshot)
        self.restored_count = len(self.orders)

    def process_read(self, request: bytes) -> bytes:
        return super().snapshot()


@pytest.mark.parametrize(
    ("kind", "commands"), [(Orders, [b"", b"other"]), (Unsteady, [b"", b"wrong"]), (Picky, [b"", b"ignored"])]
)
def test_app_whose_wrapper_drops_commands_is_copied(tmp_path: Path, kind: type[Orders], commands: list[bytes]) -> None:
    directory, state = Directory(tmp_path), b""
    for _ in range(2):
        with directory.node(Filtering(to_raft_app(kind()))) as node:
            assert node.read(b"") == state
            for _ in range(2):
                for command in commands:
                    with suppress(Refused):
                        node.apply(command)
                node.take_snapshot()
            state = node.read(b"")


def test_rule_44_command_that_only_the_fold_would_apply_is_noticed(tmp_path: Path) -> None:
    with Directory(tmp_path).node(Filtering(to_raft_app(Orders()))) as node:
        with pytest.raises(Refused):
            node.apply(b"wrong")
        node.apply(b"")
        node.apply(b"")
        with pytest.raises(SnapshotFailed, match="leave dropped commands out of the fold"):
            node.take_snapshot()


def test_rule_44_app_is_not_copied_in_the_middle_of_a_command(tmp_path: Path) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    class Slow(Orders):
        def process_write(self, request: bytes, entry_index: int) -> Any:
            if entry_index:  # not in a replay
                has_begun.set()
                assert may_end.wait(60)
            return super().process_write(request, entry_index)

    class Impatient(Wrapper):
        def process_write(self, request: bytes, entry_index: int) -> bytes:
            threading.Thread(target=self.inner.process_write, args=(request, entry_index)).start()
            assert has_begun.wait(60)
            return b""

    with Directory(tmp_path).node(Impatient(to_raft_app(Slow()))) as node, ExitStack() as stack:
        stack.callback(may_end.set)
        node.apply(b"")
        with pytest.raises(SnapshotFailed, match="folds commands that it has not passed"):
            node.take_snapshot()


@pytest.mark.parametrize("base", [Wrapper, CopyingWrapper])
def test_rule_44_copy_holds_all_commands_of_its_entry(tmp_path: Path, base: type[Wrapper]) -> None:
    class Asking(Picky):
        def process_write(self, request: bytes, entry_index: int) -> Any:
            return super().process_write(request, entry_index), MakeSnapshot(request.decode())

    class Splitting(base):  # type: ignore[valid-type,misc]
        def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
            for kind in MakeSnapshot.COPY, MakeSnapshot.NONE:
                self.inner.process_write(kind.value.encode(), entry_index)
            return b"", MakeSnapshot.COPY

    directory = Directory(tmp_path)
    with directory.node(Splitting(to_raft_app(Asking()))) as node:
        node.apply(b"")
        wait_until(lambda: node.status().snapshot_index)
    with directory.node(Splitting(to_raft_app(Asking()))) as node:
        assert node.read(b"") == b'{"0": 1, "1": 1}'


class PooledFold(PooledWrapper):
    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        in_another_thread(self.inner.fold_snapshot, old_snapshot_index, requests, snapshot_index)


class Explaining(PooledWrapper):
    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        try:
            self.inner.fold_snapshot(old_snapshot_index, requests, snapshot_index)
        except Exception as error:
            raise RuntimeError("the fold failed") from error


@pytest.mark.parametrize("is_requested", [True, False], ids=["take_snapshot", "MakeSnapshot.FOLD"])
@pytest.mark.parametrize("kind", [PooledWrapper, PooledFold, Explaining])
def test_rule_44_app_whose_node_is_unknown_is_copied(tmp_path: Path, kind: type[Wrapper], is_requested: bool) -> None:
    app = Orders(price=80)
    with Directory(tmp_path).node(wrapper := kind(to_raft_app(app))) as node:
        with SimpleAdapters().loading(), SimpleAdapters().loading():  # as if two nodes had started at once
            wrapper.install_snapshot(None)
        node.apply(b"" if is_requested else b"fold")
        if is_requested:
            node.take_snapshot()
        wait_until(lambda: node.status().snapshot_index)
        assert b"".join(wrapper.open_snapshot(node.status().snapshot_index)) == app.snapshot()


def test_rule_44_fold_that_was_queued_while_the_node_was_unknown_is_not_replayed(tmp_path: Path) -> None:
    app, may_go_on = Orders(price=80), threading.Event()
    with Directory(tmp_path).node(wrapper := PooledWrapper(to_raft_app(app))) as node:
        with SimpleAdapters().loading(), SimpleAdapters().loading():
            wrapper.install_snapshot(None)
        node.apply(b"")
        manager = node._runtime.parts.snapshot_manager
        manager.run_in_background(partial(may_go_on.wait, 60))
        requests = [manager.request(), manager.request()]
        node.apply(b"")  # the applier has now made the work of both folds
        wait_until(lambda: manager.queue.qsize() >= len(requests))
        may_go_on.set()
        for request in requests:
            index = request.result(60, TimeoutError)
            assert set(json.loads(b"".join(wrapper.open_snapshot(index))).values()) == {80}
        node.apply(b"")
        assert b"".join(wrapper.open_snapshot(node.take_snapshot())) == app.snapshot()


def test_rule_44_app_stays_with_its_node_while_another_node_loads_a_state(tmp_path: Path) -> None:
    app = Orders(price=80)
    with Directory(tmp_path).node(wrapper := PooledWrapper(to_raft_app(app))) as node:
        node.apply(b"")
        with SimpleAdapters().loading():
            wrapper.save_snapshot([b"{}"], 1000)
        assert b"".join(wrapper.open_snapshot(node.take_snapshot())) == app.snapshot()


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


@pytest.mark.parametrize("wrap", WRAPS.values(), ids=WRAPS)
def test_empty_snapshot_of_a_simple_app_is_accepted(tmp_path: Path, wrap: Wrap) -> None:
    directory = Directory(tmp_path)
    with directory.node(wrap(Orders())) as node:
        node.read(b"")
        index = node.take_snapshot()
    with directory.node(wrap(Orders())) as node:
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
