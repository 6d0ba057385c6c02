"""The snapshots of a wrapper replace the log only if a restart would keep them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from own_apps import CopyingWrapper, Directory, Orders, Wrapper
from runtime_parts import QUICK, wait_until

from geraft import FileRepository, MemoryRepository, RaftApp, RaftNode, SqliteStorage, to_raft_app
from geraft.errors import ConfigError, SnapshotFailed
from geraft.objects.app import ObjectApp
from geraft.simple import FsspecRepository, SnapshotRepository
from geraft.sql import DatabaseApp
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

CUTTING = replace(QUICK, trailing_entries=0)


class Reversing(FileRepository):
    """Stands for a repository that encrypts."""

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        super().save(snapshot_index, [b"".join(chunks)[::-1]])

    def open(self, snapshot_index: int) -> Iterator[bytes]:
        yield b"".join(super().open(snapshot_index))[::-1]


class Remote(FsspecRepository):
    """Stands for a repository in a bucket."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"file://{path}")
        self.local_directory = ""


class Unplaced(CopyingWrapper):
    """Does not tell its app where the log is."""

    def keep_beside(self, path: str) -> None:
        pass


class Shards(RaftApp):
    """Passes each command to all its apps. Its snapshot has a line for each of them."""

    def __init__(self, *apps: RaftApp) -> None:
        self.apps = list(apps)

    def process_read(self, request: bytes) -> bytes:
        return b"\n".join(app.process_read(request) for app in self.apps)

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        for app in self.apps:
            app.process_write(request, entry_index)
        return b""

    def install_snapshot(self, snapshot_index: int | None) -> None:
        for app in self.apps:
            app.install_snapshot(snapshot_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Any, snapshot_index: int) -> None:
        raise NotImplementedError

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], Any]:
        stores: list[Any] = [app.copy_snapshot(snapshot_index) for app in self.apps]
        return lambda: [store() for store in stores]

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        for app, line in zip(self.apps, b"".join(chunks).split(b"\n"), strict=True):
            app.save_snapshot([line], snapshot_index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        yield b"\n".join(b"".join(app.open_snapshot(snapshot_index)) for app in self.apps)

    def delete_snapshot(self, snapshot_index: int) -> None:
        for app in self.apps:
            app.delete_snapshot(snapshot_index)


class PlacedShards(Shards):
    def keep_beside(self, path: str) -> None:
        for app in self.apps:
            app.keep_beside(path)


class Mirrored(PlacedShards):
    """Its snapshot is that of the first app, and the others only run beside it."""

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        whole = b"".join(chunks)
        for app in self.apps:
            app.save_snapshot([whole], snapshot_index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.apps[0].open_snapshot(snapshot_index)


class Storing(CopyingWrapper):
    """Stores the snapshots of its app by itself, beside the log."""

    durable_snapshots = True

    def keep_beside(self, path: str) -> None:
        self.files = Reversing(path)

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        store_in_app = self.inner.copy_snapshot(snapshot_index)

        def store() -> None:
            assert store_in_app is not None
            store_in_app()
            self.files.save(snapshot_index, self.inner.open_snapshot(snapshot_index))

        return store

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.files.open(snapshot_index)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        if snapshot_index is not None:
            self.inner.save_snapshot(self.files.open(snapshot_index), snapshot_index)
        self.inner.install_snapshot(snapshot_index)


class StoringList(Storing):
    """Holds its app in a list."""

    def __init__(self, inner: RaftApp) -> None:
        self.apps = [inner]

    @property
    def inner(self) -> RaftApp:  # type: ignore[override]
        return self.apps[0]


class Hiding(CopyingWrapper):
    """Holds its app where no node looks."""

    def __init__(self, inner: RaftApp) -> None:
        self.held = SimpleNamespace(inner=inner)

    @property
    def inner(self) -> RaftApp:  # type: ignore[override]
        return self.held.inner  # type: ignore[no-any-return]


class WithoutSnapshots(Wrapper, name="CopyingWrapper"):
    def keep_beside(self, path: str) -> None:
        pass


class Comparing(Mirrored):
    durable_snapshots = True


def shards(kind: type[Shards], *prices: int) -> Shards:
    return kind(*(to_raft_app(Orders(price)) for price in prices))


def in_places(*repositories: SnapshotRepository) -> Shards:
    return Shards(*(to_raft_app(Orders(price), one) for price, one in enumerate(repositories)))


Make = Callable[[Path], RaftApp]
NO_PLACE, SHARED = "has no durable place", "shares the place"
REFUSED: dict[str, tuple[Make, str]] = {
    "without keep_beside": (lambda _: Hiding(to_raft_app(Orders())), NO_PLACE),
    "in memory": (lambda _: Hiding(to_raft_app(Orders(), MemoryRepository())), NO_PLACE),
    "without snapshots": (lambda _: WithoutSnapshots(to_raft_app(Orders())), "must pass copy_snapshot"),
    "both beside the log": (lambda _: shards(PlacedShards, 1, 2), SHARED),
    "read only from the first": (lambda _: shards(Mirrored, 1, 2), SHARED),
    "one directory": (lambda path: in_places(FileRepository(path), Reversing(path)), SHARED),
    "one URL": (lambda path: in_places(Remote(path), Remote(path)), SHARED),
}
ACCEPTED: dict[str, Make] = {
    "placed": lambda _: CopyingWrapper(to_raft_app(Orders())),
    "two directories": lambda path: in_places(FileRepository(path / "a"), FileRepository(path / "b")),
    "stored by the wrapper": lambda _: Storing(to_raft_app(Orders())),
    "stored by the wrapper, in a list": lambda _: StoringList(to_raft_app(Orders())),
    "stored by an inner wrapper": lambda _: CopyingWrapper(Storing(to_raft_app(Orders()))),
    "shared by declaration": lambda _: shards(Comparing, 1, 1),
}


@pytest.mark.parametrize(("make", "reason"), REFUSED.values(), ids=REFUSED)
def test_rule_44_snapshot_that_a_restart_could_lose_is_refused(tmp_path: Path, make: Make, reason: str) -> None:
    directory, state = Directory(tmp_path), None
    for _ in range(2):
        with directory.node(make(tmp_path / "elsewhere"), config=CUTTING) as node:
            assert state is None or node.read(b"") == state
            node.apply(b"")
            with pytest.raises(SnapshotFailed, match=reason):
                node.take_snapshot()
            state = node.read(b"")
            assert node.status().snapshot_index == 0


@pytest.mark.parametrize("make", ACCEPTED.values(), ids=ACCEPTED)
def test_wrapper_with_durable_snapshots_cuts_its_log(tmp_path: Path, make: Make) -> None:
    directory = Directory(tmp_path)
    with directory.node(make(tmp_path / "elsewhere"), config=CUTTING) as node:
        for _ in range(3):
            node.apply(b"")
            node.take_snapshot()
        wait_until(lambda: node.status().log_base_index > 0)
        state = node.read(b"")
    with directory.node(make(tmp_path / "elsewhere"), config=CUTTING) as node:
        assert node.read(b"") == state


@pytest.mark.parametrize("make", [lambda: Unplaced(to_raft_app(Orders())), lambda: shards(Shards, 1)])
def test_wrapper_that_visibly_lacks_a_place_does_not_start(tmp_path: Path, make: Callable[[], RaftApp]) -> None:
    with pytest.raises(ConfigError, match=NO_PLACE):
        Directory(tmp_path).node(make())


def test_rule_44_log_without_a_path_is_no_place(tmp_path: Path) -> None:
    class Pathless(SqliteStorage):
        snapshots_path = ""

    members = {"n1": free_addresses(1)[0]}
    with pytest.raises(ConfigError, match=NO_PLACE):
        RaftNode(CopyingWrapper(to_raft_app(Orders())), Pathless(tmp_path / "log.db"), id="n1", bootstrap=members)
    with pytest.raises(ConfigError, match="snapshots are in memory"):
        RaftNode(DatabaseApp(), Pathless(tmp_path / "other.db"), id="n1", bootstrap=members)


def test_rule_44_sql_app_without_a_place_does_not_open() -> None:
    with pytest.raises(ConfigError, match="no place for its files"):
        DatabaseApp().open()


def test_wrapper_around_an_object_survives_a_restart_and_its_correction(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    for count, kind in enumerate([WithoutSnapshots, WithoutSnapshots, CopyingWrapper, CopyingWrapper]):
        with directory.node(kind(to_raft_app(ObjectApp(Structures))), config=CUTTING) as node:
            notes = Structures.over(node).list("notes")
            assert len(notes) == count
            notes.append("note")
            with pytest.raises(SnapshotFailed) if kind is WithoutSnapshots else nullcontext():
                node.take_snapshot()
