"""Stores written by an earlier release open with their whole content (stores/README.md)."""

from __future__ import annotations

import json
import shutil
import signal
import sqlite3
import struct
import sys
import tarfile
import tomllib
from collections.abc import Mapping
from contextlib import closing, nullcontext
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest
from released import Export, run

from geraft import FileRepository, FileStorage, SqliteStorage
from geraft.backups.joints import Stamp
from geraft.backups.location import BackupDirectory, index_in, time_in
from geraft.backups.segments import decode_segment
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import EntryBatch, EntryKind, EntryTime
from geraft.errors import ConfigError, StorageCorrupt, StorageError
from geraft.frameworks.own_class import check_default_class
from geraft.pages.files.names import FileKind, data_path, find_files
from geraft.pages.files.roots import Root, RootRecord
from geraft.pages.snapshots.checkpoint_file import CheckpointFiles
from geraft.pages.snapshots.references import split_reference
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.encoding import decode_level
from geraft.runtime import clock_anchor
from geraft.runtime.commit_record import CommitRecord
from geraft.storage import StoredState
from geraft.storage.copy_tags import tags_of_id
from geraft.storage.lease_file import FORMAT, HEADER, LeaseFile, clear_lease_file
from geraft.storage.newcomer_mark import LearnerMark, NewcomerMark
from geraft.storage.segment import SEAL_BYTES
from geraft.testing.fork_server import run_script

pytestmark = pytest.mark.slow

STORES = Path(__file__).parent / "stores"
RELEASES = sorted(path.name.removesuffix(".tar.xz") for path in STORES.glob("*.tar.xz"))
COMMITS = list(tomllib.loads((STORES.parent / "releases.toml").read_text()).values())
"""The commits of the releases, from the oldest to the newest."""
FROM_0_7_0 = [pytest.param("a900b93", marks=pytest.mark.extended), "cc549f3"]
"""The releases from 0.7.0 on, as parameters of tests. CI takes only the newest."""
FROM_0_6_0 = [pytest.param("d450a23", marks=pytest.mark.extended), *FROM_0_7_0]
CLASSES = {"objects": "Bank", "outcomes": "Till", "subclass": "Stall", "variables": "Shop"}
CLASSES |= {"declared_variables": "Depot", "declared_from_start": "Depot"}
"""The parts whose logs end with calls of a user's class, and the name of that class."""
REFUSALS = {
    "variables": "ConfigError: the snapshot has the global variable or class attribute",
    "declared_variables": "ConfigError: Depot has replicated_variables",
    "declared_from_start": "ConfigError: Depot has replicated_variables",
}
"""The parts whose classes have variables, with the error for the unchanged class. Only a snapshot opens them."""
READ = """
import json, sys
from pathlib import Path
import stored_data
part, directory = sys.argv[1], Path(sys.argv[2])
held = json.loads((directory.parent / "held.json").read_text())[part]
print(json.dumps(getattr(stored_data, f"read_{part}")(directory, held), default=repr))
"""


@cache
def held_by(release: str) -> dict[str, Any]:
    """Return what each part of a release must hold."""
    with tarfile.open(STORES / f"{release}.tar.xz") as archive:
        held: Any = archive.extractfile(next(one for one in archive if one.name == "held.json"))
        return json.load(held)


def parts() -> list[tuple[str, str]]:
    return [(release, part) for release in RELEASES for part in held_by(release)]


def unpack(release: str, part: str, directory: Path) -> Any:
    """Unpack one part of a release into a subdirectory of its name, and return what the part must hold."""
    with tarfile.open(STORES / f"{release}.tar.xz") as archive:
        archive.extractall(directory, (one for one in archive if one.name.partition("/")[0] in ("held.json", part)))
    return held_by(release)[part]


def read(part: str, directory: Path, programs: Path = STORES, prelude: str = "") -> dict[str, Any]:
    """Return what the present code finds in a part.

    programs: the directory of stored_data.py and its classes. prelude: code that the process runs first.
    """
    done = run_script(prelude + READ, [part, str(directory / part)], python_path=[programs], timeout_seconds=240)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_all_releases_have_stores() -> None:
    assert set(COMMITS) <= set(RELEASES)
    assert {("f8d2845", "databases"), ("f8d2845", "models")} <= set(parts())
    assert {part for release, part in parts() if release == "2957283"} == {
        *(part for release, part in parts() if release == "f8d2845"),
        *("outcomes", "uploads", "continuous_backup", "encrypted_backup"),
    }
    assert {part for release, part in parts() if release == "5eb6709"} == {
        *(part for release, part in parts() if release == "2957283"),
        "three_voters",
    }
    assert {part for release, part in parts() if release == "d450a23"} == {
        *(part for release, part in parts() if release == "5eb6709"),
        *("variables", "caches", "learner", "own_class"),
    }
    assert {part for release, part in parts() if release == "a900b93"} == {
        *(part for release, part in parts() if release == "d450a23"),
        *("declared_variables", "declared_from_start", "commit_record", "spared_snapshots"),
        *("deferred_vote", "superseded_voter", "addresses", "backup_settings"),
    }
    assert set(held_by("cc549f3")) == {
        *held_by("a900b93"),
        *("level_7", "subclass", "checkpoint", "app_record", "quarantine", "copy_tags", "pickles"),
    }


def tier_of(release: str, part: str) -> list[pytest.MarkDecorator]:
    """CI opens the data of all releases, except costly repetitions."""
    repetitions = {("72b142d", "cluster"), ("f8d2845", "cluster"), ("f8d2845", "groups"), ("f8d2845", "models")}
    repetitions |= {
        (earlier, repeated)
        for earlier in ("2957283", "5eb6709")
        for repeated in ("cluster", "groups", "models", "outcomes", "continuous_backup", "encrypted_backup")
    }
    repetitions |= {("5eb6709", repeated) for repeated in ("sql", "databases", "uploads")}
    repetitions |= {
        ("d450a23", repeated)  # its continuous backup is no repetition, because the segments have no joints
        for repeated in (
            *("cluster", "groups", "sql", "databases", "models", "outcomes", "uploads", "encrypted_backup"),
            *("three_voters", "caches", "learner", "own_class"),
        )
    }
    repetitions |= {
        ("a900b93", repeated)
        for repeated in held_by("a900b93")
        if repeated not in ("structures", "objects", "declared_variables", "continuous_backup")
    }
    return [pytest.mark.extended] if (release, part) in repetitions else []


@pytest.mark.parametrize(
    ("release", "part"), [pytest.param(*each, marks=tier_of(*each)) for each in parts() if each[1] not in REFUSALS]
)
def test_data_of_an_earlier_release_is_complete(release: str, part: str, tmp_path: Path) -> None:
    if part == "cluster":
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
        if sys.platform != "linux":
            pytest.skip("RocksdbStorage needs Linux")
    held = unpack(release, part, tmp_path)
    accepts = f"import os; os.environ['GERAFT_ACCEPT_EDITS'] = {CLASSES[part]!r}" if part in CLASSES else ""
    for life, prelude in (("first", accepts), ("second", "")):  # the second time the store has the present format
        assert read(part, tmp_path, prelude=prelude) == held, f"in its {life} life"
        if part in ("structures", "sql", "objects"):
            assert stored_level(tmp_path / part / "n1") == FEATURE_LEVEL


SNAPSHOT = """
import importlib, sys, geraft
programs, name, node = sys.argv[1:]
sys.path.append(programs)
kind = getattr(importlib.import_module(name.lower()), name)
with geraft.open(node, kind, id="n1", listen="127.0.0.1:0") as opened:
    opened.node.wait_for_leader(60)
    opened.node.read_index()
    opened.node.take_snapshot()
"""


@pytest.mark.parametrize(
    ("release", "part"),
    [
        pytest.param(release, part, marks=[] if release == COMMITS[-1] else [pytest.mark.extended])
        for release, part in parts()
        if part in CLASSES
    ],
)
def test_stored_calls_are_refused_until_their_release_has_made_a_snapshot(
    release: str, part: str, tmp_path: Path, export: Export
) -> None:
    held, node = unpack(release, part, tmp_path), tmp_path / part / "n1"
    with pytest.raises(AssertionError, match=REFUSALS.get(part, "ClassEdited: .*GERAFT_ACCEPT_EDITS")):
        read(part, tmp_path)
    programs = shutil.copytree(STORES, tmp_path / "programs", ignore=shutil.ignore_patterns("*.xz", "__pycache__"))
    release = "cc549f3" if release == "614f0cd" else release  # the refused start has migrated the log of 0.1.0
    run(export(release, "geraft"), "-c", SNAPSHOT, programs, CLASSES[part], node)
    shutil.copytree(STORES / "converted", programs, dirs_exist_ok=True)
    for life in ("first", "second"):
        assert read(part, tmp_path, programs) == held, f"in its {life} life"
        assert stored_level(node) == FEATURE_LEVEL


@pytest.mark.parametrize("release", ["f8d2845", "2957283"])
def test_stored_databases_have_page_stores_a_snapshot_and_later_commits(release: str, tmp_path: Path) -> None:
    unpack(release, "databases", tmp_path)
    node = tmp_path / "databases" / "n1"
    snapshot = max(node.glob("snapshots/snapshot-*"))
    assert b"geraft databases 1" in snapshot.read_bytes()
    is_ahead = {}
    for store in find_files(str(node / "databases")):
        if not store.path.endswith(".pages"):
            continue
        with closing(sqlite3.connect(store.path)) as pages:
            (index,) = pages.execute("SELECT entry_index FROM head").fetchone()
        is_ahead[store.name] = index > int(snapshot.name.removeprefix("snapshot-"))
    assert is_ahead == {"default": True, "Archive": False, "late": True}


@pytest.mark.parametrize("release", [pytest.param("f8d2845", marks=pytest.mark.extended), "2957283"])
def test_lost_commits_of_a_database_are_noticed(release: str, tmp_path: Path) -> None:
    held = unpack(release, "databases", tmp_path)
    wal = tmp_path / "databases" / "n1" / "log.db-wal"
    content = wal.read_bytes()
    wal.write_bytes(content[: content.index(b"after the snapshot")])  # the only row of the database `late`
    found = read("databases", tmp_path)
    assert found["backup"] == held["backup"]
    for how in ("with its page stores", "from snapshot and log"):
        assert {name for name in held[how] if found[how][name] != held[how][name]} == {"late", "beside"}


def kinds_of_files(node: Path) -> set[FileKind]:
    return {found.kind for found in find_files(str(node / "databases"))}


@pytest.mark.parametrize("is_damaged", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_page_store_of_format_2_is_replaced_also_if_it_is_damaged(is_damaged: bool, tmp_path: Path) -> None:
    held, node = unpack("2957283", "uploads", tmp_path), tmp_path / "uploads" / "n1"
    (store,) = node.glob("databases/*.pages")
    with closing(sqlite3.connect(store, isolation_level=None)) as pages:
        pages.execute("UPDATE head SET seal = seal + ?", (is_damaged,))
    assert read("uploads", tmp_path) == held
    assert kinds_of_files(node) == {FileKind.ROOT, FileKind.DATA}


@pytest.fixture(params=["5eb6709", *FROM_0_6_0])
def release_of_voter(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(params=["n1", "n2", "n3"])
def voter(request: pytest.FixtureRequest, release_of_voter: str, tmp_path: Path) -> Path:
    """The directory of each of the three voters that a release has written."""
    unpack(release_of_voter, "three_voters", tmp_path)
    return tmp_path / "three_voters" / request.param


def stored_state(node: Path) -> StoredState:
    with closing(SqliteStorage(str(node / "log.db"))) as storage:
        return storage.open()


def batches_after_snapshots(node: Path) -> list[EntryBatch]:
    with closing(SqliteStorage(str(node / "log.db"))) as storage:
        state = storage.open()
        first_index = max((snapshot.index for snapshot in state.snapshots), default=0) + 1
        return storage.read(first_index, state.last_entry.index, 2**30) if first_index <= state.last_entry.index else []


def stored_level(node: Path) -> int:
    """Return the feature level after the last entry of a log."""
    levels = [ClusterState.decode(snapshot.sessions).feature_level for snapshot in stored_state(node).snapshots]
    raising = [batch for batch in batches_after_snapshots(node) if batch.kind is EntryKind.LEVEL]
    return max(levels + [decode_level(batch.commands[-1]) for batch in raising])


def newest_root(node: Path, name: str) -> Root:
    stored = (node / "databases" / f"{name}.0.pages").read_bytes()
    record = RootRecord.decode(stored)
    assert record is not None and b"geraft pages 3\n" in stored
    return record.root


def roots_of_snapshots(node: Path) -> list[Mapping[str, Root]]:
    """Return the roots in each snapshot, from the oldest to the newest. Fails for a full snapshot."""
    repository = FileRepository(node / "snapshots")
    references = [split_reference(repository.open(index))[0] for index in sorted(repository.indexes())]
    assert None not in references
    return [reference.roots for reference in references if reference is not None]


def test_stored_voter_has_page_files_that_cleaning_has_emptied(voter: Path) -> None:
    """One cleaned file is deleted. Another one remains, because the older snapshot needs it."""
    deleted = json.loads((voter.parents[1] / "held.json").read_text())["three_voters"]["deleted files"]
    assert [(voter.parent / path).exists() for path in deleted if path.startswith(voter.name)] == [False]
    (cleaned,) = roots_of_snapshots(voter)[0]["default"].sizes
    (active,) = newest_root(voter, "default").sizes
    assert cleaned != active
    for file in (cleaned, active):  # the row was written once, to the deleted file
        content = Path(data_path(str(voter / "databases" / "default"), file)).read_bytes()
        assert content.count(b"only cleaning moves this row") == 1


def test_stored_voter_has_reference_snapshots_a_cut_log_and_later_commits(voter: Path) -> None:
    """So the page files are the only source of the first rows, and a node that opens whole has read them."""
    state, (older, newer) = stored_state(voter), roots_of_snapshots(voter)
    assert [len(snapshot.configuration.voters) for snapshot in state.snapshots] == [3, 3]
    assert older.keys() == newer.keys() == {"default", "Archive"}
    assert state.base.index >= older["Archive"].head.entry_index > 0
    for name in ("default", "late"):
        assert newest_root(voter, name).head.entry_index > state.snapshots[-1].last_entry.index


def test_stored_voter_has_read_leases_in_its_log_and_its_snapshot(voter: Path) -> None:
    state = stored_state(voter)
    assert [configuration.has_read_leases for _, configuration in state.configurations] == [False, True]
    assert [snapshot.configuration.has_read_leases for snapshot in state.snapshots] == [False, True]


@pytest.mark.parametrize("release_of_voter", ["5eb6709"])
def test_stored_lease_file_of_format_1_is_no_lease(voter: Path) -> None:
    path = voter / "log.db.lease"
    content = path.read_bytes()
    until_seconds, _, database_index, _ = struct.unpack_from("<dQQQ", content)
    assert len(content) == 128 and until_seconds > 0
    assert newest_root(voter, "default").head.entry_index <= database_index <= stored_state(voter).last_entry.index
    with pytest.raises(OSError, match="names no lease memory"):
        LeaseFile(str(path))


@pytest.mark.parametrize("release_of_voter", FROM_0_6_0)
def test_stored_lease_file_of_format_2_is_no_lease_and_is_cleared_whole(voter: Path) -> None:
    path = voter / "log.db.lease"
    format_number, inode, token = HEADER.unpack(path.read_bytes())
    assert format_number == FORMAT == 2 and inode > 0 and any(token)
    if path.stat().st_ino == inode:  # the file system has used the number again
        path = Path(shutil.copy(path, voter / "copy.lease"))
    with pytest.raises(OSError, match="names no lease memory"):
        LeaseFile(str(path))
    clear_lease_file(str(path))
    assert path.read_bytes() == bytes(36)


@pytest.mark.parametrize("release", FROM_0_6_0)
def test_stored_variables_and_fills_have_the_intended_outcomes(release: str, tmp_path: Path) -> None:
    """The logs are cut, so a node reaches these outcomes only with the variables and deletions of its snapshot."""
    held = {part: unpack(release, part, tmp_path) for part in ("variables", "caches")}
    orders = [{"item": item, "is paid": item == "tea"} for item in ("tea", "rice", "rice")]
    assert held["variables"] == {"orders": orders, "stock": {"rice": 3}, "last number": 3, "has a banner": False}
    assert held["caches"] == {"pages": ["filled early", "filled late", "missed again"], "cleared": []}
    for part in ("variables", "caches"):
        state = stored_state(tmp_path / part / "n1")
        assert 0 < state.base.index <= state.snapshots[-1].last_entry.index < state.last_entry.index


@pytest.mark.parametrize("place", ["same boot", "later boot", "other machine"])
@pytest.mark.parametrize("release", FROM_0_6_0)
def test_stored_clock_file_counts_the_downtime_on_its_machine(
    release: str, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(release, "structures", tmp_path)
    node = tmp_path / "structures" / "n1"
    *_, anchor_us, anchor_seconds = json.loads((node / "log.db.clock").read_text().partition(" ")[2])
    last = EntryTime(elapsed_us=1_000_000, wall_us=0)
    boot, machine, now_seconds, expected_us = {
        "same boot": (b"stored boot", b"stored machine", anchor_seconds + 60, anchor_us + 60_000_000),
        "later boot": (b"other boot", b"stored machine", 20.0, last.elapsed_us + 20_000_000),
        "other machine": (b"other boot", b"other machine", 20.0, last.elapsed_us),
    }[place]
    monkeypatch.setattr(clock_anchor, "clock_identity", lambda: boot)
    monkeypatch.setattr(clock_anchor, "machine_identity", lambda: machine)
    with closing(SqliteStorage(str(node / "log.db"))) as storage:
        file = clock_anchor.ClockAnchorFile(storage.clock_path, lambda _: None)
        file.load(storage.open())
    assert file.resumed_time(last, now_seconds, wall_us=60_000_000).elapsed_us == expected_us


@pytest.mark.parametrize("release", FROM_0_6_0)
def test_stored_learner_has_its_mark_and_a_cut_log(release: str, tmp_path: Path) -> None:
    """So only log.db.learner makes the node request the vote for which read_learner waits."""
    unpack(release, "learner", tmp_path)
    with closing(SqliteStorage(str(tmp_path / "learner" / "n2" / "log.db"))) as storage:
        state = storage.open()
        assert state.identity is not None
        index, configuration = state.configurations[-1]
        assert index <= state.base.index and [member.id for member in configuration.learners] == ["n2"]
        assert LearnerMark(storage, state.identity.store_id).is_set()
        assert not NewcomerMark(storage, state.identity.store_id).is_set()


@pytest.mark.parametrize("release", FROM_0_6_0)
def test_stored_mark_of_an_own_class_keeps_the_default_class_out(release: str, tmp_path: Path) -> None:
    unpack(release, "own_class", tmp_path)
    node = tmp_path / "own_class" / "n1"
    (node / "log.db.app").unlink(missing_ok=True)
    with pytest.raises(ConfigError, match="has a class of its own"):
        check_default_class(str(node))
    (node / "own-class").unlink()
    check_default_class(str(node))


@pytest.mark.parametrize("release", FROM_0_7_0)
def test_stored_declared_variables_have_the_intended_outcomes(release: str, tmp_path: Path) -> None:
    """One node reaches them only with the variables of its snapshot, and the other only with its log."""
    held = {part: unpack(release, part, tmp_path) for part in ("declared_variables", "declared_from_start")}
    tea, rice = {"item": "tea", "is paid": True}, {"item": "rice", "is paid": False}
    assert [held["declared_variables"], held["declared_from_start"]] == [
        {"orders": [tea, rice, rice], "stock": {"tea": 0, "rice": 3}, "has a banner": False},
        {"orders": [tea], "stock": {"tea": 0, "rice": 5}, "has a banner": False},
    ]
    state = stored_state(tmp_path / "declared_variables" / "n1")
    assert 0 < state.base.index <= state.snapshots[-1].last_entry.index < state.last_entry.index
    assert not stored_state(tmp_path / "declared_from_start" / "n1").snapshots


@pytest.mark.parametrize("part", ["continuous_backup", "encrypted_backup"])
@pytest.mark.parametrize("release", FROM_0_7_0)
def test_stored_segments_begin_with_a_joint_that_matches_the_previous_file(
    release: str, part: str, tmp_path: Path
) -> None:
    unpack(release, part, tmp_path)
    bucket, key_file = tmp_path / part / "bucket", str(tmp_path / part / "key") if part == "encrypted_backup" else ""
    place, (full_backup,) = BackupDirectory(str(bucket)), bucket.glob("*.geraft")
    (history,) = place.histories()
    (run_index,) = place.runs(history)
    joints, ends = [], []
    for segment in place.segments(history, run_index):
        joint, *batches = decode_segment(place.read(segment), history, segment.first_index, key_file)
        assert (joint.kind, joint.first_index, len(joint.commands)) == (EntryKind.NOOP, segment.first_index - 1, 1)
        joints.append(Stamp.of_batch(joint))
        ends.append(Stamp.of_batch(batches[-1]))
    assert (joints[0].entry.index, joints[0].at) == (index_in(full_backup.name), time_in(full_backup.name))
    assert joints[1:] == ends[:-1] != []


def test_stored_commit_record_names_the_last_entry_and_exposes_an_older_log(tmp_path: Path) -> None:
    unpack("a900b93", "commit_record", tmp_path)
    log = tmp_path / "commit_record" / "n1" / "log.db"

    def load_record() -> CommitRecord:
        with closing(SqliteStorage(str(log))) as storage:
            record = CommitRecord(storage, lambda _: None)
            record.load(storage.open())
        return record

    record = load_record()
    assert (record.history.earlier_commit_index, record.lost_index) == (7, 0)
    assert record.history.marks == ((2, 2, 1798928376831647), (3, 6, 1798928377007824))
    shutil.copy(log.parents[1] / "older.db", log)
    assert load_record().lost_index == 7


STORED_FILES = {
    "spared_snapshots": (
        "log.db.spared",
        {"pairs": {"own": "last"}, "snapshots": [4, 11]},
        {"pairs": {"own": "last"}, "snapshots": [11]},
    ),
    "deferred_vote": (
        "n2/log.db.deferred",
        {"pairs": {"before": "the second machine"}, "members": 2, "learners": 1},
        {"pairs": {"before": "the second machine"}, "members": 2, "learners": 0},
    ),
    "superseded_voter": (
        "n1/log.db.superseded",
        {"n1": "refused", "n2": {"before": "the second machine", "after": "the recovery"}},
        {"n1": {"before": "the second machine"}, "n2": {"before": "the second machine", "after": "the recovery"}},
    ),
    "addresses": ("n1/log.db.addresses", {"n1.invalid:7700": [["127.0.0.1", 7700]]}, {"n1.invalid:7700": []}),
    "backup_settings": (
        "n1/backup-settings",
        {"key_file": ANY, "keep_days": 30.5},
        {"key_file": "", "keep_days": 1},
    ),
}
"""For each part, a small file of 0.7.0, and what the present code finds with that file and without it."""


@pytest.mark.extended  # CI reads each of these parts with its file
@pytest.mark.parametrize("part", STORED_FILES)
def test_stored_file_decides_what_a_node_finds(part: str, tmp_path: Path) -> None:
    name, with_file, without_file = STORED_FILES[part]
    assert unpack("a900b93", part, tmp_path) == with_file
    (tmp_path / part / name).unlink()
    assert read(part, tmp_path) == without_file


def calls_after_snapshots(node: Path) -> bytes:
    return b"".join(command for batch in batches_after_snapshots(node) for command in batch.commands)


def test_stored_commands_of_level_7_are_in_the_snapshots_and_in_the_log(tmp_path: Path) -> None:
    held, node = unpack("cc549f3", "level_7", tmp_path), tmp_path / "level_7" / "n1"
    assert held == {
        "cached": ["late 1", "late added"],
        "expiring dicts": ["early lasting", "late lasting"],
        "held locks": ["early in a group", "late in a group"],
    }
    assert stored_level(node) == 7 and stored_state(node).base.index > 0
    calls = calls_after_snapshots(node)
    assert b"early" not in calls
    for command in (b"cache_set_limited", b"cache_add_limited", b"dicts_change_and_expire", b"claims_renew_in_groups"):
        assert command in calls


@pytest.mark.parametrize(("part", "command", "count"), [("objects", b"deposit", 5), ("subclass", b"sell", 3)])
def test_stored_classes_of_users_have_calls_after_their_last_snapshot(
    part: str, command: bytes, count: int, tmp_path: Path
) -> None:
    unpack("cc549f3", part, tmp_path)
    node = tmp_path / part / "n1"
    assert stored_state(node).snapshots
    assert calls_after_snapshots(node).count(command) == count


WITHOUT_SNAPSHOTS = """
from geraft.pages.app import DatabasesApp
DatabasesApp.install_snapshot = None
"""


def test_node_starts_from_its_stored_checkpoint_and_applies_the_later_entries(tmp_path: Path) -> None:
    held, node = unpack("cc549f3", "checkpoint", tmp_path), tmp_path / "checkpoint" / "n1"
    state, (index,) = stored_state(node), CheckpointFiles(str(node / "databases")).indexes()
    assert state.snapshots[-1].index < index < state.last_entry.index
    assert read("checkpoint", tmp_path, prelude=WITHOUT_SNAPSHOTS) == held


@pytest.mark.extended  # CI reads each of these parts with its file
@pytest.mark.parametrize(
    ("part", "name", "without_file"),
    [
        ("app_record", "log.db.app", {"orders": {"tea": "5"}, "stock": "refused"}),
        ("quarantine", "n3/log.db.diverged", {"on probation": [], "pairs": {"key": "value"}}),
    ],
)
def test_stored_record_decides_how_a_node_starts(part: str, name: str, without_file: Any, tmp_path: Path) -> None:
    held = unpack("cc549f3", part, tmp_path)
    (tmp_path / part / name).unlink()
    assert read(part, tmp_path) == without_file != held


def test_stored_tags_expose_the_wal_of_another_copy(tmp_path: Path) -> None:
    unpack("cc549f3", "copy_tags", tmp_path)
    original, copy = (tmp_path / "copy_tags" / name / "n1" for name in ("original", "copy"))
    tags = []
    for node in (original, copy):
        with closing(sqlite3.connect(f"{(node / 'log.db').as_uri()}?immutable=1", uri=True)) as without_wal:
            tags.append(tags_of_id(*without_wal.execute("SELECT id FROM checkpoint").fetchone()))
    assert all(tags) and tags[0] != tags[1]
    shutil.copy(copy / "log.db-wal", original)
    with pytest.raises(StorageError, match="-wal does not continue"):
        stored_state(original)


@pytest.mark.parametrize("has_seal", [True, False])
def test_stored_seal_tells_a_damaged_last_write_from_a_torn_one(has_seal: bool, tmp_path: Path) -> None:
    unpack("cc549f3", "cluster", tmp_path)
    store = tmp_path / "cluster" / "n2"
    path = max(store.glob("*.log"))
    content = bytearray(path.read_bytes())
    seal_end = len(content.rstrip(b"\0"))
    seal_end += -seal_end % 8
    damage_at = content.rindex(b"last of all")
    content[damage_at : seal_end - SEAL_BYTES] = bytes(seal_end - SEAL_BYTES - damage_at)
    if not has_seal:
        content[seal_end - SEAL_BYTES : seal_end] = bytes(SEAL_BYTES)
    path.write_bytes(content)
    with closing(FileStorage(store)) as storage, pytest.raises(StorageCorrupt) if has_seal else nullcontext():
        storage.open()


def test_stored_pickles_name_the_earlier_paths_of_eight_modules(tmp_path: Path) -> None:
    unpack("cc549f3", "pickles", tmp_path)
    calls = calls_after_snapshots(next(tmp_path.rglob("log.db")).parent)
    paths = ["runtime.measurements", "runtime.status"]
    paths += [f"structures.{name}" for name in ("flags", "elections", "lease_renewer", "once", "queue_state", "queues")]
    assert [path for path in paths if calls.count(f"geraft.{path}".encode()) < 2] == []  # the cache and the session


OPEN = """
import json, sys
import geraft, geraft.structures
import stored_data
part, node = sys.argv[1:3]
options = {"id": "n1", "listen": stored_data.ANY_ADDRESS, "timeout_seconds": stored_data.TIMEOUT_SECONDS}
with geraft.open(node, geraft.structures.Structures, **options) as store:
    if part == "uploads":
        from geraft.db.uploads import Uploads
        print(json.dumps(stored_data._uploads(Uploads(store))))
    else:
        print(json.dumps(stored_data._databases(store)))
"""
"""Prints the content of a stored node."""
KILL = """
import itertools, os, signal, sys
from geraft.pages.files import appender, roots

def count(event, numbers=itertools.count(1)):
    if event == sys.argv[3] and next(numbers) == int(sys.argv[4]):
        os.kill(os.getpid(), signal.SIGKILL)

def counting(event, write):
    return lambda *arguments: (count(event), write(*arguments))[1]

appender.write_all = counting("append", appender.write_all)
roots.write_all = counting("root", roots.write_all)
sys.addaudithook(lambda name, values: name == "os.remove" and "/n1/databases/" in str(values[0]) and count("delete"))
"""
"""Kills the process just before an event with the given number: an append, a write of a root file, or a deletion."""


def kill_first_start(release: str, part: str, event: str, number: int, directory: Path) -> Any:
    """Unpack a release, and kill the first start of the part's node. Return what the node must hold; None if the start
    has fewer such events."""
    held = unpack(release, part, directory)
    arguments = [part, directory / part / "n1", event, number]
    done = run_script(KILL + OPEN, list(map(str, arguments)), python_path=[STORES], timeout_seconds=240)
    assert done.returncode in (0, -signal.SIGKILL), done.stderr
    return held.get("with its page stores", held) if done.returncode else None


def assert_migration_completes(part: str, directory: Path, held: Any) -> None:
    node = directory / part / "n1"
    done = run_script(OPEN, [part, str(node)], python_path=[STORES], timeout_seconds=240)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == held
    assert kinds_of_files(node) == {FileKind.ROOT, FileKind.DATA}


@pytest.mark.parametrize(
    ("event", "number"),
    [
        ("delete", 2),
        pytest.param("append", 2, marks=pytest.mark.extended),
        pytest.param("root", 7, marks=pytest.mark.extended),
    ],
)
def test_killed_migration_of_page_stores_loses_nothing(event: str, number: int, tmp_path: Path) -> None:
    held = kill_first_start("2957283", "databases", event, number, tmp_path)
    assert held is not None
    assert_migration_completes("databases", tmp_path, held)


@pytest.mark.long  # starts two processes for each event
@pytest.mark.timeout(900)
@pytest.mark.parametrize("event", ["delete", "append", "root"])
@pytest.mark.parametrize(
    ("release", "part"), [("f8d2845", "databases"), ("2957283", "databases"), ("2957283", "uploads")]
)
def test_migration_that_was_killed_at_any_event_loses_nothing(
    release: str, part: str, event: str, tmp_path: Path
) -> None:
    for number in count(1):
        directory = tmp_path / str(number)
        held = kill_first_start(release, part, event, number, directory)
        if held is None:
            break
        assert_migration_completes(part, directory, held)
    assert number > 2


@pytest.mark.extended
def test_later_writes_of_a_continuous_backup_come_from_its_segments(tmp_path: Path) -> None:
    held = unpack("2957283", "continuous_backup", tmp_path)
    notes = ["in the full backup", "in a segment", "before the moment", "after the moment"]
    assert (held["earlier"]["rows"], held["newest"]["rows"]) == (notes[:3], notes)
    shutil.rmtree(tmp_path / "continuous_backup" / "bucket" / "log")
    assert read("continuous_backup", tmp_path)["newest"] == {"rows": notes[:1], "list": notes[:1]}
