"""The trial by which a machine shows that it could continue the backup, and writers that lack the key."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipapp
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from followed_site import Site, run

import geraft
from geraft import ContinuousBackup
from geraft.backups import saver, trial
from geraft.backups.location import BackupDirectory
from geraft.backups.trial import SavedEntry, why_trial_fails
from geraft.cli import main
from geraft.doctor.faults import faults_in
from geraft.errors import ConfigError, StorageFailed
from geraft.node import backup_trials
from geraft.security import at_rest
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.web import status_of

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(trial, "PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(saver, "IDLE_SECONDS", 0.2)
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.fixture
def key(tmp_path: Path) -> str:
    (tmp_path / "key").write_text("a" * 64)
    return str(tmp_path / "key")


def open_node(directory: Path, **options: Any) -> Structures:
    return geraft.open(directory / "n1", Structures, id="n1", members={"n1": free_addresses(1)[0]}, **options)


def saved_entry(site: Site) -> SavedEntry:
    site.add_saved(0)
    site.finish_following()
    return SavedEntry(BackupDirectory(str(site.bucket)).owner(), site.store.node.status().feeds[0].index)


def plain_files(site: Site) -> list[Path]:
    return [one for one in site.bucket.rglob("*") if one.is_file() and not one.read_bytes().startswith(at_rest.MAGIC)]


def test_trial_needs_the_newest_segment_and_its_key(site: Site, key: str, tmp_path: Path) -> None:
    site.follow(key_file=key)
    saved, settings = saved_entry(site), ContinuousBackup(str(site.bucket), key)
    assert why_trial_fails(settings, saved) == ""
    assert "no key was given" in why_trial_fails(ContinuousBackup(str(site.bucket)), saved)
    assert "lacks the newest saved file" in why_trial_fails(settings, saved._replace(entry_index=10**6))
    elsewhere = ContinuousBackup(str(tmp_path / "elsewhere"), key)
    assert "lacks the newest saved file" in why_trial_fails(elsewhere, saved)
    assert why_trial_fails(elsewhere, saved._replace(entry_index=0)) == "" and not (tmp_path / "elsewhere").exists()
    Path(key).write_text("b" * 64)
    assert "a key that is not among those given" in why_trial_fails(settings, saved)


def test_trial_with_a_key_finds_that_the_leader_does_not_encrypt(site: Site, key: str) -> None:
    site.follow()
    assert "are not encrypted" in why_trial_fails(ContinuousBackup(str(site.bucket), key), saved_entry(site))


def test_trial_outlasts_a_short_outage_of_the_place(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_after_failures(place: BackupDirectory, segment: object) -> bytes:
        if failures:
            raise StorageFailed(failures.pop())
        return read(place, segment)

    site.follow()
    saved, settings, read = saved_entry(site), ContinuousBackup(str(site.bucket)), BackupDirectory.read
    monkeypatch.setattr(BackupDirectory, "read", read_after_failures)
    for seconds, result in ((3600.0, ""), (0.0, "away")):
        failures = ["away"] * 5
        monkeypatch.setattr(trial, "UNREACHABLE_SECONDS", seconds)
        assert why_trial_fails(settings, saved) == result


def test_encrypted_backup_beside_an_unencrypted_continuous_one_gets_a_warning(site: Site, key: str) -> None:
    site.follow()
    saved_entry(site)
    command = ["backup", f"file://{site.bucket}", "--key-file", key, "--seeds", site.address]
    assert "needs this key too" in CliRunner().invoke(main, command).stderr
    assert CliRunner().invoke(main, command).stderr == ""


def test_trial_is_repeated_without_a_change_of_the_leader(
    tmp_path: Path, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_trials, "INTERVAL_SECONDS", 0.2)
    results = []
    run_process = backup_trials.BackupTrials._run_process
    monkeypatch.setattr(
        backup_trials.BackupTrials, "_run_process", lambda *given: results.append(run_process(*given)) or results[-1]
    )
    with open_node(tmp_path, backup=ContinuousBackup(str(tmp_path / "saved"), key)):
        wait_until("several trials are made", lambda: len(results) > 3, 120)
    assert set(results) == {""}


def test_backup_without_a_first_file_is_a_fault_only_after_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_trials, "BACKUP_SECONDS_MAX", 3600.0)
    # The sleep stands for an upload that hangs. Its process ends with the node.
    (tmp_path / "sitecustomize.py").write_text(
        "import geraft, time\ngeraft.Client.backup = lambda *_, **__: time.sleep(3600)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    config = geraft.Config(stop_timeout_seconds=1.0)  # the stop waits for the backup
    with open_node(tmp_path, backup=str(tmp_path / "saved"), config=config) as store:
        wait_until("the backup has begun", lambda: store.node.status().feeds, 90)
        assert faults_in([status_of(store.node)]) == []
        monkeypatch.setattr(backup_trials, "BACKUP_SECONDS_MAX", 0.1)
        (fault,) = wait_until("it is a fault", lambda: faults_in([status_of(store.node)]), 90)
        assert "has saved nothing" in str(fault)


ZIPPED_PROGRAM = """
import sys, time, geraft, geraft.structures
assert "shop.pyz" in geraft.__file__
with geraft.open("n1", geraft.structures.Structures, id="n1", members={"n1": sys.argv[1]}, backup=sys.argv[2]) as store:
    while not store.node.status().backup_age_seconds:
        assert not store.node.status().backup_trial_error
        time.sleep(0.05)  # polls; the time limit of the process ends the wait
"""


def test_zipapp_saves_its_backup(tmp_path: Path) -> None:
    ignored = shutil.ignore_patterns("__pycache__", "testing")
    shutil.copytree(Path(geraft.__file__).parent, tmp_path / "shop/geraft", ignore=ignored)
    (tmp_path / "shop/__main__.py").write_text(ZIPPED_PROGRAM)
    zipapp.create_archive(tmp_path / "shop")
    command = [sys.executable, "shop.pyz", *free_addresses(1), tmp_path / "saved"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=300)
    assert list(tmp_path.glob("saved/*.geraft"))


def test_rule_47_continuous_backup_without_a_key_adds_nothing_to_an_encrypted_backup(site: Site, key: str) -> None:
    site.follow(key_file=key)
    saved_entry(site)
    site.follow()
    site.add(1)
    wait_until("it is refused", lambda: "is encrypted" in site.store.node.status().backup_error or plain_files(site))
    assert plain_files(site) == []


def test_rule_47_running_backup_without_a_key_saves_no_further_full_backup(
    site: Site, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saver, "CHECK_SEGMENTS", 10**6)
    site.follow()
    site.add_saved(0)
    site.add_saved(1)
    run("backup", f"file://{site.bucket}", "--key-file", key, "--seeds", site.address)
    monkeypatch.setattr(saver, "FULL_INTERVAL", timedelta(0))
    site.add(2)
    wait_until("it is tried", lambda: site.warnings or len(list(site.bucket.glob("*.geraft"))) > 2)
    assert len(list(site.bucket.glob("*.geraft"))) == 2 and "is encrypted" in site.warnings[0]


def test_rule_47_single_backup_without_a_key_refuses_an_encrypted_place(site: Site, key: str) -> None:
    command = "backup", f"file://{site.bucket}", "--seeds", site.address
    run(*command)
    site.add(0)
    run(*command, "--key-file", key)
    site.add(1)
    with pytest.raises(ConfigError, match="To turn encryption off, choose another URL"):
        run(*command)
    assert len(plain_files(site)) == 1
