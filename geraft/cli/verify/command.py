"""geraft verify-backup: rehearses the restore of a backup, and verifies its other files."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import click

from geraft.admin.command import (
    AppFactoryParam,
    Failed,
    cluster_options,
    current_site,
    describe_user_error,
    is_site_from_environment,
    make_app,
    make_timeout_option,
    one_line,
    typed_app_name,
)
from geraft.backups.location import NAME, BackupDirectory
from geraft.backups.settings import KEEP_DAYS_MAX
from geraft.cli.backup_files import encrypt_backup, key_option
from geraft.cli.verify.cluster import LeaderState, ask_leader
from geraft.cli.verify.files import verify_files
from geraft.cli.verify.rehearsal import Rehearsal, rehearse
from geraft.cli.verify.report import Report
from geraft.cli.verify.scratch import Scratch, scratch_directory
from geraft.common.urls import without_secrets
from geraft.errors import ConfigError, GeraftError, StorageError
from geraft.runtime.reports.status import counted

ATTEMPTS = 3
"""Number of restores that are tried if the newest full backup is deleted during each of them."""


@click.command(name="verify-backup")
@click.argument("source", metavar="FILE|URL")
@key_option
@click.option(
    "--app",
    "factory",
    type=AppFactoryParam(),
    default=None,
    help="The app or class.  [default: the key-value store or Structures; for a site, its class]",
)
@click.option(
    "--app-is-isolated",
    is_flag=True,
    help="Confirm that --app keeps its state only in memory, or in new files from the module tempfile.",
)
@click.option(
    "--keep-days",
    type=float,
    default=None,
    metavar="DAYS",
    help="Leave out the files that only older moments need.  [default: all files; for a site, its BACKUP_KEEP_DAYS]",
)
@cluster_options
@make_timeout_option(2.0, "Time limit for the answer of each node.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def verify_backup(
    source: str,
    key_file: Path | None,
    factory: Callable[[], Any] | None,
    app_is_isolated: bool,
    keep_days: float | None,
    seeds: tuple[str, ...],
    group: str,
    timeout_seconds: float,
    as_json: bool,
) -> None:
    """Rehearse the restore of a backup, and verify its other files. Exit with 1 for a fault.

    The source is a FILE or a URL, as for geraft restore. For a site, it is the site's BACKUP_URL by default. The
    command restores the newest moment into a temporary directory below TMPDIR, and checks the state and each database.
    It then reads the other full backups and segments, and prints the oldest and the newest moment that can be restored,
    with any gaps. It changes nothing in the backup, and stops before it would use the reserve of the disk.

    A gap is a fault if saved files are missing or damaged, but not if the writes were never saved. No cluster needs to
    run. If its leader answers, a continuous backup that is more than a minute behind is a fault too. Only this
    comparison shows that the very last segments are missing. A file that has expired, or expires during the command, is
    no fault.

    The command loads the backup into the app, which overwrites any storage that the app shares with a node. So --app
    needs --app-is-isolated, unless it names the class of a replicated object or of one of geraft's own apps. The
    command deletes the app's temporary files afterwards.

    \b
    Example
      geraft verify-backup monday.geraft
      geraft verify-backup s3://bucket/backups --key-file backups.key --seeds 127.0.0.1:7001
      geraft verify-backup s3://bucket/backups --json | jq -r .oldest
    """
    if keep_days is not None and not 0 < keep_days <= KEEP_DAYS_MAX:
        raise click.UsageError(f"--keep-days must be above 0 and at most {KEEP_DAYS_MAX}, not {keep_days:g}")
    if is_site_from_environment() and not typed_app_name():
        factory = None  # The variables do not name the site's class.
    if factory is not None and not (app_is_isolated or _has_no_own_storage(factory)):
        name = typed_app_name() or "the app in the site's settings"
        raise click.UsageError(
            f"the rehearsal would overwrite any files or databases that {name} shares with a node. If the app keeps its"
            " state only in memory, add --app-is-isolated. Otherwise also name a factory that puts the app's files"
            " into tempfile.mkdtemp()"
        )
    next(encrypt_backup(iter(()), key_file), b"")  # An invalid key file is no fault of the backup.
    site = current_site()
    site_backup = site.backup if site is not None and site.backup and site.backup.url == source else None
    keep_days = keep_days or (site_backup.keep_days if site_backup else None)
    is_directory = ("://" in source or os.path.isdir(source)) and not NAME.fullmatch(source.rpartition("/")[2])
    place = BackupDirectory(source) if is_directory else None
    leader = ask_leader(seeds, timeout_seconds, group) if place else ""

    report = Report(without_secrets(source), None, None, "", [])
    with scratch_directory() as scratch:
        try:
            report.restored = _rehearse_newest(place, scratch, partial(rehearse, source, key_file, factory))
            report.faults += _faults_of(report.restored)
        except click.ClickException, ConfigError, OSError, MemoryError:
            raise  # The backup is not to blame for these.
        except Exception as error:
            reason = str(error) if isinstance(error, Failed | GeraftError) else describe_user_error(error)
            reason = re.sub(rf"{re.escape(str(scratch.path))}/[^/\s]+/", "", reason)  # names the file, not its copy
            report.faults.append(f"the restore fails: {reason}")
        scratch.check()
        if place is not None:
            try:
                kept = timedelta(days=keep_days) if keep_days else None
                report.files = verify_files(place, str(key_file or ""), kept)
                report.faults += report.files.faults
            except StorageError as error:
                report.faults.append(f"the files can't be verified: {error}")
    if report.restored and report.files and (report.files.is_continuous or site_backup):
        _compare(report, report.restored, leader, is_of_site=site_backup is not None)

    if as_json:
        click.echo(json.dumps(report.to_json(), indent=2))
    else:
        click.echo("\n".join(map(one_line, report.lines())))
    if report.faults:
        raise Failed(f"{report.source} has {counted(len(report.faults), 'fault')}: {report.faults[0]}")


def _has_no_own_storage(factory: Callable[[], Any]) -> bool:
    """Return whether geraft chooses the place for the state of the factory's app."""
    from geraft.objects import ReplicatedObject
    from geraft.objects.factory import object_class_of

    if not isinstance(factory, type):
        # Only the function of a site is safe to call, because each process of the site calls it too.
        return not typed_app_name() and object_class_of(make_app(factory)) is not None
    return factory.__module__.startswith("geraft.") or issubclass(factory, ReplicatedObject)


def _rehearse_newest(place: BackupDirectory | None, scratch: Scratch, attempt: Callable[[], Rehearsal]) -> Rehearsal:
    """Return the result of the attempt. Repeat the attempt if it has failed while full backups have expired."""
    if place is not None:
        for _ in range(ATTEMPTS - 1):
            names = set(place.names(datetime.now(UTC)))
            try:
                return attempt()
            except Failed, StorageError:
                scratch.check()
                if names <= set(place.names(datetime.now(UTC))):
                    raise
    return attempt()


def _faults_of(restored: Rehearsal) -> Iterator[str]:
    if restored.differing:
        yield (
            f"the restored state differs from that of the cluster at entry {min(restored.differing)}. Either this is"
            " another version of the app, or it is not deterministic: see geraft check-app"
        )
    for database in restored.databases:
        if database.damage:
            yield f"the restored database {database.name} is damaged: {database.damage}"


def _compare(report: Report, restored: Rehearsal, leader: LeaderState | str, *, is_of_site: bool) -> None:
    """Add the comparison of a continuous backup with the running cluster to the report.

    is_of_site: whether the source is the BACKUP_URL of the site, whose cluster must save to it.
    """
    if isinstance(leader, str):
        report.cluster = f"not compared: {leader}"
    elif leader.history != restored.history:
        report.cluster = "not compared: the backup is of another cluster, or from before a restore or a recovery"
        if is_of_site:
            error = f": {leader.backup_error}" if leader.backup_error else ""
            report.faults.append(f"the running cluster has saved nothing to its BACKUP_URL{error}")
    elif lag := leader.explain_lag(restored):
        report.cluster = "the backup is behind"
        report.faults.append(f"the continuous backup is behind: {lag}")
    else:
        report.cluster = "the backup is up to date"
