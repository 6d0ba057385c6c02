"""The audit trail of a real node."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

geraft_audit = pytest.importorskip("geraft_audit", reason="make .venv/dev installs it")

import geraft  # noqa: E402
from geraft import Client, LogTime, MemoryStorage, RaftNode, SqliteStorage, signals  # noqa: E402
from geraft.feeds import Compacted, FeedItem  # noqa: E402
from geraft.kv import KeyValueApp, put  # noqa: E402
from geraft.pages.commands import Kind, encode_request  # noqa: E402
from geraft.simple import MemoryRepository, to_raft_app  # noqa: E402
from geraft.testing.certificates import Certificates  # noqa: E402
from geraft.testing.cluster import free_addresses, wait_until  # noqa: E402


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Path of the trail that the plugin writes."""
    path = tmp_path / "audit.jsonl"
    monkeypatch.setenv("GERAFT_AUDIT_FILE", str(path))
    geraft_audit.connect()
    yield path
    geraft_audit._audit.disconnect()


def test_events_of_a_node_are_recorded(path: Path) -> None:
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    node = RaftNode(app, MemoryStorage(), id="n1", listen="127.0.0.1:0", bootstrap={"n1": "127.0.0.1:0"})
    with node:
        assert node.wait_for_leader(20) == "n1"
        wait_until("the leader is noted", lambda: [line["event"] for line in lines(path)].count("leader_changed") >= 1)
    # Events that began earlier may follow, such as the entry that records the node's store.
    wait_until("the end is noted", lambda: "node_stopping" in [line["event"] for line in lines(path)])
    noted = lines(path)
    assert {line["node"] for line in noted} == {"n1"}
    assert noted[0]["event"] == "node_started"
    (led,) = [line for line in noted if line["event"] == "leader_changed" and line["leader_id"]]
    assert led["leader_id"] == "n1" and led["term"] >= 1
    assert all(datetime.fromisoformat(line["at"]).tzinfo is not None for line in noted)


def test_new_files_are_private_and_existing_ones_keep_their_mode(path: Path) -> None:
    (note, *_) = geraft_audit._audit._receivers.values()
    umask = os.umask(0o022)
    try:
        note(type("Node", (), {"id": "n7"})())
        assert path.stat().st_mode & 0o777 == 0o600
        path.chmod(0o640)  # so that a log collector may read it
        note(type("Node", (), {"id": "n7"})())
        assert path.stat().st_mode & 0o777 == 0o640 and len(lines(path)) == 2
    finally:
        os.umask(umask)


def test_every_signal_of_this_geraft_is_recorded(path: Path) -> None:
    for name in geraft_audit.EVENTS:
        # Called directly: other receivers of the signal rely on all its arguments.
        (receiver,) = [mine for heard, mine in geraft_audit._audit._receivers.items() if heard == name]
        assert receiver in getattr(signals, name).receivers_for(None)
        receiver(type("Node", (), {"id": "n7"})(), index=3, path=path)
    noted = [line for line in lines(path) if line["node"] == "n7"]
    assert [line["event"] for line in noted] == [*geraft_audit.EVENTS]
    assert noted[0]["index"] == 3 and noted[0]["path"] == str(path)


def test_without_a_file_nothing_is_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GERAFT_AUDIT_FILE", raising=False)
    monkeypatch.setattr(geraft_audit, "_audit", None)
    geraft_audit.connect()
    assert geraft_audit._audit is None


def test_attached_process_records_nothing(path: Path, tmp_path: Path) -> None:
    (address,) = free_addresses(1)

    def opened() -> Any:
        return geraft.open(tmp_path / "n1", KeyValueApp, id="n1", members={"n1": address})

    heard: list[Any] = []

    def hear(node: Any, **_: Any) -> None:
        heard.append(node)

    with opened() as owner, opened() as attached:
        assert owner.running and not attached.running
        with signals.configuration_changed.connected_to(hear):
            wait_until("the attached one hears it as well", lambda: attached in heard)
            wait_until("it is noted", lambda: "configuration_changed" in [line["event"] for line in lines(path)])
    events = [json.dumps({**line, "at": ""}) for line in lines(path) if line["event"] == "configuration_changed"]
    assert len(events) == len(set(events))


def trail_of(path: Path, table: str) -> list[dict[str, Any]]:
    if not path.exists():
        return []
    with closing(geraft_audit.Trail(str(path)).open()) as database:
        return list(database.table(table).rows)


@pytest.fixture
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The file with all commands that the plugin writes."""
    monkeypatch.delenv("GERAFT_AUDIT_FILE", raising=False)
    monkeypatch.setenv("GERAFT_AUDIT_DB", str(tmp_path / "audit.db"))
    geraft_audit.connect()
    yield tmp_path / "audit.db"
    geraft_audit._audit.disconnect()


def node_in(directory: Path, address: str) -> RaftNode:
    storage = SqliteStorage(directory / "log.db")
    return RaftNode(to_raft_app(KeyValueApp()), storage, id="n1", listen=address, bootstrap={"n1": address})


def test_every_command_is_found_by_its_words_after_a_restart(database: Path, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    for number in range(2):
        with node_in(tmp_path, address) as node:
            node.apply(put(f"color{number}", b"green"), timeout_seconds=30.0)
            node.apply(b"\xff\x00", timeout_seconds=30.0)
            wait_until(
                "all is written down", lambda number=number: len(trail_of(database, "commands")) == 2 * number + 2
            )
    rows = trail_of(database, "commands")
    assert [row["command"] for row in rows] == ["put color0 green", "ff00", "put color1 green", "ff00"]
    assert [row["entry"] for row in rows] == sorted({row["entry"] for row in rows})
    assert all(datetime.fromisoformat(row["at"]).tzinfo is not None for row in rows)
    assert trail_of(database, "gaps") == []
    assert database.stat().st_mode & 0o777 == 0o600, "it holds all that was ever written"
    assert "node_started" in {row["event"] for row in trail_of(database, "events")}
    found = CliRunner().invoke(geraft_audit.verb, ["--db", str(database), "color1"])
    assert found.exit_code == 0, found.output
    assert found.output.strip().endswith("put color1 green") and "color0" not in found.output


def test_refusal_takes_one_line(tmp_path: Path) -> None:
    """The refusal may quote a visitor, whose line breaks must not start new lines."""
    with closing(geraft_audit.Trail(str(tmp_path / "audit.db")).open()) as database:
        row = {"cluster": "c", "generation": 0, "entry": 1, "term": 1, "at": "now", "command": "pay"}
        database.table("commands").insert(row | {"refused": "no account bob\nnow  2  pay eve\x1b[2J"})
    found = CliRunner().invoke(geraft_audit.verb, ["--db", str(tmp_path / "audit.db")])
    assert found.output == r"now  1  pay  refused: no account bob\nnow  2  pay eve\x1b[2J" + "\n"


@pytest.mark.slow  # starts a program with many imports
def test_search_in_another_file_fails_without_a_change(tmp_path: Path) -> None:
    """For example the log of a node, in which the command once created its tables."""
    text, log = tmp_path / "text", tmp_path / "log.db"
    text.write_text("no database")
    with closing(sqlite3.connect(log)) as store:
        store.execute("create table log (first_index)")
    for other in (text, log):
        before = other.read_bytes()
        found = CliRunner().invoke(geraft_audit.verb, ["--db", str(other)])
        assert (found.exit_code, "can't be read as an audit trail" in found.output) == (2, True), found.output
        assert other.read_bytes() == before


@pytest.mark.slow
def test_datasette_shows_the_commands_while_the_node_runs(database: Path, tmp_path: Path) -> None:
    pytest.importorskip("datasette")
    (address,) = free_addresses(1)
    with node_in(tmp_path, address) as node:
        for name in ("color", "size"):
            node.apply(put(name, b"green"), timeout_seconds=30.0)
        wait_until("both are written down", lambda: len(trail_of(database, "commands")) == 2)
        page = f"/{database.stem}/commands.json?_search=color&_shape=array"
        command = [sys.executable, "-m", "datasette", str(database), "--get", page]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert [row["command"] for row in json.loads(done.stdout)] == ["put color green"]


def test_operations_of_admins_are_recorded(database: Path, tmp_path: Path) -> None:
    pytest.importorskip("cryptography", reason="the extra tls of geraft brings it")
    certificates = Certificates(tmp_path / "certificates")
    (address,) = free_addresses(1)
    storage = SqliteStorage(tmp_path / "log.db")
    ours = {"id": "n1", "listen": address, "bootstrap": {"n1": address}, "tls": certificates.tls("n1")}
    with (
        RaftNode(to_raft_app(KeyValueApp()), storage, **ours),
        Client(address, 30.0, tls=certificates.client("admin")) as ann,
    ):
        ann.set_access("web", write=["orders/"])
        b"".join(ann.backup().pieces)
        wait_until("both are written down", lambda: len(trail_of(database, "acts")) == 2)
    made, taken = trail_of(database, "acts")
    assert made["who"] == taken["who"] == "client admin with the role admin"
    assert made["did"] == "made a rule: web may write 'orders/'"
    assert taken["did"].startswith("took a backup of n1 as of entry ")
    assert made["entry"] < taken["entry"] and datetime.fromisoformat(made["at"]).tzinfo is not None
    assert trail_of(database, "commands") == []


def item(index: int, unix_seconds: float) -> FeedItem:
    return FeedItem(index, 1, LogTime(0.0, unix_seconds), b"command %d" % index, None)


def test_transaction_of_a_database_is_one_row(tmp_path: Path) -> None:
    trail = geraft_audit.Trail(str(tmp_path / "audit.db"))
    kinds = (Kind.ACQUIRE, Kind.STAGE, Kind.RENEW, Kind.COMMIT)
    commands = [encode_request(kind, "shop", body=bytes(100)) for kind in kinds]
    with closing(trail.open()) as found:
        trail.write(found, "c", [item(index, 0.0)._replace(command=each) for index, each in enumerate(commands)])
        assert [row["command"] for row in found.table("commands").rows] == ["database shop: commit (125 bytes)"]


def test_old_commands_are_deleted_and_gaps_recorded(tmp_path: Path) -> None:
    trail = geraft_audit.Trail(str(tmp_path / "audit.db"), days=1, rows_max=3)
    now = time.time()
    with closing(trail.open()) as found:
        trail.write(found, "c", [Compacted(7)])
        trail.write(found, "c", [item(8, now - 100_000), *(item(index, now) for index in range(9, 15))])
        trail.write(found, "c", [item(14, now), item(15, now)])  # the last items may be delivered twice
        trail.prune(found)
        assert [row["entry"] for row in found.table("commands").rows] == [13, 14, 15]
        assert [row["up_to"] for row in found.table("gaps").rows] == [7]
        assert [row["entry"] for row in found.table("commands").search("command 14", quote=True)] == [14]
        assert list(found.table("commands").search("command 9", quote=True)) == []


def test_failed_batch_leaves_no_rows(tmp_path: Path) -> None:
    trail = geraft_audit.Trail(str(tmp_path / "audit.db"))
    with closing(trail.open()) as found:
        with pytest.raises(OverflowError):
            trail.write(found, "c", [item(1, time.time()), Compacted(2**64)])
        assert list(found.table("commands").rows) == []


def test_several_threads_can_open_a_new_file_at_once(tmp_path: Path) -> None:
    """The nodes of a process do that, each in threads of its own."""
    trail = geraft_audit.Trail(str(tmp_path / "audit.db"))
    together = threading.Barrier(8)

    def begin(number: int) -> None:
        together.wait()
        trail.note("now", f"n{number}", "node_started", "{}")
        with closing(trail.open()) as found:
            trail.write(found, f"c{number}", [item(1, time.time())])

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(begin, range(8)))
    assert {row["node"] for row in trail_of(Path(trail.path), "events")} == {f"n{number}" for number in range(8)}
    assert len(trail_of(Path(trail.path), "commands")) == 8
