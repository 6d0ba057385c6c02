"""Old backups are deleted only if the new backup proves that they are no longer needed."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from backup_headers import full_backup, header, put_full, retention_after

from geraft.backups.location import BackupDirectory, history_of, index_in
from geraft.backups.retention import Retention
from geraft.client.backups import SEALED
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.cluster_state import restored_cluster_state
from geraft.security.at_rest import keys_in, seal

pytest.importorskip("fsspec", reason="the extra fsspec installs it")

NOW = datetime.now(UTC)
DAY = timedelta(days=1)


@pytest.fixture
def place(tmp_path: Path) -> BackupDirectory:
    return BackupDirectory(str(tmp_path / "bucket"))


def indexes(place: BackupDirectory) -> list[int]:
    return [index_in(name) for name in place.names(NOW)]


@pytest.mark.parametrize("is_continuous", [False, True])
@pytest.mark.parametrize(
    ("history", "index", "stays"),
    [
        pytest.param("identity.5", 10, False, id="an earlier state"),
        pytest.param("identity.0", 900, False, id="the cluster before a restore"),
        pytest.param(".0", 10, False, id="the cluster before it had an identity"),
        pytest.param("other.0", 10, True, id="the cluster before it was founded again"),
        pytest.param("identity.5", 900, True, id="the cluster before a reset"),
        pytest.param("identity.9", 10, True, id="a restored copy"),
    ],
)
def test_rule_30_only_earlier_states_of_the_same_cluster_are_deleted(
    place: BackupDirectory, is_continuous: bool, history: str, index: int, stays: bool
) -> None:
    put_full(place, NOW - 3 * DAY, index, history)
    put_full(place, NOW - 2 * DAY, 20, "identity.5")
    put_full(place, NOW, 30, "identity.5")
    retention = retention_after(place, NOW, 30, "identity.5")
    if is_continuous:
        retention.expire(DAY)
    else:
        retention.keep(2)
    assert indexes(place) == ([index, 20, 30] if stays else [20, 30])
    assert (f"-{index}.geraft may hold another cluster" in retention.describe_spared()) == stays


def test_rule_30_backup_with_an_unknown_key_stays(place: BackupDirectory, tmp_path: Path) -> None:
    put_full(place, NOW - DAY, 1)
    for index, key in ((2, "a"), (3, "b"), (4, "b")):
        (tmp_path / key).write_text(key * 64)
        place.put(seal([full_backup(NOW, index)], keys_in(tmp_path / key), SEALED), NOW, index)
    Retention(place, header(NOW, 4), str(tmp_path / "b")).keep(1)
    assert indexes(place) == [2, 4]


def test_rule_30_new_backup_stays_beside_a_later_one(place: BackupDirectory) -> None:
    put_full(place, NOW, 10)
    put_full(place, NOW + timedelta(minutes=1), 20, "other.0")
    assert retention_after(place, NOW, 10).keep(1) == []


def test_rule_30_foreign_backup_does_not_replace_the_one_that_the_segments_need(place: BackupDirectory) -> None:
    put_full(place, NOW - 5 * DAY, 10)
    place.put_segment("identity.0", 11, 11, 30, NOW - 4 * DAY, b"entries")
    put_full(place, NOW - 2 * DAY, 35, "other.0")
    put_full(place, NOW, 40)
    retention_after(place, NOW, 40).expire(DAY)
    assert (indexes(place), place.runs("identity.0")) == ([10, 35, 40], [11])


def test_rule_30_old_time_alone_deletes_no_segments(place: BackupDirectory) -> None:
    put_full(place, NOW - 2 * DAY, 10, "identity.5")
    put_full(place, NOW, 40, "identity.5")
    for history in ("other.0", "identity.0", "identity.5"):
        place.put_segment(history, 1, 1, 10, NOW - 9 * DAY, b"entries")
    place.put_segment("identity.5", 11, 11, 30, NOW - 9 * DAY, b"written while the clocks were behind")
    retention_after(place, NOW, 40, "identity.5").expire(DAY)
    assert {history: place.runs(history) for history in place.histories()} == {"other.0": [1], "identity.5": [11]}


def test_rule_30_restored_cluster_has_its_own_history_before_its_first_entry() -> None:
    original = header(NOW, 10)
    restored = pb.BackupHead(sessions=restored_cluster_state(original.snapshot.time, original.sessions))
    assert history_of(restored) not in ("", history_of(original))


def test_rule_30_backup_from_before_a_reset_stays_when_the_log_has_grown_again(place: BackupDirectory) -> None:
    for age, index in zip(range(5, -1, -1), (10, 87, 56, 70, 208, 300), strict=True):
        put_full(place, NOW - age * DAY, index, "identity.5")
        retention_after(place, NOW - age * DAY, index, "identity.5").keep(1)
    assert indexes(place) == [87, 56, 300]
