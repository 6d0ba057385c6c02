"""Times and settings of backups, as people type them."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import click
import pytest

from geraft import ContinuousBackup
from geraft.backups.location import BackupDirectory
from geraft.cli import times
from geraft.cli.times import TimestampParam, local_time, read_time
from geraft.common.level_rules import RULES
from geraft.doctor.faults import faults_in
from geraft.errors import ConfigError
from geraft.feeds.marks import BACKUP_FEED, FeedMarks
from geraft.pb import geraft_pb2 as pb
from geraft.sites import SiteSettings


@pytest.fixture(params=["Europe/Athens", "America/Chicago"])
def east_of_greenwich(request: pytest.FixtureRequest) -> Iterator[None]:
    """A machine in Athens, with a process that has kept or changed its zone."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(times, "_tz_at_start", lambda: "Europe/Athens")
        patch.setenv("TZ", request.param)
        time.tzset()
        yield
    time.tzset()


def parse(text: str) -> datetime:
    return TimestampParam().convert(text, None, None)


@pytest.mark.usefixtures("east_of_greenwich")
def test_time_without_a_zone_is_local() -> None:
    moment = datetime(2026, 12, 24, 16, tzinfo=UTC)
    assert parse("2026-12-24 18:00") == parse("2026-12-24T16:00Z") == parse(local_time(moment)) == moment
    assert local_time(moment) == "2026-12-24T18:00:00.000000+02:00"


@pytest.mark.usefixtures("east_of_greenwich")
@pytest.mark.parametrize(
    ("text", "in_utc"),
    [
        ("18:00", "10-25T16:00"),
        ("9:30", "10-25T07:30"),
        ("18:00 UTC", "10-25T18:00"),
        ("Yesterday 18:00", "10-24T15:00"),  # the last day of summer time
        ("yesterday 9:30 utc", "10-24T09:30"),
        ("2026-07-01", "06-30T21:00"),
        ("2026-07-01T18", "07-01T15:00"),
        ("2026-07-01_1830", "07-01T15:30"),
        ("20260701T183005Z", "07-01T18:30:05"),
        ("2026-W27-3 18:30:05,25", "07-01T15:30:05.25"),
        ("2026-10-25 03:30 +0300", "10-25T00:30"),
    ],
)
def test_time_is_read_as_meant(text: str, in_utc: str) -> None:
    assert read_time(text, datetime(2026, 10, 25, 20, tzinfo=UTC)) == datetime.fromisoformat(f"2026-{in_utc}Z")


@pytest.mark.usefixtures("east_of_greenwich")
def test_time_in_a_zone_with_another_date_is_the_last_such_time() -> None:
    now = datetime(2026, 12, 24, 23, tzinfo=UTC)
    assert read_time("22:30 UTC", now) == read_time("0:30", now) == now - timedelta(minutes=30)
    with pytest.raises(click.BadParameter, match="write the date"):
        read_time("yesterday 18:00 UTC", now)


@pytest.mark.usefixtures("east_of_greenwich")
@pytest.mark.parametrize(("day", "change"), [("2026-03-29", "skips"), ("2026-10-25", "repeats")])
def test_time_within_a_change_of_the_clocks_needs_a_zone(day: str, change: str) -> None:
    with pytest.raises(click.BadParameter, match=rf"{change} {day} 03:30:00: add the zone, \+0300 or \+0200"):
        parse(f"{day} 3:30")


def test_only_a_time_in_the_future_has_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    parse("0 seconds ago")
    assert capsys.readouterr() == ("", "")
    assert parse("2999-01-01T00:00Z").year == 2999
    assert "is in the future" in capsys.readouterr().err


SITE_IN_ANOTHER_ZONE = """
import os, time
from datetime import datetime
expected = datetime(2020, 7, 1, 18).astimezone().isoformat(timespec="microseconds")
os.environ["TZ"] = "SITE+11:11"
time.tzset()
from geraft.cli.times import TimestampParam, local_time
assert local_time(TimestampParam().convert("2020-07-01 18:00", None, None)) == expected
assert time.strftime("%Z") == "SITE"
"""


@pytest.mark.parametrize(
    "zone",
    [None, "", "EET-2", "CET-1CEST", "CET-1CEST,M3.5.0,M10.5.0/3", "Europe/Athens", ":/usr/share/zoneinfo/Asia/Tokyo"],
)
def test_zone_is_the_one_with_which_the_process_started(zone: str | None) -> None:
    environment = {name: value for name, value in {**os.environ, "TZ": zone}.items() if value is not None}
    command = [sys.executable, "-c", SITE_IN_ANOTHER_ZONE]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert "is read in this machine's zone" in done.stderr


@pytest.mark.parametrize("day", ["", "yesterday ", "2026-12-24 "])
@pytest.mark.parametrize(
    "clock", ["18.30", "18,30", "18:30.5", "1830.5", "18-05", "930", "18:3", "6:30 pm", "18:00 CET", "18:00 UTC+2"]
)
def test_near_miss_is_no_time(day: str, clock: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a time such as"):
        parse(day + clock)


@pytest.mark.parametrize(
    ("text", "seconds"), [("10 minutes ago", 600), ("1 hour, 30 min ago", 5400), ("5S AGO", 5), ("1.5d ago", 129600)]
)
def test_time_may_be_relative(text: str, seconds: int) -> None:
    before, at, after = datetime.now(UTC), parse(text), datetime.now(UTC)
    assert before <= at + timedelta(seconds=seconds) <= after


@pytest.mark.parametrize(
    "text",
    [
        "",
        "ago",
        "10 ago",
        "10 minutes",
        "2 months ago",
        "5 ms ago",
        "-1 day ago",
        "9999999999 weeks ago",
        "25:00",
        "1830",
        "yesterday",
        "2026-12-24+02:00",
        "18:00-19:00",
    ],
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
    assert backup(BACKUP_URL="/mnt/b", BACKUP_SEGMENT_SECONDS="10") == ContinuousBackup("/mnt/b", segment_seconds=10)
    for name, value in (
        ("URL", "bucket/shop"),
        ("URL", 5),
        ("KEEP_DAYS", "a week"),
        ("KEEP_DAYS", "0"),
        ("KEEP_DAYS", "nan"),
        ("SEGMENT_SECONDS", "31"),
        ("SEGMENT_SECONDS", "10s"),
        ("SEGMENT_SECONDS", 0),
        ("SEGMENT_SECONDS", True),
    ):
        with pytest.raises(ConfigError, match=f"GERAFT_BACKUP_{name}: "):
            backup(**{f"BACKUP_{name}": value})


def test_url_is_checked_and_its_password_stays_out_of_messages() -> None:
    pytest.importorskip("fsspec", reason="the extra fsspec installs it")
    with pytest.raises(ConfigError, match="which fsspec does not know"):
        ContinuousBackup("s4://bucket").check()
    assert BackupDirectory("memory://ann:secret@host/backups").url == "memory://ann@host/backups"


def test_mark_keeps_time_and_error_only_from_their_feature_level_on() -> None:
    """Logs of level 3 drop both fields, and a replay must give the same state."""
    for level, expected in ((3, (0, "")), (4, (7, "away"))):
        marks = FeedMarks()
        marks.take(pb.FeedMark(name=BACKUP_FEED, reader=1, opens=True, wall_us=7), 1, RULES[level])
        marks.take(pb.FeedMark(name=BACKUP_FEED, reader=1, error="away"), 1, RULES[level])
        assert (marks.of_backup.wall_us, marks.of_backup.error) == expected


def test_backup_that_nobody_continues_becomes_a_fault() -> None:
    leader = {"id": "n1", "address": "a:1", "role": "leader", "term": 2, "peers": [], "cluster_id": "c"}
    assert faults_in([leader | {"backup_age_seconds": 20.0}]) == []
    (fault,) = faults_in([leader | {"backup_age_seconds": 61.0}])
    assert str(fault) == "cluster: its continuous backup is behind: the newest saved write is 61 s old"
