"""geraft restore creates a node that starts, also for a wrapper whose app is out of reach."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import pytest
from cli_processes import run_here

from geraft import FileRepository, MakeSnapshot, RaftApp, RaftNode, SimpleRaftApp, SqliteStorage, to_raft_app
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow


class Box(SimpleRaftApp):
    """Holds the last command."""

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.content = request
        return b""

    def process_read(self, request: bytes) -> bytes:
        return self.content

    def snapshot(self) -> bytes:
        return self.content

    def restore(self, snapshot: bytes | None) -> None:
        self.content = snapshot or b""


class InList(RaftApp, name="box"):
    """Holds its app in a list, which keep_beside() does not reach."""

    def __init__(self) -> None:
        self.apps = [to_raft_app(Box())]

    def process_read(self, request: bytes) -> bytes:
        return self.apps[0].process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        return self.apps[0].process_write(request, entry_index)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.apps[0].install_snapshot(snapshot_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        self.apps[0].fold_snapshot(old_snapshot_index, requests, snapshot_index)

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None] | None:
        return self.apps[0].copy_snapshot(snapshot_index)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.apps[0].save_snapshot(chunks, snapshot_index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.apps[0].open_snapshot(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.apps[0].delete_snapshot(snapshot_index)


class Placed(InList):
    def keep_beside(self, path: str) -> None:
        self.apps[0].keep_beside(path)


class Sharing(Placed):
    """Has a second app, which stores other bytes in the same directory."""

    def __init__(self) -> None:
        super().__init__()
        self.second = to_raft_app(Box())

    def keep_beside(self, path: str) -> None:
        super().keep_beside(path)
        self.second.keep_beside(path)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        super().save_snapshot(chunks, snapshot_index)
        self.second.save_snapshot([b"other"], snapshot_index)


class Encrypting(InList):
    """Stores its snapshots by itself, with reversed bytes, and reads them from the memory of its app."""

    durable_snapshots = True

    def keep_beside(self, path: str) -> None:
        self.path = path

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        whole = b"".join(chunks)
        FileRepository(self.path).save(snapshot_index, [whole[::-1]])
        super().save_snapshot([whole], snapshot_index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        if snapshot_index not in self.apps[0].list_snapshots():
            super().save_snapshot([b"".join(FileRepository(self.path).open(snapshot_index))[::-1]], snapshot_index)
        return super().open_snapshot(snapshot_index)


class Site:
    """A node in the directory `old` with a backup of the content b"saved", and one later command."""

    def __init__(self, path: Path, kind: type[RaftApp], later: bytes) -> None:
        self.path = path
        (self.address,) = free_addresses(1)
        with self.node("old", kind) as node:
            node.apply(b"saved")
            assert run_here("backup", str(path / "monday.geraft"), "--seeds", self.address).returncode == 0
            node.apply(later)

    def node(self, name: str, kind: type[RaftApp]) -> RaftNode:
        return RaftNode(kind(), SqliteStorage(self.path / name / "log.db"), id="n1", bootstrap={"n1": self.address})

    def restore_command(self, kind: type[RaftApp]) -> list[str]:
        place = ["--id", "n1", "--data-dir", str(self.path / "new"), "--bootstrap", f"n1={self.address}"]
        return ["restore", str(self.path / "monday.geraft"), *place, "--app", f"{__name__}:{kind.__name__}"]


@pytest.mark.parametrize(("later", "uses_log", "content"), [(b"later", False, b"saved"), (b"later", True, b"later")])
def test_rule_44_restored_wrapper_has_its_state(tmp_path: Path, later: bytes, uses_log: bool, content: bytes) -> None:
    site = Site(tmp_path, Placed, later)
    done = run_here(*site.restore_command(Placed), *(["--log", str(tmp_path / "old")] if uses_log else []))
    assert done.returncode == 0, done.stderr
    assert len(list((tmp_path / "new").glob("snapshots/snapshot-*"))) == 1
    with site.node("new", Placed) as node:
        assert node.read(b"") == content


@pytest.mark.parametrize(("kind", "reason"), [(InList, "has no durable place"), (Sharing, "shares the place")])
def test_rule_44_restore_refuses_a_snapshot_that_the_start_would_lack(
    tmp_path: Path, kind: type[RaftApp], reason: str
) -> None:
    done = run_here(*Site(tmp_path, Placed, b"later").restore_command(kind))
    assert done.returncode != 0
    assert reason in done.stderr
    assert not list((tmp_path / "new").rglob("log.db"))


def test_restore_writes_no_plain_copy_for_a_wrapper_that_stores_by_itself(tmp_path: Path) -> None:
    site = Site(tmp_path, Placed, b"later")
    done = run_here(*site.restore_command(Encrypting))
    assert done.returncode == 0, done.stderr
    with site.node("new", Encrypting) as node:
        assert node.read(b"") == b"saved"
    assert not [file for file in (tmp_path / "new").rglob("*") if file.is_file() and b"saved" in file.read_bytes()]
