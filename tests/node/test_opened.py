"""geraft.open runs a node from one directory; and combinations of log and snapshots that would lose the state."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import (
    Config,
    FileRepository,
    FsspecRepository,
    MemoryRepository,
    MemoryStorage,
    OpenedNode,
    RaftNode,
    SqliteStorage,
    to_raft_app,
)
from geraft.errors import ConfigError, StorageForeign, StorageLocked
from geraft.kv import KeyValueApp, commands
from geraft.storage import FileStorage, RaftStorage, RocksdbStorage
from geraft.testing.cluster import wait_until
from geraft.testing.ports import free_addresses
from geraft.transport.protocol import dialer

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]


def value(node: RaftNode | OpenedNode, key: str = "a") -> bytes | None:
    return commands.decode_value(node.read(commands.get(key), timeout_seconds=30.0))


@pytest.fixture
def members() -> dict[str, str]:
    return {"n1": free_addresses(1)[0]}


@pytest.mark.parametrize(
    "make",
    [KeyValueApp, KeyValueApp(), lambda: KeyValueApp(), to_raft_app(KeyValueApp())],
    ids=["class", "app", "function", "RaftApp"],
)
def test_opened_node_continues_where_it_stopped(tmp_path: Path, members: dict[str, str], make: Any) -> None:
    place = tmp_path / "nodes" / "n1"
    with geraft.open(place, make, id="n1", members=members) as node:
        for number in range(3):
            node.apply(commands.put("a", b"%d" % number), timeout_seconds=30.0)
            index = node.take_snapshot()
    assert all(path.is_relative_to(place) for path in tmp_path.rglob("*") if path.is_file())
    with geraft.open(place, KeyValueApp, id="n1", members=members) as node:
        assert node.status().snapshot_index == index
        assert value(node) == b"2"


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"members": {"n2": "127.0.0.1:7001"}}, "members must include this node, 'n1'"),
        ({"members": ["127.0.0.1:7001"]}, "members must be {id: address"),
        ({"members": {"n1": "127.0.0.1:7001"}, "join": ["127.0.0.1:7002"]}, "members creates a new cluster"),
        ({"config": {"tick_seconds": 1}}, "a geraft.Config"),
    ],
)
def test_invalid_arguments_of_open_create_no_directory(tmp_path: Path, wrong: dict[str, Any], says: str) -> None:
    """The messages name the arguments of geraft.open, not those of RaftNode."""
    with pytest.raises(ConfigError, match=says):
        geraft.open(tmp_path / "n1", KeyValueApp, id="n1", **wrong)
    assert not (tmp_path / "n1").exists()


def test_open_continues_the_log_of_another_store(tmp_path: Path, members: dict[str, str]) -> None:
    app = to_raft_app(KeyValueApp(), FileRepository(tmp_path / "snapshots"))
    with RaftNode(app, FileStorage(tmp_path / "log"), id="n1", bootstrap=members) as node:
        node.apply(commands.put("a", b"1"), timeout_seconds=30.0)
    with geraft.open(tmp_path, KeyValueApp, id="n1") as node:
        assert value(node) == b"1"
    assert not (tmp_path / "log.db").exists()


def test_process_without_the_lock_leaves_snapshots_alone(tmp_path: Path, members: dict[str, str]) -> None:
    """While the process that runs the node stores a snapshot."""
    with geraft.open(tmp_path, KeyValueApp, id="n1", members=members):
        half = tmp_path / "snapshots" / "snapshot-00000000000000000007.temporary"
        half.write_bytes(b"half")
        script = f"import geraft, geraft.kv; geraft.open({str(tmp_path)!r}, geraft.kv.KeyValueApp, id='n1', role='own')"
        done = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=False)
        assert StorageLocked.__name__ in done.stderr
        assert half.exists()


FORKED = """
import os, signal, sys
import geraft
from geraft.kv import KeyValueApp, commands

node = geraft.open(sys.argv[1], KeyValueApp, id="n1", members={"n1": sys.argv[2]})
node.apply(commands.put("a", b"parent"), 30.0)
if os.fork():
    os.wait()
    os._exit(1)
node.apply(commands.put("b", b"child"), 30.0)
assert node.attached_at and not node.running, node
os.kill(os.getppid(), signal.SIGKILL)
print([commands.decode_value(node.read(commands.get(key), timeout_seconds=30.0)) for key in "ab"], node.running)
"""


def test_forked_child_is_attached_and_never_takes_the_node_over(tmp_path: Path, members: dict[str, str]) -> None:
    """The child has copies of the parent's lock, port and connections, and of SQLite's data about the log."""
    command = [sys.executable, "-c", FORKED, str(tmp_path), members["n1"]]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.wait(60) == -signal.SIGKILL
        with geraft.open(tmp_path, KeyValueApp, id="n1", members=members, role="own") as node:
            assert parent.stdout is not None
            assert parent.stdout.read().strip() == "[b'parent', b'child'] False", "output of the child"
            assert value(node) == b"parent"


def test_attached_process_uses_the_socket_in_the_directory_or_else_the_port(
    tmp_path: Path, members: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ports: list[str] = []
    connect = dialer.connect

    def noted(address: str, timeout_seconds: float) -> Any:
        ports.append(address)
        return connect(address, timeout_seconds)

    monkeypatch.setattr(dialer, "connect", noted)
    with geraft.open(tmp_path, KeyValueApp, id="n1", members=members):
        (sock,) = tmp_path.glob("*.sock")
        for _ in range(3):  # a node that has just started is called at its port until its address is in the lock file
            ports.clear()
            with geraft.open(tmp_path, KeyValueApp, id="n1", members=members, role="attach") as attached:
                attached.apply(commands.put("a", b"1"), timeout_seconds=30.0)
                assert attached.measurements().committed_entries >= 1
                assert value(attached) == b"1"
            if members["n1"] not in ports:  # a client of another test may still connect to its own node
                break
        assert members["n1"] not in ports
        sock.unlink()
        with geraft.open(tmp_path, KeyValueApp, id="n1", members=members, role="attach") as attached:
            assert value(attached) == b"1"
        assert members["n1"] in ports
    assert not list(tmp_path.glob("*.sock"))


def test_open_rejects_another_id_while_the_node_runs(tmp_path: Path, members: dict[str, str]) -> None:
    with geraft.open(tmp_path, KeyValueApp, id="n1", members=members) as node:
        node.wait_for_leader(30.0)
        with pytest.raises(StorageForeign, match="belongs to node n1, not to n2"):
            geraft.open(tmp_path, KeyValueApp, id="n2", join=members.values(), listen="127.0.0.1:1")


@pytest.mark.parametrize("app", [7, dict, lambda: None], ids=["no app", "makes a dict", "makes nothing"])
def test_open_rejects_an_invalid_app_before_writing_anything(tmp_path: Path, app: Any) -> None:
    with pytest.raises(ConfigError, match="SimpleRaftApp"):
        geraft.open(tmp_path / "n1", app, id="n1", members={"n1": "127.0.0.1:0"})
    assert not (tmp_path / "n1").exists()


# Pairs ---------------------------------------------------------------------------------------------------------------


class Volatile(FileRepository):
    """A repository in /run, for example."""

    durable = False


def in_memory_by_url(path: Path) -> FsspecRepository:
    pytest.importorskip("fsspec")
    return FsspecRepository(f"memory://{path}")


def in_memory_behind_a_directory(path: Path) -> FsspecRepository:
    pytest.importorskip("fsspec")
    return FsspecRepository(f"dir::memory://{path}")


@pytest.mark.parametrize(
    "repository",
    [lambda path: MemoryRepository(), Volatile, in_memory_by_url, in_memory_behind_a_directory],
    ids=["memory", "one that says so", "fsspec", "fsspec behind another"],
)
@pytest.mark.parametrize("store", [SqliteStorage, FileStorage, RocksdbStorage])
def test_snapshots_beside_a_log_on_disk_are_durable(
    tmp_path: Path,
    members: dict[str, str],
    caplog: pytest.LogCaptureFixture,
    store: Callable[[Path], RaftStorage],
    repository: Callable[[Path], geraft.SnapshotRepository],
) -> None:
    """The log is compacted up to the snapshots, so losing them would lose the state."""
    if store is RocksdbStorage:
        pytest.importorskip("rocksdict")

    def node() -> RaftNode:
        app = to_raft_app(KeyValueApp(), repository(tmp_path / "snapshots"))
        return RaftNode(
            app, store(tmp_path / "log.of-n1"), id="n1", bootstrap=members, config=Config(trailing_entries=0)
        )

    with node() as first:
        for key in ("a", "b"):
            first.apply(commands.put(key, b"1"), timeout_seconds=30.0)
            first.take_snapshot()
        wait_until("the log is compacted", lambda: first.status().log_base_index > 0)
    assert f"snapshots are kept in {tmp_path / 'log.of-n1'}-snapshots" in caplog.text
    with node() as second:
        assert commands.decode_value(second.read(commands.get("a"), timeout_seconds=30.0)) == b"1"


def test_app_with_snapshots_in_memory_is_rejected_with_a_log_on_disk(tmp_path: Path) -> None:
    class Own(type(to_raft_app(KeyValueApp()))):  # type: ignore[misc]
        durable_snapshots = False

        def __init__(self) -> None:
            super().__init__(KeyValueApp(), None)

    with pytest.raises(ConfigError, match=r"to_raft_app\(app\)"):
        RaftNode(Own(), SqliteStorage(tmp_path / "log"), id="n1", bootstrap={"n1": "127.0.0.1:0"})
    assert not (tmp_path / "log").exists()
    RaftNode(Own(), MemoryStorage(), id="n1", bootstrap={"n1": "127.0.0.1:0"})


@pytest.mark.parametrize("store", [SqliteStorage, FileStorage])
def test_snapshots_without_a_repository_are_stored_beside_the_log(
    tmp_path: Path, members: dict[str, str], store: Callable[[Path], RaftStorage]
) -> None:
    """Two nodes in one directory use different snapshot directories."""
    for name in ("one", "other"):
        app = to_raft_app(KeyValueApp())
        with RaftNode(app, store(tmp_path / name), id="n1", bootstrap=members, cluster_name=name) as node:
            node.apply(commands.put("a", name.encode()), timeout_seconds=30.0)
            node.take_snapshot()
    for name in ("one", "other"):
        assert len(list((tmp_path / f"{name}-snapshots").iterdir())) == 1
        node = RaftNode(
            to_raft_app(KeyValueApp()), store(tmp_path / name), id="n1", bootstrap=members, cluster_name=name
        )
        with node:
            assert value(node) == name.encode()
