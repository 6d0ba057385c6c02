"""geraft backup and snapshot: copies of the state of a running cluster, in files or on its nodes."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path

import click

from geraft.admin.command import (
    AddressParam,
    Failed,
    client_of,
    cluster_options,
    group_option,
    make_timeout_option,
    one_line,
)
from geraft.backups.claim import Claim, head_in, history_in
from geraft.backups.location import BackupDirectory
from geraft.backups.retention import Retention
from geraft.backups.settings import KEEP_DAYS, SEGMENT_SECONDS, ContinuousBackup
from geraft.backups.transfers import TransferDenied
from geraft.cli.backup_files import encrypt_backup, key_option
from geraft.client.backups import LEADER_SECONDS, Backup
from geraft.errors import GeraftError, NotLeader, StorageFailed
from geraft.files import new_file
from geraft.pb import geraft_pb2 as pb
from geraft.storage.node_files import check_no_node_file


@click.command()
@click.argument("destination", metavar="FILE|URL")
@cluster_options
@click.option(
    "--node",
    "address",
    type=AddressParam(),
    default=None,
    help="Node to back up.  [default: the leader]",
)
@click.option(
    "--if-leader", is_flag=True, help="Do nothing unless --node is the leader. Use it for a cron job on each machine."
)
@make_timeout_option(600.0, "Time limit for each answer of the node. The upload has none.")
@key_option
@click.option("--force", is_flag=True, help="Replace FILE if it exists, unless it is a file of a node.")
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    default=None,
    metavar="N",
    help="Keep the newest N backups below URL, and delete this cluster's older ones.",
)
@click.option(
    "--every",
    "interval_seconds",
    type=click.FloatRange(min=1),
    default=None,
    metavar="SECONDS",
    help="Make a backup at this interval until interrupted. A failure is reported, and the next backup follows.",
)
@click.option(
    "--follow", is_flag=True, help="Save each write within seconds, and daily full backups, until interrupted."
)
@click.option(
    "--keep-days",
    type=float,
    default=None,
    metavar="DAYS",
    help=f"With --follow: for how long each moment can be restored.  [default: {KEEP_DAYS:g}]",
)
@click.option(
    "--segment-seconds",
    type=float,
    default=None,
    metavar="SECONDS",
    help=f"With --follow: the time between two uploads of new writes, at most 30.  [default: {SEGMENT_SECONDS:g}]",
)
def backup(
    destination: str,
    seeds: tuple[str, ...],
    group: str,
    address: str | None,
    if_leader: bool,
    timeout_seconds: float,
    key_file: Path | None,
    force: bool,
    keep: int | None,
    interval_seconds: float | None,
    follow: bool,
    keep_days: float | None,
    segment_seconds: float | None,
) -> None:
    """Write the state of a running cluster to FILE, or to a new file below URL.

    The leader creates a snapshot while it keeps working, and sends it. The snapshot contains every write that was
    answered before the command began. The file appears under its name once it is complete and on disk, and only its
    owner can read it. URL can be any URL that fsspec supports, such as s3://bucket/backups; files there are named after
    the time of the last write in them.

    With --node the leader is spared the work, but the state may be slightly older. Without --key-file, the command
    refuses a URL whose newest backup is encrypted. It skips that test if the credentials may only upload, and only
    warns if that backup is listed but can't be read, as in S3 Glacier.

    --keep deletes only backups that hold earlier states of this cluster. To check that, it needs the permission to read
    them as well as to delete them.

    The command streams the snapshot, and needs no temporary file. The node keeps the snapshot until the backup ends. It
    aborts the backup if the command answers no ping for 90 seconds, or reads no data for a day.

    \b
    Example
      geraft backup monday.geraft --seeds 127.0.0.1:7001,127.0.0.1:7002
    \b
    Example: a continuous backup, from which each moment of the last week can be restored
      geraft backup s3://bucket/backups --follow --seeds 127.0.0.1:7001,127.0.0.1:7002
    \b
    Example: hourly backups, kept for two days
      geraft backup s3://bucket/backups --every 3600 --keep 48 --seeds 127.0.0.1:7001,127.0.0.1:7002
    \b
    Example: an encrypted backup
      openssl rand -hex 32 > backups.key
      geraft backup s3://bucket/backups --key-file backups.key
    """
    if if_leader and address is None:
        raise click.UsageError("--if-leader needs --node HOST:PORT")
    next(encrypt_backup(iter(()), key_file), b"")  # raises for an invalid key before the cluster creates a snapshot

    if follow:
        if address or keep or interval_seconds or force:
            raise click.UsageError("--follow excludes --node, --keep, --every and --force")
        url = destination if "://" in destination else os.path.abspath(destination)
        settings = ContinuousBackup(
            url,
            str(key_file or ""),
            KEEP_DAYS if keep_days is None else keep_days,
            SEGMENT_SECONDS if segment_seconds is None else segment_seconds,
        )
        return _follow(settings, seeds, group)
    if segment_seconds is not None:
        raise click.UsageError("--segment-seconds needs --follow")
    if keep_days is not None:
        raise click.UsageError("--keep-days needs --follow")

    def save(write: Callable[[Backup, bytes], str]) -> pb.BackupHead | None:
        """Pass the backup and its first piece to `write`, which returns the backup's name.

        Return the header; None if --if-leader prevents the backup.
        """
        with client_of(seeds if address is None else (address,), LEADER_SECONDS, group) as client:
            try:
                made = client.backup(address or "", timeout_seconds, only_leader=if_leader)
            except NotLeader:
                if not if_leader:
                    raise
                click.echo(f"{address} is not the leader: nothing to do")
                return None
            with closing(made.pieces):
                head = next(made.pieces)
                click.echo(f"{write(made, head)}: {_describe(made)}")
        return head_in([head])

    def write_file(made: Backup, head: bytes) -> str:
        temporary = f"{path}.{secrets.token_hex(8)}.temporary"
        with new_file(path, temporary) as descriptor, os.fdopen(descriptor, "wb", closefd=False) as out:
            out.writelines(encrypt_backup(chain([head], made.pieces), key_file))
        return destination

    def upload(made: Backup, head: bytes) -> str:
        with suppress(StorageFailed):  # the credentials may allow only uploads
            if (owner := place.owner()) not in ("", history_in([head])):  # a restore would ignore this backup
                raise Failed(f"{place.url} holds the continuous backup of another cluster: choose another URL")
            if owner and key_file and not Claim(place, owner, "").find_encrypted():
                click.echo(f"warning: a continuous backup in {place.url} now needs this key too, or stops", err=True)
        _check_key(place, str(key_file or ""))
        return place.put(encrypt_backup(chain([head], made.pieces), key_file), made.written_at, made.last_index)

    def put() -> None:
        head = save(upload)
        if head is not None and keep is not None:
            _delete_older(place, Retention(place, head, str(key_file or "")), keep)

    if "://" not in destination:
        if keep is not None or interval_seconds is not None:
            raise click.UsageError(
                "--keep and --every need a URL. For a local directory use file:///var/backups/geraft"
            )
        path = os.path.abspath(destination)
        if os.path.isdir(path) or destination.endswith("/"):
            raise click.UsageError(
                f"{destination or path} is a directory: name a file in it, or keep several backups there with"
                f" file://{path}"
            )
        check_no_node_file(path)
        if os.path.lexists(path) and not force:
            raise Failed(f"{destination} exists: choose another name, or replace it with --force")
        save(write_file)
        return
    place = BackupDirectory(destination)
    if interval_seconds is None:
        return put()
    while True:
        try:
            put()
        except (Failed, GeraftError, OSError) as error:
            click.echo(f"geraft: {one_line(error) or type(error).__name__}", err=True)
        time.sleep(interval_seconds)


def _check_key(place: BackupDirectory, key_file: str) -> None:
    """Refuse a plain backup beside an encrypted one, unless the place denies the reading (docs/internals/hazards.md,
    rule 47)."""
    try:
        Claim(place, "", key_file).check_key()
    except TransferDenied as error:
        with suppress(TransferDenied):  # Credentials that may only upload get no warning.
            if place.names(datetime.now(UTC)):
                click.echo(
                    f"warning: this backup is not encrypted, and the last one may be: {one_line(error)}", err=True
                )


def _delete_older(place: BackupDirectory, retention: Retention, keep: int) -> None:
    try:
        if deleted := retention.keep(keep):
            click.echo(f"{place.url}: deleted {', '.join(deleted)}")
    except StorageFailed as error:
        click.echo(f"warning: old backups stay: {one_line(error)}", err=True)
    if spared := retention.describe_spared():
        click.echo(f"warning: old backups stay: {spared}", err=True)


def _follow(settings: ContinuousBackup, seeds: tuple[str, ...], group: str) -> None:
    from geraft.backups.saver import Saver

    with client_of(seeds, LEADER_SECONDS, group) as client:
        Saver(client, settings, click.echo, lambda line: click.echo(f"geraft: {one_line(line)}", err=True)).run()


def _describe(made: Backup) -> str:
    return (
        f"the state of cluster {made.cluster_id} after entry {made.last_index},"
        f" {made.size_bytes} bytes, from {made.node_id} at {made.address}"
    )


@click.command()
@click.argument("address", type=AddressParam())
@group_option
@make_timeout_option(60.0, "Time limit for the snapshot.")
def snapshot(address: str, group: str, timeout_seconds: float) -> None:
    """Create a snapshot on the node at ADDRESS now, from its last snapshot and the log.

    Prints the index of the last log entry in the snapshot. The node then deletes the log entries that it no longer
    needs. A node whose state differs from that of the other nodes fetches a snapshot from the leader instead.

    \b
    Example
      geraft snapshot 127.0.0.1:7001
    """
    with client_of([address], timeout_seconds, group) as client:
        index = client.take_snapshot(address, timeout_seconds=timeout_seconds)
    click.echo(f"{address} holds a snapshot of entry {index}")
