"""geraft restore: a new cluster, made of a backup, and of a log that goes on from there."""

from __future__ import annotations

import contextlib
import shutil
import uuid
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zlib import crc32

import click

from geraft.cli.backup_files import app_bytes, checked_head, fetched, key_option, unsealed
from geraft.cli.command import AppFactory, Failed, Members, NodeId, Text, taking_state
from geraft.cli.log import batches_of, opened
from geraft.cli.replay import apply_log
from geraft.cli.serve import STORAGES, make_app_and_storage
from geraft.client.backups import written_at
from geraft.files import DIRECTORY_MODE, make_directory, sync
from geraft.pb import geraft_pb2 as pb
from geraft.storage import LOG_NAMES

if TYPE_CHECKING:
    from geraft.app import RaftApp
    from geraft.core.snapshots import Snapshot

RESTORING = ".restoring"
"""In the data directory: what is restored, until it is whole."""
SNAPSHOTS = "snapshots"


class Instant(click.ParamType[datetime]):
    """A point in time, in UTC unless it says otherwise."""

    name = "time"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> datetime:
        try:
            given = datetime.fromisoformat(str(value))
        except ValueError:
            self.fail(f"{value!r} is no time such as 2026-12-24T18:00:00Z", parameter, context)
        return given if given.tzinfo is not None else given.replace(tzinfo=UTC)


@click.command()
@click.argument("source", metavar="FILE|URL")
@click.option(
    "--id", "node_id", type=NodeId(), required=True, metavar="NAME", help="The node's name in the new cluster."
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="Directory for the node: made if need be, without state of a node in it.",
)
@click.option(
    "--bootstrap", "voters", type=Members(), required=True, help="The first members of the new cluster, this one too."
)
@click.option("--cluster-name", type=Text(), default="", help="Of the new cluster; the same for each node.")
@click.option(
    "--storage",
    type=click.Choice([name for name in STORAGES if name != "memory"]),
    default="sqlite",
    show_default=True,
    help="What geraft serve will be told.",
)
@click.option(
    "--app", "factory", type=AppFactory(), default=None, help="As for geraft serve.  [default: the key-value store]"
)
@click.option(
    "--at",
    type=Instant(),
    default=None,
    help="Nothing that was written after this time, as 2026-12-24T18:00:00Z. The leader's clock counts.",
)
@click.option(
    "--log",
    "log_place",
    type=click.Path(exists=True, path_type=Path),
    default=None,
    help="Data directory of a stopped node: what its log has after the backup is applied, up to --at.",
)
@key_option
@click.option("--if-empty", is_flag=True, help="Do nothing if the directory holds a node: for use before each start.")
def restore(
    source: str,
    node_id: str,
    data_dir: Path,
    voters: dict[str, str],
    cluster_name: str,
    storage: str,
    factory: Callable[[], Any] | None,
    at: datetime | None,
    log_place: Path | None,
    key_file: Path | None,
    if_empty: bool,
) -> None:
    """Make the data directory of one node of a new cluster from a backup. Run it for each of its nodes.

    FILE, or the URL of one; of a URL where `geraft backup` keeps many, the newest is taken that is not after --at.
    All nodes get the same backup, --bootstrap and --cluster-name. Then start them with geraft serve: the new cluster
    goes on from that state. It is another cluster than the one that was backed up: what still runs of that can't mix
    with it. The app is asked to take the state before anything of it appears in the directory.

    \b
    Example: the first of three
      geraft restore monday.geraft --id n1 --data-dir n1 \\
          --bootstrap n1=127.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003
      geraft serve --id n1 --data-dir n1
    \b
    Example: as it was before somebody deleted the accounts, from the backups and what is left of a node
      geraft restore s3://bucket/backups --log old/n2 --at 2026-12-24T17:59:00Z --id n1 --data-dir n1 \\
          --bootstrap n1=127.0.0.1:7001
    """
    if node_id not in voters:
        raise click.UsageError(f"--bootstrap must name this node too: {node_id}=HOST:PORT")
    temporary = data_dir / RESTORING
    was_cut_short = temporary.exists()
    for name in (*LOG_NAMES.values(), *([] if was_cut_short else [SNAPSHOTS])):
        if (data_dir / name).exists():
            if if_empty:
                click.echo(f"{data_dir} holds a node, which stays as it is")
                return
            raise Failed(f"{data_dir / name} is there: a node's state is never written over another's")
    with fetched(source, at) as kept, unsealed(kept, key_file) as file:
        head = checked_head(file)
        if at is not None and written_at(head) > at:
            raise Failed(f"{source} has writes up to {written_at(head)}, after --at: take an earlier backup")
        is_new = not data_dir.exists()
        make_directory(data_dir)
        if was_cut_short:  # what it had moved by then is of no use without the log
            shutil.rmtree(data_dir / SNAPSHOTS, ignore_errors=True)
            shutil.rmtree(temporary)
        try:
            temporary.mkdir(DIRECTORY_MODE)
            log = _Log(log_place, at) if log_place is not None else None
            index = _fill(temporary, file, head, node_id, voters, cluster_name, storage, factory, log)
            # Within the directory, as that may be the root of a volume; the log last, as it makes a node of the rest.
            for made in sorted(temporary.iterdir(), key=lambda made: made.name == LOG_NAMES[storage]):
                made.rename(data_dir / made.name)
            sync(data_dir)
            temporary.rmdir()
        except BaseException:
            shutil.rmtree(temporary, ignore_errors=True)
            if is_new:
                with contextlib.suppress(OSError):
                    data_dir.rmdir()
            raise
    click.echo(
        f"{data_dir} holds node {node_id} with the state after entry {index};"
        f" start it with geraft serve --id {node_id} --data-dir {data_dir}"
        + (", and the same --app" if factory is not None else "")
    )


class _Log:
    """What a stopped node's log has after a backup, up to some time."""

    def __init__(self, place: Path, at: datetime | None) -> None:
        self.place = place
        self._until_us = at.timestamp() * 1_000_000 if at is not None else float("inf")

    def apply(self, app: RaftApp, head: pb.BackupHead, begin: Snapshot) -> Snapshot:
        """Take the app, which holds the backup, on from there; gives the snapshot that it then has. Raises Failed."""
        from geraft.app import DiskRaftApp
        from geraft.core.entries import EntryId

        if not head.sessions:
            raise Failed("the backup is of an earlier geraft, which did not say what --log needs: do without it")
        with opened(self.place) as (storage, state):
            if state.identity is None or state.identity.cluster_id != head.cluster_id:
                raise Failed(f"{self.place} is of another cluster than the backup")
            if not state.base.index <= begin.index <= state.last_entry.index:
                raise Failed(
                    f"the log in {self.place} has entries {state.first_index} to {state.last_entry.index}, and the"
                    f" backup ends at {begin.index}: take another backup, or the log of another node"
                )
            last = begin.last_entry
            is_base = begin.index == state.base.index
            term = state.base.term if is_base else next(batches_of(storage, begin.index, begin.index)).term
            if term != last.term:
                raise Failed(f"{self.place} and the backup differ in entry {last.index}: take the log of another node")
            for batch in batches_of(storage, begin.index + 1, state.last_entry.index):
                if batch.time.wall_us > self._until_us:
                    break
                last = EntryId(batch.term, batch.last_index)
            sessions = apply_log(app, storage, replace(begin, sessions=head.sessions), last.index).sessions.encode()
        if isinstance(app, DiskRaftApp):
            app.commit({}, last.index)
        store = app.copy_snapshot(last.index)
        if store is None:
            raise Failed(f"the {type(app).__name__} makes no copy of its state, so no log can be applied to a backup")
        store()
        app.install_snapshot(last.index)  # an app with a disk forgets that it was anybody's
        if last.index > begin.index:
            app.delete_snapshot(begin.index)
        size_bytes, checksum = 0, 0
        for chunk in app.open_snapshot(last.index):
            size_bytes += len(chunk)
            checksum = crc32(chunk, checksum)
        return replace(begin, last_entry=last, size_bytes=size_bytes, checksum=checksum, sessions=sessions)


def _fill(
    directory: Path,
    file: Path,
    head: pb.BackupHead,
    node_id: str,
    voters: dict[str, str],
    cluster_name: str,
    storage: str,
    factory: Callable[[], Any] | None,
    log: _Log | None,
) -> int:
    """The app's snapshot first, then a store that begins with it. Gives the index of its last entry."""
    from geraft.core.entries import EntryId
    from geraft.core.membership import initial_configuration, restored_cluster_id
    from geraft.objects.factory import open_anew
    from geraft.replicated.encoding import decode_snapshot, time_in_sessions
    from geraft.replicated.sessions import made_anew
    from geraft.storage.base import Identity

    kept = decode_snapshot(head.snapshot)
    time, origin, sessions = head.snapshot.time, f"{head.cluster_id} at {kept.index}", head.sessions
    app, store = make_app_and_storage(storage, directory, "full", factory)
    app.keep_beside(store.snapshots_path)
    with contextlib.ExitStack() as stack:
        stack.callback(open_anew(app))
        app.save_snapshot(app_bytes(file), kept.index)
        with taking_state(file):
            app.install_snapshot(kept.index)
        if log is not None:
            kept = log.apply(app, head, kept)
            time, sessions = time_in_sessions(kept.sessions), kept.sessions
            origin = (
                f"{head.cluster_id} at {kept.last_entry.term}.{kept.index}"  # one log may end otherwise than another
            )
    store.open()
    try:
        store.initialise(Identity(restored_cluster_id(voters, cluster_name, origin), node_id, uuid.uuid4().hex), [])
        store.reset(
            replace(
                kept,
                last_entry=EntryId(1, kept.index),  # terms of the old cluster mean nothing to the new one
                configuration=initial_configuration(voters),
                configuration_index=kept.index,
                sessions=made_anew(time, sessions),  # and no session: those of another cluster have expired
            )
        )
    finally:
        store.close()
    return kept.index
