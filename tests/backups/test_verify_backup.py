"""geraft verify-backup finds each fault of a backup, and none in a healthy one."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import tarfile
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import click
import pytest
from click.testing import CliRunner, Result
from followed_site import Shop, Site, run

import geraft
import geraft.sql
from geraft import Config, ContinuousBackup, FileRepository, RaftApp, SimpleRaftApp, sites, to_raft_app
from geraft.admin.command import Failed
from geraft.backups import claim, saver
from geraft.backups.location import BackupDirectory, index_in, time_in
from geraft.cli import main, run_for_site
from geraft.cli.times import local_time
from geraft.cli.verify import cluster, scratch
from geraft.client.backups import HEAD, MAGIC, SEALED
from geraft.db import files as database_files
from geraft.kv import KeyValueApp
from geraft.pages.app import DatabasesApp
from geraft.pb import geraft_pb2 as pb
from geraft.security import at_rest
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # real nodes, which wait for their election

APP = "--app", "followed_site:Shop"
STORES = Path(__file__).parents[1] / "compat" / "stores"


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The directory for temporary files, which each command must leave empty. No cluster runs at the default seeds."""
    (directory := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    monkeypatch.setenv("GERAFT_SEEDS", free_addresses(1)[0])
    monkeypatch.setattr(saver, "IDLE_SECONDS", 0.2)  # A test may wait until the Saver's own entry is saved.
    yield directory
    assert list(directory.glob("geraft-*")) == []


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def invoke(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["verify-backup", *map(str, arguments)], catch_exceptions=False)


def verify(*arguments: object) -> dict[str, Any]:
    done = invoke(*arguments, "--json")
    assert done.stdout, done.stderr
    report: dict[str, Any] = json.loads(done.stdout)
    assert (done.exit_code, report["ok"]) == ((1, False) if report["faults"] else (0, True))
    return report


def new_key() -> str:
    return f"{os.urandom(32).hex()}\n"


class Saved(NamedTuple):
    """An encrypted continuous backup with three full backups, whose key was changed after the first."""

    bucket: Path
    key_file: Path

    @property
    def options(self) -> tuple[object, ...]:
        return "--key-file", self.key_file, *APP

    @property
    def fulls(self) -> list[Path]:
        return sorted(self.bucket.glob("*.geraft"))

    def segments_after(self, full: Path) -> list[Path]:
        found = sorted(self.bucket.rglob("*.segment"), key=lambda path: path.name)
        return [path for path in found if int(path.stem.rpartition("-")[2]) > index_in(full.name)]


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        patch.setattr(saver, "IDLE_SECONDS", 0.2)
        patch.setattr(saver, "SEGMENTS_PER_RUN", 3)
        patch.setattr(saver, "FULL_AFTER_RUNS", 1000)
        site = Site(tmp_path_factory.mktemp("saved"), stack)
        (key_file := site.directory / "key").write_text(new_key())
        site.follow(key_file=str(key_file))
        for number in range(12):
            if number == 4:
                (site.directory / "keys").write_text(new_key() + key_file.read_text())
                (site.directory / "keys").replace(key_file)
            if number in (5, 9):
                run("backup", f"file://{site.bucket}", "--seeds", site.address, "--key-file", key_file)
            site.add_saved(number)
        site.finish_following()
    return Saved(site.bucket, key_file)


@pytest.fixture
def saved(original: Saved, tmp_path: Path) -> Saved:
    return Saved(Path(shutil.copytree(original.bucket, tmp_path / "copy")), original.key_file)


def flipped(data: bytes) -> bytes:
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]


def test_faults_are_found_in_a_bucket_that_allows_only_reading(
    saved: Saved, stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("moto", reason="make .venv/dev installs it")
    s3fs = pytest.importorskip("s3fs", reason="make .venv/dev installs it")
    from strict_bucket import StrictBucket, direct_clients_to

    bucket = StrictBucket()
    threading.Thread(target=bucket.server.serve_forever, daemon=True).start()
    stack.callback(bucket.server.shutdown)
    direct_clients_to(bucket.server.server_port, monkeypatch)
    monkeypatch.setattr(s3fs.S3FileSystem, "_cache", {})  # A cached client keeps its endpoint.
    url, files = "s3://backups/shop/verified", s3fs.S3FileSystem()

    def put(path: Path, data: bytes | None) -> None:
        remote = f"{url}/{path.relative_to(saved.bucket)}"
        files.rm_file(remote) if data is None else files.pipe_file(remote, data)

    segments = saved.segments_after(saved.fulls[0])
    for path in [*saved.fulls, *segments]:
        put(path, path.read_bytes())
    bucket.actions.clear()
    report = verify(url, *saved.options)
    assert set(bucket.actions) <= {"GET", "HEAD", "LIST"}
    assert (report["faults"], report["gaps"], report["cluster"]) == ([], [], "not compared: no leader answers")
    moments = [local_time(time_in(path.name)) for path in (saved.fulls[0], segments[-1])]
    assert [report["oldest"], report["newest"]] == moments and report["restored"]["at"] == moments[1]
    assert [(one["name"], one["damage"]) for one in report["databases"]] == [("default", "")]
    assert (report["verified"]["full_backups"], report["verified"]["segments"]) == (3, len(segments))

    for path in saved.fulls[-1], saved.fulls[0], segments[1], segments[-1]:
        put(path, flipped(path.read_bytes()))
        fault = verify(url, *saved.options)["faults"][-1]
        assert path.name in fault and "damaged" in fault
        put(path, path.read_bytes())

    put(segments[1], None)
    report = verify(url, *saved.options)
    assert [f"are missing before log/{segments[2].parents[1].name}/" in one for one in report["faults"]] == [True]
    after, before = (local_time(time_in(path.name)) for path in (segments[0], saved.fulls[1]))
    assert report["gaps"] == [{"after": after, "before": before}]
    put(segments[1], segments[1].read_bytes())

    (wrong := tmp_path / "wrong").write_text(new_key())
    report = verify(url, "--key-file", wrong, *APP)
    assert ["a key that is not among those given" in one for one in report["faults"]] == 4 * [True]
    assert report["oldest"] is None
    wrong.write_text(saved.key_file.read_text().split()[0])  # The old key was removed too early.
    report = verify(url, "--key-file", wrong, *APP)
    assert [one.partition(":")[0] for one in report["faults"]] == [saved.fulls[0].name]
    assert report["oldest"] == before


def test_loss_of_any_segment_before_the_last_is_a_fault(saved: Saved) -> None:
    for path in saved.segments_after(saved.fulls[0])[:-1]:
        data = path.read_bytes()
        path.unlink()
        report = verify(saved.bucket, *saved.options)
        following = int(path.stem.rpartition("-")[2]) + 1
        is_new_start = (path.parents[1] / str(following)).exists() and following - 1 in (
            index_in(full.name) for full in saved.fulls
        )  # These files are the same as if the Saver had left the entries out.
        assert report["gaps"] if is_new_start else "are missing before" in report["faults"][-1]
        path.write_bytes(data)


@pytest.mark.parametrize("step", ["read_in_pieces", "read"])
def test_files_that_expire_meanwhile_are_no_fault(saved: Saved, step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest full backup and its segments are deleted just before the command reads one of them."""
    oldest, base = saved.fulls[:2]
    expired = [oldest, *sorted(set(saved.segments_after(oldest)) - set(saved.segments_after(base)))]
    read = getattr(BackupDirectory, step)

    def expire_and_read(place: BackupDirectory, file: Any) -> Any:
        if any(path.name in str(file) for path in expired):
            for path in expired:
                path.unlink(missing_ok=True)
        return read(place, file)

    monkeypatch.setattr(BackupDirectory, step, expire_and_read)
    report = verify(saved.bucket, *saved.options)
    assert not oldest.exists()
    assert (report["faults"], report["gaps"], report["oldest"]) == ([], [], local_time(time_in(base.name)))


def test_restore_is_repeated_if_its_full_backup_is_replaced(saved: Saved, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.rmtree(saved.bucket / "log")
    first, second, third = saved.fulls
    second.unlink()
    third.rename(hidden := third.with_suffix(".temporary"))
    size_of = BackupDirectory.size_of

    def replace_and_measure(place: BackupDirectory, name: str) -> int:
        if first.exists():
            hidden.rename(third)
            first.unlink()
        return size_of(place, name)

    monkeypatch.setattr(BackupDirectory, "size_of", replace_and_measure)
    report = verify(saved.bucket, *saved.options)
    assert (report["faults"], report["restored"]["last_index"]) == ([], index_in(third.name))


def test_site_verifies_its_retained_period(saved: Saved, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    oldest, base, newest = saved.fulls
    oldest.write_bytes(flipped(oldest.read_bytes()))
    days = (time_in(newest.name) - time_in(base.name)) / 2 / timedelta(days=1)
    monkeypatch.delenv("GERAFT_SEEDS")
    variables = {"DIRECTORY": tmp_path / "n1", "BACKUP_URL": saved.bucket, "BACKUP_KEY_FILE": saved.key_file}
    variables |= {"MEMBERS": f"n1={free_addresses(1)[0]}", "BACKUP_KEEP_DAYS": f"{days:.15f}"}  # type: ignore[dict-item]
    for name, value in variables.items():
        monkeypatch.setenv(f"GERAFT_{name}", str(value))
    refused = invoke()
    assert refused.exit_code == 2 and "repeat the command with --app MODULE:Shop" in refused.stderr
    report = verify(*APP)
    assert (report["faults"], report["oldest"]) == ([], local_time(time_in(base.name)))
    assert len(verify(*APP, "--keep-days", 1)["faults"]) == 1


def test_site_fails_if_its_url_holds_the_backup_of_another_cluster(
    saved: Saved, tmp_path: Path, stack: ExitStack, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plugins for Django and Flask call run_for_site."""
    monkeypatch.delenv("GERAFT_SEEDS")
    running = Site(tmp_path, stack)
    assert verify(saved.bucket, *saved.options, "--seeds", running.address)["faults"] == []
    backup = ContinuousBackup(str(saved.bucket), str(saved.key_file))
    site = sites.Site(str(tmp_path / "n1"), Shop, members={"n1": running.address}, backup=backup)
    with pytest.raises(Failed, match=r"has 1 fault: the running cluster has saved nothing to its BACKUP_URL$"):
        run_for_site(site, ["verify-backup", "--timeout", "60"], standalone_mode=False)
    assert "database default: 8.2 kB, intact" in capsys.readouterr().out


def test_running_cluster_shows_a_backup_that_is_behind(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(tmp_path, stack)
    site.follow()
    site.add_saved(0)
    site.add_saved(1)
    options = site.bucket, *APP, "--seeds", site.address, "--timeout", 60
    monkeypatch.setattr(cluster, "BACKUP_SECONDS_MAX", 3600.0)
    report = verify(*options)
    assert (report["faults"], report["cluster"]) == ([], "the backup is up to date")

    site.finish_following()
    last = max(site.bucket.rglob("*.segment"), key=lambda path: path.name)
    last.rename(hidden := last.with_suffix(".hidden"))
    (fault,) = verify(*options)["faults"]
    assert "is behind: it ends at entry" in fault
    hidden.rename(last)

    site.add(2)
    monkeypatch.setattr(cluster, "BACKUP_SECONDS_MAX", 0.0)
    (fault,) = verify(*options)["faults"]
    assert "is behind: the newest saved write is" in fault
    scheduled = f"file://{tmp_path}/scheduled"
    for number in (3, 4):
        run("backup", scheduled, "--seeds", site.address)
        site.add(number)
    done = invoke(scheduled, *options[1:])
    assert done.exit_code == 0 and " old\ngaps: only the moment of each backup can be restored" in done.stdout


def test_gaps_after_an_outage_a_new_key_and_a_restore_are_no_faults(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claim, "QUIET", timedelta(0))
    (key_file := tmp_path / "key").write_text(new_key())
    options = tmp_path / "bucket", "--key-file", key_file, *APP
    with ExitStack() as first:
        site = Site(tmp_path, first, feed_log_bytes_max=0, trailing_entries=0)
        site.follow()
        site.add_saved(0)
        site.finish_following()
        unsaved = [site.add(1)]
        index = site.store.node.status().last_applied
        for number in (2, 3):
            site.add(number)
            site.store.node.take_snapshot()
        wait_until("the log is cut", lambda: site.store.node.status().log_base_index > index)
        site.follow()
        site.add_saved(4)
        site.finish_following()
        unsaved.append(site.add(5))
        site.add(6)
        site.follow(key_file=str(key_file))
        site.add_saved(7)
        site.add_saved(8)
        site.finish_following()
    unsaved.append(datetime.now(UTC))
    node = "--id", "n1", "--data-dir", tmp_path / "restored", "--bootstrap", f"n1={site.copy_address}"
    run("restore", *options, *node)
    site = Site(tmp_path, stack, "restored", site.copy_address)
    site.follow(key_file=str(key_file))
    site.add_saved(9)
    site.add_saved(10)
    monkeypatch.setattr(cluster, "BACKUP_SECONDS_MAX", 3600.0)
    report = verify(*options, "--seeds", site.address, "--timeout", 60)
    assert (report["faults"], report["cluster"]) == ([], "the backup is up to date")
    assert report["oldest"] < report["encrypted_from"] < report["newest"]
    gaps = [[datetime.fromisoformat(gap[end]) for end in ("after", "before")] for gap in report["gaps"]]
    assert [after < at < before for (after, before), at in zip(gaps, unsaved, strict=True)] == 3 * [True]

    run("backup", tmp_path / "plain", "--seeds", site.address)  # as a node of 0.7.0 without the key saved it
    name = f"{datetime.now(UTC):%Y-%m-%dT%H-%M-%S.%fZ}-{site.store.node.status().last_applied}.geraft"
    (tmp_path / "plain").rename(site.bucket / name)
    assert verify(*options)["faults"][-1] == f"{name}: it is not encrypted, although earlier files are"


def test_damaged_database_is_a_fault(tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    """The checksums of the backup are right, because the cluster itself has the damage."""
    with closing(sqlite3.connect(file := tmp_path / "damaged.db")) as connection:
        connection.executescript("CREATE TABLE lost (number); INSERT INTO lost VALUES (1)")
    file.write_bytes(file.read_bytes()[:4096] + 4096 * b"?")
    site = Site(tmp_path, stack)
    with monkeypatch.context() as patch:
        patch.setattr(database_files, "_find_damage", lambda file: "")
        database_files.import_file(site.store, file, "other", rewrite_decimals=False)
    run("backup", tmp_path / "backup", "--seeds", site.address)
    report = verify(tmp_path / "backup", *APP)
    assert [(one["name"], bool(one["damage"])) for one in report["databases"]] == [("default", False), ("other", True)]
    assert [one.partition(":")[0] for one in report["faults"]] == ["the restored database other is damaged"]


class Counter(SimpleRaftApp):
    step = 1
    count = 0

    def process_read(self, request: bytes) -> bytes:
        return self.snapshot()

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.count += self.step
        return b""

    def snapshot(self) -> bytes:
        return b"count %d" % self.count

    def restore(self, snapshot: bytes | None) -> None:
        self.count = int(snapshot.split()[1]) if snapshot else 0

    def state_hash(self, entry_index: int, anew: bool) -> bytes:
        return self.snapshot()


def test_state_that_differs_from_the_hashes_in_the_log_is_a_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members, config = {"n1": free_addresses(1)[0]}, Config(state_check_entries=2)
    backup = ContinuousBackup(str(tmp_path / "bucket"), segment_seconds=0.05)
    with geraft.open(tmp_path / "n1", Counter, id="n1", members=members, config=config, backup=backup) as node:

        def add_and_ask(index: int) -> bool:
            node.apply(b"add")
            return any(feed.index >= index for feed in node.status().feeds)

        for _ in range(10):
            wait_until("it is saved", partial(add_and_ask, node.status().last_applied + 1))
    refused = invoke(backup.url)
    assert refused.exit_code == 2 and "name its app with --app" in refused.stderr
    assert verify(backup.url, "--app", f"{__name__}:Counter", "--app-is-isolated")["faults"] == []
    monkeypatch.setattr(Counter, "step", 2)
    (fault,) = verify(backup.url, "--app", f"{__name__}:Counter", "--app-is-isolated")["faults"]
    assert fault.startswith("the restored state differs from that of the cluster")


def test_database_of_geraft_sql_is_checked(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path / "n1", geraft.sql.Database, id="n1", members={"n1": address}) as database:
        database.execute("CREATE TABLE numbers (number)")
        run("backup", tmp_path / "backup", "--seeds", address)
    report = verify(tmp_path / "backup", "--app", "geraft.sql:Database")
    assert (report["faults"], [one["name"] for one in report["databases"]]) == ([], ["main"])


def test_full_backup_of_another_history_is_a_fault(saved: Saved) -> None:
    """The middle backup gets another time for its last entry, as after a reset of the cluster to a disk image."""
    keys, middle = at_rest.keys_in(saved.key_file), saved.fulls[1]
    plain = b"".join(at_rest.unseal(iter([middle.read_bytes()]), keys, SEALED))
    start = len(MAGIC) + HEAD.size
    end = start + HEAD.unpack_from(plain, len(MAGIC))[0]
    head = pb.BackupHead.FromString(plain[start:end])
    head.snapshot.time.elapsed_us += 1
    encoded = head.SerializeToString()
    pieces = [MAGIC, HEAD.pack(len(encoded), crc32(encoded)), encoded, plain[end:]]
    middle.write_bytes(b"".join(at_rest.seal(pieces, keys, SEALED)))
    (fault,) = verify(saved.bucket, *saved.options)["faults"]
    assert f"{middle.name} hold two histories" in fault


def app_with_own_snapshots() -> RaftApp:
    return to_raft_app(KeyValueApp(), FileRepository(os.environ["OWN_SNAPSHOTS"]))


def unpack(release: Path, directory: Path) -> None:
    with tarfile.open(release) as archive:
        archive.extractall(directory, [one for one in archive if "backup" in one.name])


def app_on_the_files_of_a_node() -> None:
    raise AssertionError("the factory alone may change the node's files")


@pytest.mark.parametrize("name", ["Counter", "app_on_the_files_of_a_node"])
def test_state_machine_of_a_user_runs_only_if_it_is_declared_as_isolated(name: str, tmp_path: Path) -> None:
    unpack(STORES / "a900b93.tar.xz", tmp_path)
    refused = invoke(tmp_path / "cluster" / "backup", "--app", f"{__name__}:{name}")
    assert refused.exit_code == 2 and "add --app-is-isolated" in refused.stderr


@pytest.mark.parametrize("factory", [Counter, partial(Counter)], ids=["class", "function"])
def test_state_machine_in_the_settings_of_a_site_is_refused_too(factory: Any, tmp_path: Path) -> None:
    site = sites.Site(str(tmp_path / "n1"), factory, backup=ContinuousBackup(str(tmp_path / "bucket")))
    with pytest.raises(click.UsageError, match="add --app-is-isolated"):
        run_for_site(site, ["verify-backup"], standalone_mode=False)


def test_site_may_create_its_object_with_a_function(saved: Saved, tmp_path: Path) -> None:
    site = sites.Site(str(tmp_path / "n1"), partial(Shop), members={"n1": free_addresses(1)[0]})
    arguments = ["verify-backup", str(saved.bucket), "--key-file", str(saved.key_file)]
    assert not run_for_site(site, arguments, standalone_mode=False)


def test_snapshots_of_a_node_are_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unpack(STORES / "a900b93.tar.xz", tmp_path)
    monkeypatch.setenv("OWN_SNAPSHOTS", str(tmp_path / "snapshots"))
    options = tmp_path / "cluster" / "backup", "--app", f"{__name__}:app_with_own_snapshots", "--app-is-isolated"
    index = verify(*options)["restored"]["last_index"]
    repository = FileRepository(tmp_path / "snapshots")
    assert repository.indexes() == []
    repository.save(index, [b"of a node"])
    refused = invoke(*options)
    assert refused.exit_code == 2 and "the app has snapshots already" in refused.stderr
    assert b"".join(repository.open(index)) == b"of a node"


@pytest.mark.parametrize("release", sorted(STORES.glob("*.tar.xz")), ids=lambda path: path.name[:7])
def test_backups_of_each_release_are_accepted(release: Path, tmp_path: Path) -> None:
    unpack(release, tmp_path)
    sources = [*tmp_path.glob("*/backup"), *tmp_path.glob("*_backup/bucket")]
    assert sources
    for source in sources:
        key_file = source.with_name("key")
        report = verify(source, *(["--key-file", key_file] if key_file.exists() else []))
        assert (report["faults"], report["gaps"]) == ([], [])
        assert bool(report["databases"]) == (source.parent.name != "cluster")


def during_replay(monkeypatch: pytest.MonkeyPatch, act: Callable[[], object]) -> None:
    """Call `act` within a command of the restore, which catches the first interruption and awaits the next."""

    def process_write(*arguments: object) -> None:
        with suppress(KeyboardInterrupt):
            act()
            wait_until("the command is interrupted", lambda: False)
        wait_until("the command is interrupted", lambda: False)

    monkeypatch.setattr(DatabasesApp, "process_write", process_write)


def test_sigterm_leaves_no_decrypted_data(saved: Saved, temporary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (abandoned := temporary / "geraft-verify-killed").mkdir()
    (abandoned / "state").write_text("left by SIGKILL")
    modes = []

    def end() -> None:
        modes.extend(path.stat().st_mode & 0o777 for path in temporary.iterdir())
        signal.raise_signal(signal.SIGTERM)

    during_replay(monkeypatch, end)
    done = invoke(saved.bucket, *saved.options)
    assert (done.exit_code, done.stdout, done.stderr.strip(), modes) == (1, "", "geraft: interrupted", [0o700])


def test_interruption_that_the_app_catches_is_no_fault(saved: Saved, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        with suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
        raise ValueError

    monkeypatch.setattr(scratch, "POLL_SECONDS", 600)  # The thread that repeats interruptions sleeps.
    monkeypatch.setattr(scratch, "REPEAT_SECONDS", 600)
    monkeypatch.setattr(DatabasesApp, "process_write", fail)
    done = invoke(saved.bucket, *saved.options)
    assert (done.exit_code, done.stdout, done.stderr.strip()) == (1, "", "geraft: interrupted")


def test_restore_stops_at_the_reserve_of_the_disk(saved: Saved, monkeypatch: pytest.MonkeyPatch) -> None:
    during_replay(monkeypatch, partial(monkeypatch.setattr, scratch, "MARGIN_BYTES", 2**60))
    done = invoke(saved.bucket, *saved.options)
    assert (done.exit_code, done.stdout) == (1, "") and "has no room for the restore" in done.stderr
