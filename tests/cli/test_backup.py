"""geraft backup and restore: a running cluster is backed up, and new clusters are created from the backup."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from zlib import crc32

import pytest
from cli_processes import Command, ForkedCluster, assert_one_line, run_here

from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.cli.backup_files import HEAD, MAGIC
from geraft.client import Client
from geraft.core.entries import EntryId
from geraft.core.membership import initial_cluster_id, is_founded_by
from geraft.kv import KeyValueApp, decode_pairs, decode_value, get, list_pairs, put
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.cluster_state import ClusterState
from geraft.storage import SqliteStorage
from geraft.testing.cluster import NodeProcess, free_addresses, wait_until, write_surely

pytestmark = pytest.mark.slow  # real nodes


@pytest.fixture
def geraft() -> Command:
    """The command in this process."""
    return run_here


def pairs(client: Client) -> dict[str, bytes]:
    return dict(decode_pairs(client.read(list_pairs(""), timeout_seconds=30)))


def test_restore_has_all_writes_acknowledged_before_the_backup(geraft: Command, tmp_path: Path) -> None:
    """The nodes of the new cluster use different log stores."""
    file = tmp_path / "backup"
    with ForkedCluster(3, tmp_path) as old, Client(old.addresses, timeout_seconds=20) as client:
        before = {f"before-{number}": b"%d" % number for number in range(50)}
        for key, value in before.items():
            write_surely(client, key, value)
        stopping = threading.Event()
        written: list[str] = []

        def write() -> None:
            while not stopping.is_set():
                key = f"during-{len(written)}"
                write_surely(client, key, b"x")  # retries until it is acknowledged, as the backup may contain it
                written.append(key)

        writer = threading.Thread(target=write)
        writer.start()
        wait_until("the writer has begun", lambda: written)
        done = geraft("backup", str(file), "--seeds", old.members["n2"])
        stopping.set()
        writer.join(30)
        assert done.returncode == 0, done.stderr
        assert "from n" in done.stdout and "after entry" in done.stdout
        write_surely(client, "after", b"too late")

        # The old cluster still runs when a new one with the same node ids is created.
        members = dict(zip(old.members, free_addresses(3), strict=True))
        bootstrap = ("--bootstrap", ",".join(f"{id}={address}" for id, address in members.items()))
        nodes = []
        for id, storage in zip(members, ["sqlite", "file", "sqlite"], strict=True):
            place = tmp_path / "new" / id
            done = geraft("restore", str(file), "--id", id, "--data-dir", str(place), *bootstrap, "--storage", storage)
            assert done.returncode == 0, done.stderr
            serve = ["--id", id, "--data-dir", str(place), "--storage", storage, "--log-level", "info"]
            if id == "n1":
                serve += bootstrap  # as in a unit file, which passes it at each start
            nodes.append(NodeProcess(id, serve, tmp_path / f"new-{id}.log"))
        try:
            for node in nodes:
                node.start()
            for node in nodes:
                node.wait_until_ready()
            with Client(list(members.values()), timeout_seconds=20) as new:
                held = pairs(new)
                assert {key: held.get(key) for key in before} == before
                assert "after" not in held
                during = [key for key in held if key.startswith("during-")]
                assert sorted(during) == sorted(written[: len(during)]), "a prefix of what was written meanwhile"
                write_surely(new, "goes", b"on")
                nodes[0].kill()
                nodes[0].start()
                nodes[0].wait_until_ready()

                def on_n1() -> dict[str, bytes]:
                    return dict(decode_pairs(new.read(list_pairs(""), "stale", address=members["n1"])))

                wait_until("n1 holds all of it again", lambda: on_n1().get("goes") == b"on")
                assert new.cluster_info().cluster_id != client.cluster_info().cluster_id
        finally:
            for node in nodes:
                node.kill()


def test_restore_rejects_damaged_files_and_existing_nodes(geraft: Command, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    with ForkedCluster(1, tmp_path) as old, Client(old.addresses, timeout_seconds=20, exactly_once=True) as client:
        client.apply(put("a", b"1"))
        assert geraft("backup", str(file), "--seeds", old.members["n1"]).returncode == 0
    whole = file.read_bytes()
    one = ("--id", "n1", "--data-dir", str(tmp_path / "new"), "--bootstrap", "n1=127.0.0.1:1")
    for name, damaged in {
        "torn": whole[:-1],
        "flipped": whole[:-3] + bytes([whole[-3] ^ 1]) + whole[-2:],
        "head": whole[:30] + bytes([whole[30] ^ 1]) + whole[31:],
        "another": b"PK" + whole,
        "empty": b"",
    }.items():
        (tmp_path / name).write_bytes(damaged)
        done = geraft("restore", str(tmp_path / name), *one)
        assert done.returncode == 1 and ("damaged" in done.stderr or "not a backup" in done.stderr), (name, done.stderr)
        assert_one_line(done.stderr)
        assert not (tmp_path / "new").exists()
    assert f"{tmp_path} has no backup" in geraft("restore", str(tmp_path), *one).stderr
    os.mkfifo(tmp_path / "pipe")
    # The writer only opens the pipe: a write would fail whenever the command has closed its end first.
    writer = threading.Thread(target=(tmp_path / "pipe").write_bytes, args=(b"",), daemon=True)
    writer.start()
    assert "write it to a file first" in geraft("restore", str(tmp_path / "pipe"), *one).stderr
    done = geraft("restore", str(file), "--id", "n1", "--data-dir", str(tmp_path / "n1"), "--bootstrap", "n1=h:1")
    assert done.returncode == 1 and "does not overwrite the state of a node" in done.stderr
    assert geraft("restore", str(file), *one[2:], "--id", "n9").returncode == 2
    assert geraft("restore", str(file), *one).returncode == 0
    with closing(SqliteStorage(tmp_path / "new" / "log.db")) as restored:
        (snapshot,) = restored.open().snapshots
    assert not len(ClusterState.decode(snapshot.sessions).sessions), (
        "a session of the old cluster is none of the new one"
    )


def backup_of(
    snapshot: pb.Snapshot, body: bytes = b"", cluster_id: str = "c", node_id: str = "n", level: int = 0
) -> bytes:
    snapshot.size_bytes, snapshot.checksum = len(body), crc32(body)
    sessions = pb.SessionTable(feature_level=level).SerializeToString()
    record = pb.BackupHead(snapshot=snapshot, cluster_id=cluster_id, node_id=node_id, sessions=sessions)
    head = record.SerializeToString()
    return MAGIC + HEAD.pack(len(head), crc32(head)) + head + body


def snapshot_of(term: int = 1, index: int = 5) -> pb.Snapshot:
    members = pb.Configuration(voters=[pb.Member(id="n", address="h:1", store_id="s")])
    return pb.Snapshot(
        last_entry=pb.EntryId(term=term, index=index), configuration=members, configuration_index=min(index, 1)
    )


@pytest.mark.parametrize(
    ("made", "message"),
    [
        (backup_of(snapshot_of(index=2**64 - 1)), "not a valid backup"),
        (backup_of(snapshot_of(index=2**63 - 1)), "not a valid backup"),
        (backup_of(snapshot_of(term=2**64 - 1)), "not a valid backup"),
        (backup_of(snapshot_of(0, 0)), "not a valid backup"),
        (backup_of(pb.Snapshot(last_entry=pb.EntryId(term=1, index=5), configuration_index=1)), "without voters"),
        (backup_of(snapshot_of(), b"\xffgarbage"), "name its app with --app MODULE:CLASS"),
        (backup_of(snapshot_of(), cluster_id="\x1b[31m"), "not a valid backup"),
        (backup_of(snapshot_of(), node_id="../../x\n"), "not a valid backup"),
        (MAGIC + HEAD.pack(2**32 - 1, 0) + b"x", "damaged"),
        (backup_of(snapshot_of(), level=99), "a later release wrote this"),
    ],
    ids=[
        "index 2^64-1",
        "index 2^63-1",
        "term 2^64-1",
        "zero",
        "no members",
        "state",
        "cluster",
        "node",
        "length",
        "feature level",
    ],
)
def test_restore_rejects_forged_backups_and_creates_nothing(
    geraft: Command, tmp_path: Path, made: bytes, message: str
) -> None:
    (tmp_path / "file").write_bytes(made)
    place = tmp_path / "new"
    one = ("--id", "n1", "--data-dir", str(place), "--bootstrap", "n1=127.0.0.1:1")
    done = geraft("restore", str(tmp_path / "file"), *one)
    assert done.returncode == 1 and message in done.stderr
    assert_one_line(done.stderr)
    assert "\x1b" not in done.stderr and not place.exists()


def test_restore_into_a_volume_root_repeats_an_interrupted_one(geraft: Command, tmp_path: Path) -> None:
    """The new cluster begins with a low term, even if the old one has reached the highest one."""
    (tmp_path / "file").write_bytes(backup_of(snapshot_of(term=2**63 - 1)))
    volume = tmp_path / "volume"
    for leftover in ("lost+found", ".restoring/snapshots", "snapshots"):
        (volume / leftover).mkdir(parents=True)
    (volume / "snapshots" / "snapshot-1").write_bytes(b"of a restore that ended before it had moved the log")
    one = ("--id", "n1", "--data-dir", str(volume), "--bootstrap", "n1=127.0.0.1:1")
    done = geraft("restore", str(tmp_path / "file"), *one)
    assert done.returncode == 0, done.stderr
    assert {found.name for found in volume.iterdir()} >= {"lost+found", "snapshots", "log.db"}
    assert not (volume / ".restoring").exists()
    with closing(SqliteStorage(volume / "log.db")) as restored:
        state = restored.open()
    assert (state.last_entry, len(list((volume / "snapshots").iterdir()))) == (EntryId(1, 5), 1)
    assert state.identity is not None
    cluster_id, voters = state.identity.cluster_id, {"n1": "127.0.0.1:1"}
    assert cluster_id != initial_cluster_id(voters), "an old node, or a new one over an empty store, must not join"
    founders = [(voters, ""), (voters, "another"), ({"n1": "127.0.0.1:2"}, "")]
    assert [is_founded_by(cluster_id, *one) for one in founders] == [True, False, False]
    again = geraft("restore", str(tmp_path / "file"), *one)
    assert again.returncode == 1 and "does not overwrite the state of a node" in again.stderr


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
@pytest.mark.parametrize("storage", ["sqlite", "file", "rocksdb"])
def test_commands_of_root_leave_only_files_of_the_owner(geraft: Command, tmp_path: Path, storage: str) -> None:
    if storage == "rocksdb":
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    (tmp_path / "file").write_bytes(backup_of(snapshot_of()))
    place = tmp_path / "n1"
    place.mkdir()
    os.chown(place, 54321, 54321)
    founding = "--id", "n1", "--bootstrap", "n1=127.0.0.1:1", "--storage", storage
    for command in (
        ("restore", str(tmp_path / "file"), "--data-dir", str(place), *founding),
        ("log", "dump", str(place)),
        ("replay", str(place), "geraft.kv:KeyValueApp"),
        ("recover", "--data-dir", str(place), "--yes-i-accept-that-acknowledged-writes-may-be-lost"),
    ):
        done = geraft(*command)
        assert done.returncode == 0, done.stderr
        assert [file for file in place.rglob("*") if file.stat().st_uid != 54321] == [], command
        for lock in place.glob("*.lock"):
            lock.unlink()  # as in a copy of the directory


def test_backup_replaces_a_file_only_with_force(geraft: Command, tmp_path: Path) -> None:
    """A file with the name of the temporary one is not touched."""
    file, other = tmp_path / "backup", tmp_path / "other"
    other.write_text("keep me")
    (tmp_path / "backup.temporary").symlink_to(other)
    file.write_text("of last week")
    with ForkedCluster(1, tmp_path) as old:
        refused = geraft("backup", str(file), "--seeds", old.members["n1"])
        assert refused.returncode == 1 and "--force" in refused.stderr and file.read_text() == "of last week"
        assert geraft("backup", str(file), "--seeds", old.members["n1"], "--force").returncode == 0
        refused = geraft("backup", f"{tmp_path}/kept/", "--seeds", old.members["n1"])
        assert refused.returncode == 2 and f"file://{tmp_path}/kept" in refused.stderr
        assert not (tmp_path / "kept").exists(), "no file is created in place of a directory"
    assert file.read_bytes().startswith(MAGIC) and file.stat().st_mode & 0o777 == 0o600
    assert other.read_text() == "keep me"


def test_failed_backup_leaves_no_file(geraft: Command, tmp_path: Path) -> None:
    with ForkedCluster(1, tmp_path) as old:
        never = geraft("backup", str(tmp_path / "file"), "--node", "127.0.0.1:9", "--timeout", "2")
        assert never.returncode == 1
        assert_one_line(never.stderr)
        assert list(tmp_path.glob("file*")) == []
        assert old.addresses


def value_in(place: Path, key: str) -> bytes | None:
    """Start a node with this data and read the key."""
    with RaftNode(to_raft_app(KeyValueApp()), SqliteStorage(place / "log.db"), id="n1") as node:
        node.wait_for_leader(30)
        return decode_value(node.read(get(key), timeout_seconds=30))


def test_backups_below_a_url_are_restored_to_any_time(geraft: Command, tmp_path: Path) -> None:
    """Restores from a backup alone, and from a backup and the log after it. A session is open during the backups."""
    url = f"file://{tmp_path}/backups"

    def restored(name: str, *options: str) -> bytes | None:
        one = ("--id", "n1", "--data-dir", str(tmp_path / name), "--bootstrap", f"n1={free_addresses(1)[0]}")
        done = geraft("restore", url, *one, *options)
        assert done.returncode == 0, done.stderr
        again = geraft("restore", url, *one, "--if-empty")
        assert again.returncode == 0 and "holds a node already" in again.stdout
        return value_in(tmp_path / name, "a")

    with ForkedCluster(1, tmp_path) as old, Client(old.addresses, timeout_seconds=30, exactly_once=True) as client:
        times = []
        for value in (b"1", b"2", b"3", b"4", b"5"):
            client.apply(put("a", value))
            if value < b"4":
                done = geraft("backup", url, "--keep", "2", "--node", old.members["n1"], "--if-leader")
                assert done.returncode == 0 and "after entry" in done.stdout, done.stderr
            time.sleep(0.01)  # the next write is later
            times.append(datetime.now(UTC).isoformat())
            time.sleep(0.01)
        kept = list((tmp_path / "backups").iterdir())
        assert "deleted" in done.stdout and [one.stat().st_mode & 0o777 for one in kept] == [0o600] * 2
    data = str(tmp_path / "n1")
    assert restored("newest") == b"3"
    assert restored("before", "--at", times[1]) == b"2"
    assert restored("between", "--log", data, "--at", times[3]) == b"4"
    assert restored("end", "--log", data) == b"5"
    one = ("--id", "n1", "--data-dir", str(tmp_path / "no"), "--bootstrap", "n1=127.0.0.1:1")
    for wrong, why in (
        (("--at", times[0]), "no backup of"),
        (("--log", str(tmp_path / "newest")), "belongs to another cluster"),
        (("--at", "yesterday"), "is not a time such as"),
    ):
        done = geraft("restore", url, *one, *wrong)
        assert done.returncode and why in done.stderr, done.stderr
        assert not (tmp_path / "no").exists()


def test_scheduled_backup_continues_after_an_outage(tmp_path: Path) -> None:
    """A failed backup is reported, and the next one is made once the cluster runs."""
    (address,) = free_addresses(1)
    url, said = f"file://{tmp_path}/backups", tmp_path / "said"
    with said.open("w") as out:
        command = [sys.executable, "-m", "geraft", "backup", url, "--every", "1", "--node", address]
        schedule = subprocess.Popen(command, stdout=out, stderr=out)
    try:
        wait_until("it has failed", lambda: said.read_text().startswith("geraft: "), 60)
        with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
            node.apply(put("a", b"1"), timeout_seconds=60)
            wait_until("there is a backup", lambda: [*(tmp_path / "backups").glob("*.geraft")], 60)
    finally:
        schedule.kill()
        schedule.wait(30)


def test_encrypted_backup_needs_its_key(geraft: Command, tmp_path: Path) -> None:
    pytest.importorskip("cryptography")
    (address,) = free_addresses(1)
    old, new, file = tmp_path / "old.key", tmp_path / "new.key", tmp_path / "backup"
    old.write_text("0a" * 32)
    new.write_text(f"{'0b' * 32}\n{'0a' * 32}\n")
    with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        node.apply(put("color", b"a secret"), timeout_seconds=30)
        done = geraft("backup", str(file), "--seeds", address, "--key-file", str(old))
        assert done.returncode == 0, done.stderr
        forged = tmp_path / "forged"
        assert geraft("backup", str(forged), "--seeds", address).returncode == 0
    assert b"secret" not in file.read_bytes() and b"color" not in file.read_bytes()
    restore = ("restore", str(file), "--id", "n1", "--data-dir", str(tmp_path / "n1"), "--bootstrap", f"n1={address}")
    assert "is encrypted: pass the file that holds its key to --key-file" in geraft(*restore).stderr
    wrong = tmp_path / "wrong.key"
    wrong.write_text("0c" * 32)
    assert "a key that is not among those given" in geraft(*restore, "--key-file", str(wrong)).stderr
    taken = geraft(restore[0], str(forged), *restore[2:], "--key-file", str(new))
    assert "is not encrypted, so it may be forged" in taken.stderr
    assert geraft(*restore, "--key-file", str(new)).returncode == 0
    wrong.write_text("0c" * 31)  # reported before a node is contacted
    assert "each must have 32 bytes" in geraft("backup", "x", "--seeds", address, "--key-file", str(wrong)).stderr
    app = to_raft_app(KeyValueApp())
    with RaftNode(app, SqliteStorage(tmp_path / "n1" / "log.db"), id="n1") as node:
        assert decode_value(node.read(get("color"), timeout_seconds=30)) == b"a secret"
