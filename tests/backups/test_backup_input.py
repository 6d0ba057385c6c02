"""Times and settings of backups, as people type them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import click
import pytest

from geraft import ContinuousBackup
from geraft.backups.location import BackupDirectory
from geraft.cli.times import TimestampParam, local_time
from geraft.doctor.faults import faults_in
from geraft.errors import ConfigError
from geraft.feeds.marks import BACKUP_FEED, BACKUP_LEVEL, FeedMarks
from geraft.pb import geraft_pb2 as pb
from geraft.sites import SiteSettings


@pytest.fixture
def east_of_greenwich() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EET-2")
        time.tzset()
        yield
    time.tzset()


def parse(text: str) -> datetime:
    return TimestampParam().convert(text, None, None)


@pytest.mark.usefixtures("east_of_greenwich")
def test_time_without_a_zone_is_local() -> None:
    moment = datetime(2026, 12, 24, 16, tzinfo=UTC)
    assert parse("2026-12-24 18:00") == parse("2026-12-24T16:00Z") == parse(local_time(moment)) == moment
    assert parse("18:00").hour == 16


@pytest.mark.parametrize(
    ("text", "seconds"), [("10 minutes ago", 600), ("1 hour, 30 min ago", 5400), ("5S AGO", 5), ("1.5d ago", 129600)]
)
def test_time_may_be_relative(text: str, seconds: int) -> None:
    before, at, after = datetime.now(UTC), parse(text), datetime.now(UTC)
    assert before <= at + timedelta(seconds=seconds) <= after


@pytest.mark.parametrize(
    "text",
    ["", "ago", "10 ago", "10 minutes", "2 months ago", "5 ms ago", "-1 day ago", "9999999999 weeks ago", "25:00"],
)
def test_other_text_is_no_time(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a time such as"):
        parse(text)


def test_site_has_a_backup_by_one_setting() -> None:
    def backup(**values: object) -> ContinuousBackup | None:
        return SiteSettings.read(values).of_node(object).backup

    assert backup(BACKUP_KEEP_DAYS="30") is None
    assert backup(BACKUP_URL="s3://bucket/shop") == ContinuousBackup("s3://bucket/shop", "", 7)
    assert backup(BACKUP_URL="/mnt/b", BACKUP_KEY_FILE="/key", BACKUP_KEEP_DAYS="30") == ContinuousBackup(
        "/mnt/b", "/key", 30
    )
    for name, value in (
        ("URL", "bucket/shop"),
        ("URL", 5),
        ("KEEP_DAYS", "a week"),
        ("KEEP_DAYS", "0"),
        ("KEEP_DAYS", "nan"),
    ):
        with pytest.raises(ConfigError, match=f"GERAFT_BACKUP_{name}: "):
            backup(**{f"BACKUP_{name}": value})


def test_url_is_checked_and_its_password_stays_out_of_messages() -> None:
    pytest.importorskip("fsspec", reason="the extra fsspec installs it")
    with pytest.raises(ConfigError, match="which fsspec does not know"):
        ContinuousBackup("s4://bucket").check()
    assert BackupDirectory("memory://ann:secret@host/backups").url == "memory://ann@host/backups"


def test_mark_keeps_time_and_error_only_from_their_feature_level_on() -> None:
    """A member of 0.3.0 drops both fields, and all members must have the same state."""
    for level, expected in ((BACKUP_LEVEL - 1, (0, "")), (BACKUP_LEVEL, (7, "away"))):
        marks = FeedMarks()
        marks.take(pb.FeedMark(name=BACKUP_FEED, reader=1, opens=True, wall_us=7), None, level)
        marks.take(pb.FeedMark(name=BACKUP_FEED, reader=1, error="away"), None, level)
        assert (marks.of_backup.wall_us, marks.of_backup.error) == expected


def test_backup_that_nobody_continues_becomes_a_fault() -> None:
    leader = {"id": "n1", "address": "a:1", "role": "leader", "term": 2, "peers": [], "cluster_id": "c"}
    assert faults_in([leader | {"backup_age_seconds": 20.0}]) == []
    (fault,) = faults_in([leader | {"backup_age_seconds": 61.0}])
    assert str(fault) == "cluster: its continuous backup is behind: the newest saved write is 61 s old"
