"""A Saver follows a node into a directory, and the commands bring its moments back."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")
pytest.importorskip("fsspec", reason="the extra fsspec installs it")

from backup_headers import put_full, retention_after
from followed_site import Shop, Site, run

import geraft
import geraft.db
from geraft import ContinuousBackup
from geraft.admin.command import Failed
from geraft.backups import claim, saver
from geraft.backups.location import NAMED_TIME, BackupDirectory, time_in
from geraft.cli.times import local_time
from geraft.errors import GeraftError
from geraft.feeds.items import FeedRequest
from geraft.feeds.marks import BACKUP_FEED
from geraft.pb import geraft_pb2 as pb
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # real nodes, which wait for their election


@pytest.fixture(autouse=True)
def save_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saver, "IDLE_SECONDS", 0.2)
    monkeypatch.setattr(saver, "CHECK_SEGMENTS", 2)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def site(tmp_path: Path, stack: ExitStack) -> Site:
    return Site(tmp_path, stack)


def test_each_moment_comes_back_from_an_encrypted_backup(
    site: Site, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saver, "SEGMENTS_PER_RUN", 2)
    monkeypatch.setattr(saver, "FULL_AFTER_RUNS", 1000)
    (key := site.directory / "key").write_text(os.urandom(32).hex())
    site.follow(key_file=str(key))
    site.wait_until_saved()
    site.store.open_doors()
    site.store.dict("notes")["text"] = "a secret"
    times = [site.add_saved(0), site.add(1), site.add(2, 3 * 2**20), site.add_saved(3)]
    site.store.dict("notes")["text"] = "later"
    site.wait_until_saved()
    for count, at in enumerate(times, 1):
        assert site.export(at, "--backup", site.bucket, "--key-file", key) == list(range(count))
    assert not any(b"a secret" in path.read_bytes() for path in site.bucket.rglob("*.*") if path.is_file())
    assert len(list(site.bucket.glob("*.geraft"))) == 1 and site.warnings == []

    restored, app = site.directory / "restored", "followed_site:Shop"
    node = "--id", "n1", "--data-dir", restored, "--bootstrap", f"n1={free_addresses(1)[0]}", "--app", app
    output = run("restore", site.bucket, "--key-file", key, "--at", times[1].isoformat(), *node)
    assert f"which lasted until {local_time(times[1])}" in output
    store = stack.enter_context(geraft.open(restored, Shop, id="n1"))
    assert store.dict("notes")["text"] == "a secret"
    with closing(geraft.db.connect(store)) as connection:
        assert connection.execute("SELECT number FROM numbers").fetchall() == [(0,), (1,)]


@pytest.mark.parametrize("fault", ["missing", "damaged"])
def test_rule_30_lost_segment_is_an_error_that_names_the_last_reachable_moment(site: Site, fault: str) -> None:
    site.follow()
    site.wait_until_saved()
    site.add_saved(0)
    site.connection.execute("INSERT INTO numbers VALUES (1, 'needle')")
    site.wait_until_saved()
    at = site.add_saved(2)
    segment = min(path for path in site.bucket.rglob("*.segment") if b"needle" in path.read_bytes())
    if fault == "missing":
        segment.unlink()
    else:
        content = segment.read_bytes()
        segment.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    with pytest.raises(Failed, match=f"is incomplete: .* {fault}. The last reachable moment") as raised:
        site.export(at)
    assert site.export(str(raised.value).rpartition("--at ")[2]) == [0]


def test_missing_last_segments_are_noticed_by_a_later_full_backup(site: Site) -> None:
    site.follow()
    site.wait_until_saved()
    site.add_saved(0)
    site.end_following()
    at = site.add(1)
    site.add(2)
    run("backup", f"file://{site.bucket}", "--seeds", site.address)
    with pytest.raises(Failed, match="are missing"):
        site.export(at)


def test_earlier_full_backup_replaces_a_damaged_one(site: Site) -> None:
    site.follow()
    site.add_saved(0)
    run("backup", f"file://{site.bucket}", "--seeds", site.address)
    at = site.add_saved(1)
    site.end_following()
    earlier, newest = sorted(site.bucket.glob("*.geraft"))
    newest.write_bytes(newest.read_bytes()[:-1])
    with pytest.raises(Failed, match=f"{newest.name} is damaged: name an earlier backup"):
        site.export(at)
    assert site.export(at, "--backup", earlier) == [0, 1]


def test_log_is_kept_while_no_saver_runs(tmp_path: Path, stack: ExitStack) -> None:
    site = Site(tmp_path, stack, trailing_entries=0)
    site.follow()
    site.add_saved(0)
    site.end_following()
    index = max(int(path.stem.rpartition("-")[2]) for path in site.bucket.rglob("*.segment"))
    mark = pb.FeedMark(name=BACKUP_FEED, reader=1, index=index, opens=True)
    site.store.node.ask_feed(FeedRequest(mark, of_node=False))  # as a killed Saver leaves it
    for number in (1, 2):
        at = site.add(number)
        site.store.node.take_snapshot()
    wait_until("the log is cut", lambda: site.store.node.status().log_base_index == index)
    site.follow()
    site.add_saved(3)
    assert site.export(at) == [0, 1, 2] and site.warnings == []


def test_rule_30_next_saver_ends_the_earlier_one_and_leaves_no_gap(site: Site) -> None:
    site.follow()
    site.add_saved(0)
    site.follow()
    wait_until("the first one ends", lambda: site.ends)
    site.add_saved(1)
    site.end_following()
    at = site.add(2)
    site.follow()
    site.add_saved(3)
    assert site.export(at) == [0, 1, 2]
    assert len(list(site.bucket.glob("*.geraft"))) == 1


def test_rule_30_absent_bucket_is_reported_and_a_gap_is_followed_by_a_full_backup(
    tmp_path: Path, stack: ExitStack
) -> None:
    site = Site(tmp_path, stack, feed_log_bytes_max=0, trailing_entries=0)
    site.follow()
    before = site.add_saved(0)
    assert "continuous backup: the newest saved write is" in run("status", "--check", "--seeds", site.address)
    (log,) = (site.bucket / "log").iterdir()

    def is_away() -> bool:
        with suppress(OSError):  # the Saver may create the directory again
            site.bucket.rename(tmp_path / f"away-{time.monotonic()}")
            site.bucket.write_text("no directory")
        return site.bucket.is_file()

    wait_until("the bucket is away", is_away)
    within = site.add(1)
    wait_until("it is reported", lambda: "can't be" in site.store.node.status().backup_error)
    with pytest.raises(Failed, match="its continuous backup is behind"):
        run("status", "--check", "--seeds", site.address)
    for number in (2, 3):
        site.add(number)
        index = site.store.node.take_snapshot()
    wait_until(
        "the log is cut",
        lambda: (
            site.store.node.status().log_base_index > index - 10
            and site.store.node.status().log_base_index > site.store.node.status().feeds[0].index + 1
        ),
    )
    site.end_following()
    site.bucket.unlink()
    min(tmp_path.glob("away-*")).rename(site.bucket)
    site.follow()
    wait_until("it saves again", lambda: len(list(site.bucket.glob("*.geraft"))) == 2)
    after = site.add_saved(4)
    assert any("has a gap, and starts from a new full backup" in line for line in site.warnings) and log.exists()
    assert site.export(after) == [0, 1, 2, 3, 4]
    with pytest.raises(Failed, match=r"are missing\. The last reachable moment") as raised:
        site.export(within)
    assert site.export(str(raised.value).rpartition("--at ")[2]) == [0] and before < within
    assert site.store.node.status().backup_error == ""


def test_rule_30_cluster_that_was_founded_anew_writes_nothing_to_the_url(site: Site, stack: ExitStack) -> None:
    site.follow()
    site.add_saved(0)
    site.end_following()
    files = sorted(site.bucket.rglob("*"))
    other = Site(site.directory, stack, "other")
    other.follow()
    wait_until("it is refused", lambda: "backup of another cluster" in other.store.node.status().backup_error)
    with pytest.raises(Failed, match="continuous backup of another cluster"):
        run("backup", f"file://{site.bucket}", "--seeds", other.address)
    assert sorted(site.bucket.rglob("*")) == files

    other.add(1)
    name = f"{datetime.now(UTC):{NAMED_TIME}}-1.geraft"
    run("backup", site.bucket / name, "--seeds", other.address)  # as an earlier release would leave it there
    other.follow()
    wait_until("the next one is refused", lambda: sum("another cluster" in line for line in other.warnings) >= 2)
    assert site.export(datetime.now(UTC)) == [0]


def test_emptied_bucket_and_replaced_key_get_a_full_backup(site: Site) -> None:
    def has_row(number: int) -> bool:
        with suppress(Failed, GeraftError):
            return number in site.export(datetime.now(UTC), "--backup", site.bucket, "--key-file", key)
        return False

    def replace_key() -> None:
        key.with_suffix(".new").write_text(os.urandom(32).hex())
        key.with_suffix(".new").rename(key)

    key = site.directory / "key"
    replace_key()
    site.follow(key_file=str(key))
    site.add_saved(0)
    for number, accident in enumerate([lambda: shutil.rmtree(site.bucket, ignore_errors=True), replace_key], 1):
        accident()
        site.add(number)
        wait_until("it can be restored", partial(has_row, number))


def restore_copy(site: Site, stack: ExitStack, name: str, at: datetime) -> Site:
    node = "--id", "n1", "--data-dir", site.directory / name, "--bootstrap", f"n1={site.copy_address}"
    run("restore", site.bucket, "--at", at.isoformat(), *node, "--app", "followed_site:Shop")
    return Site(site.directory, stack, name, site.copy_address)


def test_rule_30_restored_copies_save_only_after_their_predecessor_has_ended(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.follow()
    site.wait_until_saved()
    at = site.add_saved(0)
    with ExitStack() as stack:
        drill = restore_copy(site, stack, "drill", at)
        drill.follow()
        wait_until("it is refused", lambda: "another copy" in drill.store.node.status().backup_error)
        with pytest.raises(Failed, match="continuous backup of another cluster"):
            run("backup", f"file://{site.bucket}", "--seeds", drill.address)
    site.add_saved(1)
    site.end_following()
    (first,) = site.bucket.glob("*.geraft")
    ahead = f"{datetime.now(UTC) + timedelta(minutes=10):{NAMED_TIME}}{first.name[27:]}"
    shutil.copy(first, site.bucket / ahead)  # written while the clock was wrong
    assert site.export(datetime.now(UTC)) == [0, 1]
    monkeypatch.setattr(claim, "QUIET", timedelta(0))
    for number in (2, 3):  # both clusters have the same id
        with ExitStack() as stack:
            time.sleep(1 - time.time() % 1)  # a generation is a time in whole seconds
            copy = restore_copy(site, stack, f"copy{number}", at)
            unsaved = copy.add(-number)
            copy.connection.execute("DELETE FROM numbers WHERE rowid > 1")
            copy.follow()
            copy.wait_until_saved()
            assert site.export(copy.add_saved(number)) == site.export(None) == [0, number]
            with pytest.raises(Failed, match="was restored or recovered"):
                site.export(unsaved)
    site.follow()
    wait_until("the original is refused", lambda: "another copy" in site.store.node.status().backup_error)


def test_rule_30_restored_copy_leaves_a_url_to_the_scheduled_backups_of_its_original(
    site: Site, stack: ExitStack
) -> None:
    run("backup", f"file://{site.bucket}", "--seeds", site.address)
    drill = restore_copy(site, stack, "drill", datetime.now(UTC))
    time.sleep(1.05 - time.time() % 1)  # a generation is a time in whole seconds
    site.add(0)
    run("backup", f"file://{site.bucket}", "--seeds", site.address)
    drill.follow()
    wait_until("it is refused", lambda: "another copy" in drill.store.node.status().backup_error)


def test_rule_30_running_saver_reports_that_a_later_generation_has_taken_its_url(site: Site) -> None:
    site.follow()
    site.add_saved(0)
    (log,) = (site.bucket / "log").iterdir()
    (log.with_suffix(f".{int(time.time())}") / "100").mkdir(parents=True)  # the generation alone decides
    wait_until("it is refused", lambda: "another copy" in site.store.node.status().backup_error)


def test_rule_30_older_copy_of_the_directory_does_not_continue_the_segments(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    for number in (0, 1):
        with ExitStack() as stack:
            site = Site(tmp_path, stack, address=address)
            site.follow()
            site.add_saved(number)
        if not number:
            shutil.copytree(tmp_path / "n1", tmp_path / "older", ignore=shutil.ignore_patterns("*.sock*"))
    with ExitStack() as stack:
        site = Site(tmp_path, stack, "older", address)
        for number in range(2, 60):
            site.connection.execute("INSERT INTO numbers VALUES (?, '')", [number])
        site.follow()
        wait_until("it is refused", lambda: "older copies" in site.store.node.status().backup_error)
        assert site.export(datetime.now(UTC)) == [0, 1]


def test_full_backups_recur_and_old_ones_expire(site: Site) -> None:
    site.follow(keep_days=0.4 / 86400)
    site.wait_until_saved()
    (first,) = sorted(site.bucket.glob("*.geraft"))[:1]
    wait_until("the first one expires", lambda: not first.exists())
    at = site.add_saved(0)
    site.end_following()
    assert site.export(max(at, datetime.now(UTC))) == [0]


def test_higher_feature_level_is_followed_by_one_full_backup(tmp_path: Path, stack: ExitStack) -> None:
    site = Site(tmp_path, stack, feature_level_max=7)
    site.follow()
    site.wait_until_saved()
    site.store.dict("notes")["level"] = 7
    site.wait_until_saved()
    assert len(list(site.bucket.glob("*.geraft"))) == 1
    run("config", "set", "feature_level_max=0", "--seeds", site.address)
    wait_until("it has a second full backup", lambda: len(list(site.bucket.glob("*.geraft"))) > 1)
    for number in range(5):
        site.add_saved(number)
    assert len(list(site.bucket.glob("*.geraft"))) == 2


@pytest.mark.parametrize(("run_bytes", "is_due"), [(2**20, True), (1, False)])
def test_many_segments_are_followed_by_a_full_backup_if_the_state_is_small(
    site: Site, monkeypatch: pytest.MonkeyPatch, run_bytes: int, is_due: bool
) -> None:
    for name, value in {"SEGMENTS_PER_RUN": 1, "IDLE_SECONDS": 0, "RUN_BYTES": run_bytes}.items():
        monkeypatch.setattr(saver, name, value)
    site.follow(segment_seconds=0.01)
    wait_until("there are many runs", lambda: len(list(site.bucket.glob("log/*/*"))) > 2 * saver.FULL_AFTER_RUNS)
    wait_until("it has the due backups", lambda: (len(list(site.bucket.glob("*.geraft"))) > 1) == is_due)


def test_rare_segments_end_with_a_new_entry(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the interval would add to the age that an idle cluster reports, and fail `status --check`."""
    monkeypatch.setattr(saver, "POLL_SECONDS", 0.5)
    monkeypatch.setattr(saver, "IDLE_SECONDS", 40)
    began_at = datetime.now(UTC)
    site.follow(segment_seconds=1.5)
    wait_until("it saves", lambda: list(site.bucket.rglob("*.segment")))
    site.add(0)
    (second, *_) = wait_until("it saves again", lambda: sorted(site.bucket.rglob("*.segment"))[1:])
    assert time_in(second.name) - began_at > timedelta(seconds=1.4)


def test_expiry_keeps_what_the_oldest_moment_needs(tmp_path: Path) -> None:
    place, now, log = BackupDirectory(str(tmp_path)), datetime.now(UTC), "identity.0"
    for days in range(10):
        at, index = now - timedelta(days=days, hours=2), 1000 - 100 * days
        put_full(place, at, index)
        place.put_segment(log, index + 1, index + 1, index + 100, at + timedelta(hours=20), b"entries")
    retention_after(place, now, 1100).expire(timedelta(days=7))
    assert time_in(place.names(now)[0]) == now - timedelta(days=7, hours=2)
    assert place.runs(log) == list(range(301, 1002, 100))


def test_clock_that_jumps_ahead_deletes_one_old_backup_at_most(tmp_path: Path) -> None:
    place, now = BackupDirectory(str(tmp_path)), datetime.now(UTC)
    for index, days in enumerate((*range(-7, 1), 30)):
        put_full(place, now + timedelta(days=days), index)
    retention_after(place, now + timedelta(days=30), index).expire(timedelta(days=7))
    assert len(place.names(now)) == 8


def test_files_with_an_impossible_date_are_no_part_of_the_backup(tmp_path: Path) -> None:
    place, now, day = BackupDirectory(str(tmp_path)), datetime.now(UTC), "2020-02-30T00-00-00.000000Z"
    place.put([b"state"], now, 1)
    place.put_segment("identity.0", 2, 2, 2, now, b"entries")
    (tmp_path / f"{day}-1.geraft").touch()
    (tmp_path / "log" / "identity.0" / "2" / f"{day}-3-3.segment").touch()
    assert list(map(time_in, place.names(now))) == [one.at for one in place.segments("identity.0", 2)] == [now]


def test_history_owns_a_url_from_its_start_also_if_its_clock_was_ahead(tmp_path: Path) -> None:
    place, now, hour = BackupDirectory(str(tmp_path)), datetime.now(UTC), timedelta(hours=1)
    restored = f"identity.{int((now + 2 * hour).timestamp())}"
    place.put_segment("identity.0", 1, 1, 1, now - 2 * hour, b"entries")
    place.put_segment(restored, 1, 1, 1, now + 2 * hour, b"entries")
    place.put_segment(restored, 1, 2, 2, now, b"entries")
    assert [place.owner(now - hours * hour) for hours in (3, 1, 0)] == ["", "identity.0", restored]


def test_other_log_files_below_the_url_are_no_continuous_backup(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / "syslog.1").touch()
    assert BackupDirectory(str(tmp_path)).owner() == ""


def test_moment_after_a_corrected_clock_is_found(site: Site) -> None:
    site.follow()
    site.wait_until_saved()
    at = [site.add_saved(number) for number in range(3)][-1]
    site.end_following()
    first = min(site.bucket.rglob("*.segment"))
    first.rename(first.with_name(f"{time_in(first.name) + timedelta(minutes=30):{NAMED_TIME}}{first.name[27:]}"))
    assert site.export(at) == [0, 1, 2]


def test_segment_that_vanishes_while_the_saver_runs_is_followed_by_a_full_backup(site: Site) -> None:
    site.follow()
    site.add_saved(0)
    site.add_saved(1)
    min(site.bucket.rglob("*.segment")).unlink()
    wait_until("it is noticed", lambda: len(list(site.bucket.glob("*.geraft"))) == 2)
    assert site.export(site.add_saved(2)) == [0, 1, 2]
    run("backup", f"file://{site.bucket}", "--keep", 1, "--seeds", site.address)
    assert len(list(site.bucket.glob("*.geraft"))) == 3


def test_running_node_gives_the_moments_since_its_older_snapshot(tmp_path: Path, stack: ExitStack) -> None:
    site = Site(tmp_path, stack, trailing_entries=0)
    early, node = site.add(0), ("--data-dir", tmp_path / "n1")
    assert site.export(early, *node) == [0]
    times = []
    for number in (1, 2):
        site.add(number)
        site.store.node.take_snapshot()
        times.append(site.add(-number))
    site.connection.execute("DELETE FROM numbers")
    assert [site.export(at, *node) for at in times] == [[0, 1, -1], [0, 1, -1, 2, -2]]
    wait_until("the log is cut", lambda: site.store.node.status().log_base_index)
    with pytest.raises(Failed, match="reach only back to"):
        site.export(early, *node)


def test_restore_uses_the_snapshots_of_a_node_whose_log_begins_after_the_backup(tmp_path: Path) -> None:
    with ExitStack() as stack:
        site = Site(tmp_path, stack, trailing_entries=0)
        run("backup", tmp_path / "full", "--seeds", site.address)
        for number in range(3):
            site.add(number)
            index = site.store.node.take_snapshot()
        wait_until("the log is cut", lambda: site.store.node.status().log_base_index >= index - 1)
        at = site.add(3)
        site.connection.execute("DELETE FROM numbers")
    node = (
        "--id",
        "n1",
        "--data-dir",
        tmp_path / "new",
        "--bootstrap",
        f"n1={site.address}",
        "--app",
        "followed_site:Shop",
    )
    run("restore", tmp_path / "full", "--log", tmp_path / "n1", "--at", at.isoformat(), *node)
    with geraft.open(tmp_path / "new", Shop, id="n1") as store, closing(geraft.db.connect(store)) as connection:
        assert connection.execute("SELECT count(*) FROM numbers").fetchone() == (4,)


@pytest.mark.linux
def test_process_of_the_backup_ends_with_its_node_after_the_last_write(tmp_path: Path) -> None:
    def processes() -> int:
        count = 0
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                count += f"backup of {id}".encode() in path.read_bytes()
        return count

    id, backup = os.urandom(8).hex(), ContinuousBackup(str(tmp_path / "bucket"))
    with geraft.open(tmp_path / "n1", Structures, id=id, members={id: "127.0.0.1:0"}, backup=backup) as store:
        wait_until("it saves", lambda: store.node.status().backup_age_seconds, 60)
        assert processes() == 1
        with closing(geraft.db.connect(store)) as connection:
            connection.execute("CREATE TABLE last (write)")
    wait_until("it ends", lambda: not processes())
    assert "exported" in run("db", "export", tmp_path / "last.db", "--backup", backup.url)
    with pytest.raises(geraft.errors.ConfigError, match="must have keys"):
        geraft.open(tmp_path / "n2", Structures, id=id, backup=replace(backup, key_file="missing"))
    assert not (tmp_path / "n2").exists()


def test_quiet_site_notices_that_its_files_are_gone(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saver, "CHECK_SEGMENTS", 10**6)
    monkeypatch.setattr(saver, "CHECK_SECONDS", 0.5)
    site.follow()
    site.add_saved(0)
    site.bucket.rename(site.directory / "gone")
    wait_until("there is a new full backup", lambda: list(site.bucket.glob("*.geraft")))
    site.add_saved(1)
    assert site.export(None) == [0, 1]


def test_stopping_site_notices_that_its_files_are_gone(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saver, "CHECK_SEGMENTS", 10**6)
    monkeypatch.setattr(saver, "IDLE_SECONDS", 3600)
    site.follow()
    site.add_saved(0)
    site.bucket.rename(site.directory / "gone")
    site.add(1)
    site.finish_following()
    assert site.export(None) == [0, 1]
