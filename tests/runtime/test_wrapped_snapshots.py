"""The snapshots of a wrapper replace the log only if a restart would keep them."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from own_apps import CopyingWrapper, Directory, HidingWrapper, Orders, PooledWrapper, Wrapper, in_another_thread
from runtime_parts import QUICK, take_snapshots, wait_until

from geraft import FileRepository, MakeSnapshot, MemoryRepository, RaftApp, RaftNode, SqliteStorage, to_raft_app
from geraft.errors import SnapshotFailed
from geraft.objects.app import ObjectApp
from geraft.simple import SnapshotRepository
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.slow

CUTTING = replace(QUICK, trailing_entries=0)


class Reversing(FileRepository):
    """Stands for a repository that encrypts."""

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        super().save(snapshot_index, [b"".join(chunks)[::-1]])

    def open(self, snapshot_index: int) -> Iterator[bytes]:
        yield b"".join(super().open(snapshot_index))[::-1]


class Indenting(Orders):
    """Writes other bytes for the same state."""

    def snapshot(self) -> bytes:
        return json.dumps(self.orders, indent=1).replace("\n", "").encode()


class Numbering(Orders):
    """Does not depend on the indexes of its commands."""

    def process_write(self, request: bytes, entry_index: int) -> Any:
        return super().process_write(request, len(self.orders))


class Unplaced(Wrapper):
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
        for app in self.apps:
            app.fold_snapshot(old_snapshot_index, requests, snapshot_index)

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


class Shadowed(Mirrored):
    """Its snapshot is that of the last app."""

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.apps[-1].open_snapshot(snapshot_index)


class Storing(CopyingWrapper):
    """Stores the snapshots of its app by itself, beside the log."""

    def keep_beside(self, path: str) -> None:
        self.files = FileRepository(path)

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


class Encrypting(Storing):
    def keep_beside(self, path: str) -> None:
        self.files = Reversing(path)


class Preloading(Encrypting):
    """Also stores the snapshots by itself, but reads them from the memory of its app."""

    def keep_beside(self, path: str) -> None:
        super().keep_beside(path)
        for index in self.files.indexes():
            self.inner.save_snapshot(self.files.open(index), index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.inner.open_snapshot(snapshot_index)


class Refilling(Encrypting):
    """Reads from the memory of its app, and refills that memory if a snapshot is missing."""

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        if snapshot_index not in self.inner.list_snapshots():
            self.inner.save_snapshot(self.files.open(snapshot_index), snapshot_index)
        return self.inner.open_snapshot(snapshot_index)


class EncryptingAtRead(Wrapper):
    """Has only the seven methods, so it stores a new snapshot when the node first reads it."""

    def keep_beside(self, path: str) -> None:
        self.files = Reversing(path)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        if snapshot_index not in self.files.indexes():
            self.files.save(snapshot_index, self.inner.open_snapshot(snapshot_index))
        return self.files.open(snapshot_index)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        if snapshot_index is not None:
            self.inner.save_snapshot(self.open_snapshot(snapshot_index), snapshot_index)
        self.inner.install_snapshot(snapshot_index)


class RestoringDirectly(EncryptingAtRead, CopyingWrapper):
    """Does not pass its stored snapshots through the result of to_raft_app()."""

    def install_snapshot(self, snapshot_index: int | None) -> None:
        snapshot = None if snapshot_index is None else b"".join(self.open_snapshot(snapshot_index))
        self.inner.app.restore(snapshot)  # type: ignore[attr-defined]


class OnDemand(Wrapper):
    """Creates its app for the first command. Until then, it provides a snapshot without having stored it."""

    def __init__(self) -> None:
        self.apps: list[RaftApp] = []

    @property
    def inner(self) -> RaftApp:  # type: ignore[override]
        if not self.apps:
            self.apps.append(to_raft_app(Numbering()))
            self.apps[0].install_snapshot(None)
        return self.apps[0]

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.apps.clear()

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None] | None:
        return self.inner.copy_snapshot(snapshot_index) if self.apps else lambda: None

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        has_stored = self.apps and snapshot_index in self.inner.list_snapshots()
        return self.inner.open_snapshot(snapshot_index) if has_stored else iter([b"{}"])


class OnDemandPooled(OnDemand):
    def process_write(self, request: bytes, entry_index: int) -> Any:
        return in_another_thread(super().process_write, request, entry_index)

    def copy_snapshot(self, snapshot_index: int) -> None:
        return None


class Growing(Shards):
    """Has got a second app, which keep_beside() does not reach, and which older snapshots lack."""

    def keep_beside(self, path: str) -> None:
        self.apps[0].keep_beside(path)

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], Any]:
        stores: list[Any] = [app.copy_snapshot(snapshot_index) for app in self.apps]
        return lambda: [store() for store in stores]

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.apps[0].install_snapshot(snapshot_index)
        self.apps[1].install_snapshot(snapshot_index if snapshot_index in self.apps[1].list_snapshots() else None)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        yield from self.apps[0].open_snapshot(snapshot_index)
        if snapshot_index in self.apps[1].list_snapshots():
            yield from self.apps[1].open_snapshot(snapshot_index)


class Seeding(Growing):
    """Gives its second app an initial state in the form of a snapshot."""

    def install_snapshot(self, snapshot_index: int | None) -> None:
        if snapshot_index is not None:
            self.apps[1].save_snapshot([b""], snapshot_index)
        super().install_snapshot(snapshot_index)


class Caching(Unplaced):
    """Reads each snapshot from its app only once."""

    def __init__(self, inner: RaftApp) -> None:
        super().__init__(inner)
        self.read_whole = cache(lambda index: b"".join(inner.open_snapshot(index)))

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        yield self.read_whole(snapshot_index)


class Teeing(EncryptingAtRead):
    """Stores a snapshot at its first read, and yet answers from the memory of its app."""

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        self.inner.save_snapshot(super().open_snapshot(snapshot_index), snapshot_index)
        return self.inner.open_snapshot(snapshot_index)


class Declaring(Teeing):
    durable_snapshots = True


class AroundDeclaring(Wrapper):
    def __init__(self, inner: RaftApp) -> None:
        super().__init__(Declaring(inner))


class Remote(FileRepository):
    """Does not tell where it stores its snapshots."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.local_directory = ""


class Prefixed(SnapshotRepository):
    """Has its own files within a directory that it shares."""

    def __init__(self, directory: Path, name: str) -> None:
        self.local_directory = str(directory)
        self.files = FileRepository(directory / name)

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        self.files.save(snapshot_index, chunks)

    def open(self, snapshot_index: int) -> Iterator[bytes]:
        return self.files.open(snapshot_index)

    def delete(self, snapshot_index: int) -> None:
        self.files.delete(snapshot_index)

    def indexes(self) -> list[int]:
        return self.files.indexes()


class Measuring(Unplaced, CopyingWrapper):
    """Reads each new snapshot, but stores none."""

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], Any]:
        store: Any = self.inner.copy_snapshot(snapshot_index)
        return lambda: (store(), sum(map(len, self.inner.open_snapshot(snapshot_index))))


class WithChecksum(Orders):
    """All its snapshots have the same CRC-32."""

    def snapshot(self) -> bytes:
        state = super().snapshot()
        return state + zlib.crc32(state).to_bytes(4, "little")

    def restore(self, snapshot: bytes | None) -> None:
        super().restore(snapshot and snapshot[:-4])


class UnplacedPooled(Unplaced, PooledWrapper):
    pass


def shards(kind: type[Shards], *prices: int) -> Shards:
    return kind(*(to_raft_app(Orders(price)) for price in prices))


def unplaced() -> RaftApp:
    return Unplaced(to_raft_app(Orders()))


def write_with_snapshots(node: RaftNode) -> bytes:
    """Make enough snapshots for a cut of the log, wait until the node is idle, and return the state."""
    for _ in range(4):
        node.apply(b"")
        node.take_snapshot()
    wait_until_idle(node)
    return node.read(b"")


def write_and_cut(node: RaftNode) -> bytes:
    """Write until snapshots have replaced the start of the log, and return the state."""
    for _ in range(3):
        node.apply(b"")
        take_snapshots(node)
    wait_until(lambda: node.status().log_base_index > 0)
    wait_until_idle(node)
    return node.read(b"")


def files_with(text: bytes, directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file() and text in path.read_bytes()]


IN_MEMORY: dict[str, Callable[[], RaftApp]] = {
    "without keep_beside": unplaced,
    "with a repository in memory": lambda: Unplaced(to_raft_app(Orders(), MemoryRepository())),
    "measured": lambda: Measuring(to_raft_app(Orders())),
    "behind a cache": lambda: Caching(to_raft_app(Orders())),
    "in a list": lambda: shards(Shards, 1),
    "several in a list": lambda: shards(Shards, 1, 2),
    "created in another thread": OnDemandPooled,
    "in another thread": lambda: UnplacedPooled(to_raft_app(Orders())),
}

SHARING: dict[str, Callable[[Path], RaftApp]] = {
    "beside the log": lambda _: shards(PlacedShards, 1, 2, 3),
    "elsewhere": lambda path: Shards(*(to_raft_app(Orders(price), FileRepository(path)) for price in (1, 2))),
    "behind a cache": lambda path: Caching(
        Shards(*(to_raft_app(Orders(price), FileRepository(path)) for price in (1, 2)))
    ),
    "in an unknown place": lambda path: Shards(*(to_raft_app(Orders(price), Remote(path)) for price in (1, 2))),
    "with equal checksums": lambda _: PlacedShards(*(to_raft_app(WithChecksum(price)) for price in (1, 2))),
    "read only from the last": lambda _: shards(Shadowed, 1, 2),
    "read only from the first": lambda _: shards(Mirrored, 1, 2),
    "encrypted": lambda path: Shards(*(to_raft_app(Orders(price), Reversing(path)) for price in (1, 2))),
}


@pytest.mark.parametrize("make", IN_MEMORY.values(), ids=IN_MEMORY)
def test_rule_44_snapshots_in_memory_do_not_replace_the_log(
    tmp_path: Path, make: Callable[[], RaftApp], caplog: pytest.LogCaptureFixture
) -> None:
    directory, state = Directory(tmp_path), None
    for _ in range(3):
        with directory.node(make(), config=CUTTING) as node:
            assert state is None or node.read(b"") == state
            state = write_with_snapshots(node)
            assert node.status().log_base_index == 0
    assert caplog.text.count("keeps its whole log") == 3


def test_rule_44_memory_of_the_same_process_does_not_count_as_a_restart(tmp_path: Path) -> None:
    directory, app = Directory(tmp_path), unplaced()
    for _ in range(2):
        with directory.node(app, config=CUTTING) as node:
            wait_until_idle(node)
            assert node.status().log_base_index == 0
            state = write_with_snapshots(node)
    with directory.node(unplaced()) as node:
        assert node.read(b"") == state


@pytest.mark.parametrize(
    ("kind", "first"), [(Growing, CopyingWrapper), (Seeding, CopyingWrapper), (Growing, Preloading)]
)
def test_rule_44_last_snapshot_on_disk_stays_beside_those_of_an_added_app(
    tmp_path: Path, kind: type[Shards], first: type[Wrapper]
) -> None:
    directory = Directory(tmp_path)
    for _ in range(2):
        with directory.node(first(to_raft_app(Orders())), config=CUTTING) as node:
            state = write_with_snapshots(node)
    for _ in range(3):
        with directory.node(kind(first(to_raft_app(Orders())), to_raft_app(Orders(2))), config=CUTTING) as node:
            assert node.read(b"").startswith(state)
            state = write_with_snapshots(node)


@pytest.mark.parametrize("has_newer", [False, True], ids=["as the only snapshot", "before a lost one"])
def test_rule_44_snapshot_of_an_empty_state_does_not_show_that_a_wrapper_stores(
    tmp_path: Path, has_newer: bool
) -> None:
    directory, state = Directory(tmp_path), None
    with directory.node(OnDemand(), config=CUTTING) as node:
        node.wait_until_applied(1)
        assert node.take_snapshot() > 0
        if has_newer:
            node.apply(b"")
            node.take_snapshot()
    for _ in range(3):
        with directory.node(OnDemand(), config=CUTTING) as node:
            assert state is None or node.read(b"") == state
            state = write_with_snapshots(node)


@pytest.mark.parametrize("kind", [Encrypting, Declaring, AroundDeclaring])
def test_wrapper_that_stores_by_itself_cuts_its_log_from_the_first_start(
    tmp_path: Path, kind: type[Wrapper], caplog: pytest.LogCaptureFixture
) -> None:
    directory, state = Directory(tmp_path), b""
    for _ in range(2):
        with directory.node(kind(to_raft_app(Orders())), config=CUTTING) as node:
            assert node.read(b"") == state
            index = node.status().snapshot_index
            state = write_and_cut(node)
            wait_until(lambda index=index: node.status().log_base_index > index)
    assert not files_with(state, tmp_path)
    assert "keeps its whole log" not in caplog.text
    assert ("only in memory" in caplog.text) == (kind not in (Declaring, AroundDeclaring))


@pytest.mark.parametrize("kind", [Preloading, Refilling, Teeing, EncryptingAtRead])
def test_wrapper_that_has_brought_a_snapshot_back_cuts_its_log(tmp_path: Path, kind: type[Wrapper]) -> None:
    directory = Directory(tmp_path)
    with directory.node(kind(to_raft_app(Orders())), config=CUTTING) as node:
        state = write_with_snapshots(node)
    with directory.node(kind(to_raft_app(Orders())), config=CUTTING) as node:
        assert node.read(b"") == state
        index = node.status().snapshot_index
        state = write_and_cut(node)
        wait_until(lambda: node.status().log_base_index > index)
    assert not files_with(state, tmp_path)


def test_rule_44_declaration_of_an_inner_wrapper_covers_only_its_own_apps(tmp_path: Path) -> None:
    app: Any = Growing(Declaring(to_raft_app(Orders())), to_raft_app(Orders(2)))
    app.declaring = app.apps[0]
    app.copy_snapshot = lambda index: None
    with Directory(tmp_path).node(app, config=CUTTING) as node:
        write_with_snapshots(node)
        assert node.status().log_base_index == 0


@pytest.mark.parametrize("wrap", [lambda app: app, CopyingWrapper], ids=["alone", "wrapped"])
def test_repository_may_read_a_list_of_chunks_twice(tmp_path: Path, wrap: Callable[[RaftApp], RaftApp]) -> None:
    class InPieces(Orders):
        def begin_snapshot(self) -> Callable[[], list[bytes]]:
            pieces = [self.snapshot()]
            return lambda: pieces

    class Sizing(FileRepository):
        def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
            self.size_bytes = sum(map(len, chunks))
            super().save(snapshot_index, chunks)

    app = wrap(to_raft_app(InPieces(), Sizing(tmp_path / "sized")))
    with Directory(tmp_path).node(app) as node:
        node.apply(b"")
        assert b"".join(app.open_snapshot(node.take_snapshot())) == node.read(b"")


def test_wrapper_that_restores_its_app_directly_keeps_working(tmp_path: Path) -> None:
    directory, state = Directory(tmp_path), b""
    for _ in range(3):
        with directory.node(RestoringDirectly(to_raft_app(Orders())), config=CUTTING) as node:
            assert node.read(b"") == state
            state = write_with_snapshots(node)
    assert not files_with(state, tmp_path)


def test_rule_44_forwarded_durability_of_one_app_is_no_declaration(tmp_path: Path) -> None:
    class Forwarding(Growing):
        @property
        def durable_snapshots(self) -> bool:  # type: ignore[override]
            return self.apps[0].durable_snapshots

    with Directory(tmp_path).node(shards(Forwarding, 1, 2), config=CUTTING) as node:
        write_with_snapshots(node)
        assert node.status().log_base_index == 0


@pytest.mark.parametrize("make", SHARING.values(), ids=SHARING)
def test_rule_44_snapshot_of_apps_that_overwrite_each_other_is_rejected(
    tmp_path: Path, make: Callable[[Path], RaftApp]
) -> None:
    directory = Directory(tmp_path / "node")
    with directory.node(make(tmp_path / "shared"), config=CUTTING) as node:
        for _ in range(2):
            node.apply(b"")
            with pytest.raises(SnapshotFailed, match="give each app a directory"):
                node.take_snapshot()
        state = node.read(b"")
    assert not list(tmp_path.rglob("snapshot-*"))
    with directory.node(make(tmp_path / "shared")) as node:
        assert node.read(b"") == state


def test_rule_44_fetched_snapshot_that_apps_overwrite_is_not_installed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))

    def member(id: str, *, is_sharing: bool = False) -> RaftNode:
        places = {price: tmp_path / id / ("shared" if is_sharing else str(price)) for price in (1, 2)}
        app = Shards(*(to_raft_app(Orders(price), FileRepository(place)) for price, place in places.items()))
        return RaftNode(app, SqliteStorage(tmp_path / id / "log.db"), id=id, bootstrap=members, config=CUTTING)

    with member("n1") as first, member("n2") as second:
        write_and_cut(first)
        state = write_and_cut(second)
        with member("n3", is_sharing=True) as third:
            wait_until(lambda: "overwrite each other" in caplog.text)
            assert third.status().snapshot_index == 0
        with member("n3") as third:
            wait_until(lambda: third.status().snapshot_index and third.read(b"", consistency="stale") == state)


def test_wrapper_around_an_object_survives_a_restart(tmp_path: Path) -> None:
    directory = Directory(tmp_path)

    class UnplacedCopying(Unplaced, CopyingWrapper):
        pass

    for count, kind in enumerate([UnplacedCopying, UnplacedCopying, CopyingWrapper, CopyingWrapper]):
        with directory.node(kind(to_raft_app(ObjectApp(Structures))), config=CUTTING) as node:
            notes = Structures.over(node).list("notes")
            assert len(notes) == 3 * count
            for _ in range(3):
                notes.append("note")
                node.take_snapshot()
            wait_until_idle(node)


def test_corrected_wrapper_cuts_the_log(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    with directory.node(unplaced(), config=CUTTING) as node:
        state = write_with_snapshots(node)
    with directory.node(HidingWrapper(to_raft_app(Orders())), config=CUTTING) as node:
        assert node.read(b"") == state
        write_and_cut(node)


def test_wrapper_that_forwards_the_place_gets_no_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with Directory(tmp_path).node(Wrapper(to_raft_app(Orders())), config=CUTTING) as node:
        write_and_cut(node)
    assert "only in memory" not in caplog.text


def test_wrapper_that_declares_durable_snapshots_may_share_a_directory(tmp_path: Path) -> None:
    class Comparing(Shadowed):
        durable_snapshots = True

    with Directory(tmp_path).node(shards(Comparing, 1, 2), config=CUTTING) as node:
        write_and_cut(node)
        assert node.status().snapshot_error == ""


def test_rule_44_copies_that_are_stored_at_their_first_read_do_not_overwrite_each_other(tmp_path: Path) -> None:
    class Asking(Orders):
        def process_write(self, request: bytes, entry_index: int) -> Any:
            return super().process_write(request, entry_index), MakeSnapshot.COPY

    class AskingShards(PlacedShards):
        def process_write(self, request: bytes, entry_index: int) -> Any:
            return super().process_write(request, entry_index), MakeSnapshot.COPY

    with Directory(tmp_path).node(AskingShards(to_raft_app(Asking(1)), to_raft_app(Asking(2)))) as node:
        node.apply(b"")
        wait_until(lambda: node.status().snapshot_error or node.status().snapshot_index)
        assert "overwrite each other" in node.status().snapshot_error


@pytest.mark.parametrize("kind", [Mirrored, Shadowed])
def test_apps_in_one_directory_may_write_other_bytes_for_the_same_state(tmp_path: Path, kind: type[Shards]) -> None:
    directory, state = Directory(tmp_path), None
    for _ in range(3):
        with directory.node(kind(to_raft_app(Orders()), to_raft_app(Indenting())), config=CUTTING) as node:
            assert state is None or node.read(b"") == state
            state = write_and_cut(node)


SEPARATE: dict[str, Callable[[Path], RaftApp]] = {
    "own directories": lambda path: PlacedShards(
        *(to_raft_app(Orders(price), FileRepository(path / str(price))) for price in (1, 2))
    ),
    "own files": lambda path: Shards(*(to_raft_app(Orders(price), Prefixed(path, str(price))) for price in (1, 2))),
    "own files, of which the snapshot has one": lambda path: Mirrored(
        *(to_raft_app(Orders(price), Prefixed(path, str(price))) for price in (1, 2))
    ),
    "equal snapshots": lambda _: shards(Shadowed, 1, 1),
}


@pytest.mark.parametrize("make", SEPARATE.values(), ids=SEPARATE)
def test_several_apps_that_do_not_disturb_each_other_have_snapshots(
    tmp_path: Path, make: Callable[[Path], RaftApp], caplog: pytest.LogCaptureFixture
) -> None:
    directory = Directory(tmp_path)
    with directory.node(make(tmp_path / "apps"), config=CUTTING) as node:
        state = write_and_cut(node)
    with directory.node(make(tmp_path / "apps")) as node:
        assert node.read(b"") == state
    assert "only in memory" not in caplog.text
