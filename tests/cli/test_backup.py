"""A running cluster is backed up under load, and a new one is made of the backup."""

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
from geraft.client import Client, gateway
from geraft.core.entries import EntryId
from geraft.core.membership import initial_cluster_id, is_founded_by
from geraft.kv import KeyValueApp, decode_pairs, decode_value, get, list_pairs, put
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.sessions import SessionTable
from geraft.storage import SqliteStorage
from geraft.testing.cluster import PATIENT, NodeProcess, free_addresses, wait_until, write_surely

pytestmark = pytest.mark.slow  # real nodes


@pytest.fixture
def geraft(monkeypatch: pytest.MonkeyPatch) -> Command:
    """The command, in this process. It waits for a node that stands still, as one may on a busy machine."""
    monkeypatch.setattr(gateway, "PROBE_SECONDS", 20.0)
    return run_here


def pairs(client: Client) -> dict[str, bytes]:
    return dict(decode_pairs(client.read(list_pairs(""), timeout_seconds=30)))


def test_what_was_answered_before_a_backup_is_there_after_a_restore(geraft: Command, tmp_path: Path) -> None:
    """The new cluster's nodes have stores of different kinds."""
    file = tmp_path / "backup"
    with ForkedCluster(3, tmp_path, options=PATIENT) as old, Client(old.addresses, timeout_seconds=20) as client:
        before = {f"before-{number}": b"%d" % number for number in range(50)}
        for key, value in before.items():
            write_surely(client, key, value)
        stopping = threading.Event()
        written: list[str] = []

        def write() -> None:
            while not stopping.is_set():
                key = f"during-{len(written)}"
                write_surely(client, key, b"x")  # until it is known to be there: the backup may hold it
                written.append(key)

        writer = threading.Thread(target=write)
        writer.start()
        done = geraft("backup", str(file), "--seeds", old.members["n2"])
        stopping.set()
        writer.join(30)
        assert done.returncode == 0, done.stderr
        assert "from n" in done.stdout and "after entry" in done.stdout
        write_surely(client, "after", b"too late")
        assert len(written) > 0

        # The old cluster still runs when the new one is made, under the same names.
        members = dict(zip(old.members, free_addresses(3), strict=True))
        bootstrap = ("--bootstrap", ",".join(f"{id}={address}" for id, address in members.items()))
        nodes = []
        for id, storage in zip(members, ["sqlite", "file", "sqlite"], strict=True):
            place = tmp_path / "new" / id
            done = geraft("restore", str(file), "--id", id, "--data-dir", str(place), *bootstrap, "--storage", storage)
            assert done.returncode == 0, done.stderr
            serve = ["--id", id, "--data-dir", str(place), "--storage", storage, "--log-level", "info"]
            if id == "n1":
                serve += bootstrap  # as a service's unit file says at each start
            nodes.append(NodeProcess(id, [*serve, *PATIENT], tmp_path / f"new-{id}.log"))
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


def test_a_damaged_file_and_a_directory_in_use_are_refused(geraft: Command, tmp_path: Path) -> None:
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
        assert done.returncode == 1 and ("damaged" in done.stderr or "no backup" in done.stderr), (name, done.stderr)
        assert_one_line(done.stderr)
        assert not (tmp_path / "new").exists()
    assert f"file://{tmp_path} for the newest" in geraft("restore", str(tmp_path), *one).stderr
    os.mkfifo(tmp_path / "pipe")
    writer = threading.Thread(target=(tmp_path / "pipe").write_bytes, args=(whole,), daemon=True)
    writer.start()
    assert "write it into a file first" in geraft("restore", str(tmp_path / "pipe"), *one).stderr
    done = geraft("restore", str(file), "--id", "n1", "--data-dir", str(tmp_path / "n1"), "--bootstrap", "n1=h:1")
    assert done.returncode == 1 and "never written over another's" in done.stderr
    assert geraft("restore", str(file), *one[2:], "--id", "n9").returncode == 2
    assert geraft("restore", str(file), *one).returncode == 0
    with closing(SqliteStorage(tmp_path / "new" / "log.db")) as restored:
        (snapshot,) = restored.open().snapshots
    assert not len(SessionTable.decode(snapshot.sessions)), "a session of the old cluster is none of the new one"


def backup_of(snapshot: pb.Snapshot, body: bytes = b"", cluster_id: str = "c", node_id: str = "n") -> bytes:
    snapshot.size_bytes, snapshot.checksum = len(body), crc32(body)
    head = pb.BackupHead(snapshot=snapshot, cluster_id=cluster_id, node_id=node_id).SerializeToString()
    return MAGIC + HEAD.pack(len(head), crc32(head)) + head + body


def snapshot_of(term: int = 1, index: int = 5) -> pb.Snapshot:
    members = pb.Configuration(voters=[pb.Member(id="n", address="h:1", store_id="s")])
    return pb.Snapshot(
        last_entry=pb.EntryId(term=term, index=index), configuration=members, configuration_index=min(index, 1)
    )


@pytest.mark.parametrize(
    ("made", "sentence"),
    [
        (backup_of(snapshot_of(index=2**64 - 1)), "no backup that geraft has made"),
        (backup_of(snapshot_of(index=2**63 - 1)), "no backup that geraft has made"),
        (backup_of(snapshot_of(term=2**64 - 1)), "no backup that geraft has made"),
        (backup_of(snapshot_of(0, 0)), "no backup that geraft has made"),
        (backup_of(pb.Snapshot(last_entry=pb.EntryId(term=1, index=5), configuration_index=1)), "without voters"),
        (backup_of(snapshot_of(), b"\xffgarbage"), "the app can't take the state"),
        (backup_of(snapshot_of(), cluster_id="\x1b[31m"), "no backup that geraft has made"),
        (backup_of(snapshot_of(), node_id="../../x\n"), "no backup that geraft has made"),
        (MAGIC + HEAD.pack(2**32 - 1, 0) + b"x", "damaged"),
    ],
    ids=["index 2^64-1", "index 2^63-1", "term 2^64-1", "zero", "no members", "state", "cluster", "node", "length"],
)
def test_what_geraft_did_not_write_is_refused_before_anything_is_made(
    geraft: Command, tmp_path: Path, made: bytes, sentence: str
) -> None:
    (tmp_path / "file").write_bytes(made)
    place = tmp_path / "new"
    one = ("--id", "n1", "--data-dir", str(place), "--bootstrap", "n1=127.0.0.1:1")
    done = geraft("restore", str(tmp_path / "file"), *one)
    assert done.returncode == 1 and sentence in done.stderr
    assert_one_line(done.stderr)
    assert "\x1b" not in done.stderr and not place.exists()


def test_the_root_of_a_volume_is_filled_and_one_that_was_cut_short_is_done_again(
    geraft: Command, tmp_path: Path
) -> None:
    """The highest term that a cluster has reached is none of the new one's: it begins low."""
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
    assert again.returncode == 1 and "never written over another's" in again.stderr


def test_a_file_is_replaced_only_if_that_is_asked_for(geraft: Command, tmp_path: Path) -> None:
    """And what lies beside it under a name that a backup might use is left alone."""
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
        assert not (tmp_path / "kept").exists(), "who names a directory wants no file of that name"
    assert file.read_bytes().startswith(MAGIC) and file.stat().st_mode & 0o777 == 0o600
    assert other.read_text() == "keep me"


def test_a_backup_that_can_not_be_had_leaves_no_file(geraft: Command, tmp_path: Path) -> None:
    with ForkedCluster(1, tmp_path) as old:
        never = geraft("backup", str(tmp_path / "file"), "--node", "127.0.0.1:9", "--timeout", "2")
        assert never.returncode == 1
        assert_one_line(never.stderr)
        assert list(tmp_path.glob("file*")) == []
        assert old.addresses


def value_in(place: Path, key: str) -> bytes | None:
    """What a node that starts there says."""
    with RaftNode(to_raft_app(KeyValueApp()), SqliteStorage(place / "log.db"), id="n1") as node:
        node.wait_for_leader(30)
        return decode_value(node.read(get(key), timeout_seconds=30))


def test_backups_are_kept_below_a_url_and_brought_back_as_of_any_time(geraft: Command, tmp_path: Path) -> None:
    """From a backup alone, and from one with the log that goes on from there. A session goes over its end."""
    url = f"file://{tmp_path}/backups"

    def restored(name: str, *options: str) -> bytes | None:
        one = ("--id", "n1", "--data-dir", str(tmp_path / name), "--bootstrap", f"n1={free_addresses(1)[0]}")
        done = geraft("restore", url, *one, *options)
        assert done.returncode == 0, done.stderr
        again = geraft("restore", url, *one, "--if-empty")
        assert again.returncode == 0 and "stays as it is" in again.stdout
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
        assert "deleted" in done.stdout and len(list((tmp_path / "backups").iterdir())) == 2
    data = str(tmp_path / "n1")
    assert restored("newest") == b"3"
    assert restored("before", "--at", times[1]) == b"2"
    assert restored("between", "--log", data, "--at", times[3]) == b"4"
    assert restored("end", "--log", data) == b"5"
    one = ("--id", "n1", "--data-dir", str(tmp_path / "no"), "--bootstrap", "n1=127.0.0.1:1")
    for wrong, why in (
        (("--at", times[0]), "no backup of"),
        (("--log", str(tmp_path / "newest")), "of another cluster"),
        (("--at", "yesterday"), "is no time such as"),
    ):
        done = geraft("restore", url, *one, *wrong)
        assert done.returncode and why in done.stderr, done.stderr
        assert not (tmp_path / "no").exists()


def test_a_schedule_bears_a_cluster_that_is_away(tmp_path: Path) -> None:
    """It fails, says so, and makes a backup as soon as there is something to back up."""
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


def test_an_encrypted_backup_is_worth_something_to_who_has_the_key(geraft: Command, tmp_path: Path) -> None:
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
    assert "is encrypted: name the file with its key by --key-file" in geraft(*restore).stderr
    wrong = tmp_path / "wrong.key"
    wrong.write_text("0c" * 32)
    assert "a key that is not among those given" in geraft(*restore, "--key-file", str(wrong)).stderr
    taken = geraft(restore[0], str(forged), *restore[2:], "--key-file", str(new))
    assert "is not encrypted, so anybody may have made it" in taken.stderr
    assert geraft(*restore, "--key-file", str(new)).returncode == 0
    wrong.write_text("0c" * 31)  # told before anybody is asked
    assert "each must have 32 bytes" in geraft("backup", "x", "--seeds", address, "--key-file", str(wrong)).stderr
    app = to_raft_app(KeyValueApp())
    with RaftNode(app, SqliteStorage(tmp_path / "n1" / "log.db"), id="n1") as node:
        assert decode_value(node.read(get("color"), timeout_seconds=30)) == b"a secret"
