"""geraft replay: applies the log of a stopped node to a new app, up to any entry."""

from __future__ import annotations

import base64
import contextlib
import os
import secrets
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import (
    AppFactoryParam,
    Failed,
    describe_user_error,
    explain_state_errors,
    for_terminal,
    make_app,
)
from geraft.cli.data import print_data, structures_over
from geraft.cli.log_stores import open_log_store, open_snapshot_of_node
from geraft.cli.progress import progress_bar
from geraft.errors import ClassEdited, GeraftError
from geraft.files import new_file
from geraft.storage.node_files import check_no_node_file, find_snapshots

if TYPE_CHECKING:
    from geraft.app import RaftApp
    from geraft.core.entries import StateHash
    from geraft.core.snapshots import Snapshot
    from geraft.runtime.applying.applier import Applier
    from geraft.simple import SimpleRaftApp
    from geraft.storage.base import RaftStorage


@click.command()
@click.argument("place", type=click.Path(exists=True, path_type=Path), metavar="PATH")
@click.argument("factory", type=AppFactoryParam(), metavar="MODULE:FACTORY")
@click.option(
    "--to", "last", type=click.IntRange(min=0), default=None, help="Last entry to apply.  [default: the newest]"
)
@click.option(
    "--read", "request", default=None, metavar="TEXT", help="Then send this query to the app and print its answer."
)
@click.option(
    "--read-base64", "request_base64", default=None, metavar="BASE64", help="Like --read, for a binary query in base64."
)
@click.option(
    "--data",
    "shown",
    is_flag=False,
    flag_value="",
    default=None,
    metavar="[NAME]",
    help="Then list the structures, or print all items of the structure NAME, as geraft data does.",
)
@click.option(
    "--snapshot-to",
    type=click.Path(dir_okay=False, path_type=Path),
    default=None,
    help="Write a snapshot of the state to this file.",
)
@click.option(
    "--snapshots",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default=None,
    help="Directory with the snapshots of the node, if its log was truncated.  [default: PATH/snapshots]",
)
def replay(
    place: Path,
    factory: Callable[[], Any],
    last: int | None,
    request: str | None,
    request_base64: str | None,
    shown: str | None,
    snapshot_to: Path | None,
    snapshots: Path | None,
) -> None:
    """Apply the log of a stopped node to a new app, up to any entry, and query or save its state.

    PATH is the data directory of the node, or its store; neither is changed. FACTORY is a class or function without
    arguments that creates the app. If the log was truncated, the replay begins with the newest snapshot that is not
    later than --to. The last entries of the log of a failed leader may never have been committed.

    The command reports the first entry after which the state differs from the hashes in the log. An exception of
    process_write ends the replay at that entry. If the app keeps its state on disk, FACTORY must create it in an empty
    location. For a replicated class, the log has the outcomes of its commands. Calls that geraft 0.8.0 or earlier has
    logged run again, and only if GERAFT_ACCEPT_EDITS names the class.

    The command needs space for three copies of the state in the temporary directory, which TMPDIR selects.

    \b
    Example: the value of a before entry 1000
      geraft replay n1 geraft.kv:KeyValueApp --to 999 --read-base64 $(python -c \\
          'from geraft.kv import get; from base64 import b64encode; print(b64encode(get("a")).decode())')
    \b
    Example: the list "notes" of a site before entry 1000
      geraft replay n1 geraft.structures:Structures --to 999 --data notes
    \b
    Example: compare the states of two nodes after the same entry
      geraft replay n1 bank:Bank --to 5000 --snapshot-to n1.state
      geraft replay n2 bank:Bank --to 5000 --snapshot-to n2.state && cmp n1.state n2.state
    \b
    Example: earlier content of a geraft.sql database
      geraft replay n1 geraft.sql:Database --to 5000 --snapshot-to then.db && sqlite3 then.db
    """
    from geraft.app import RaftApp
    from geraft.objects.factory import object_class_of, open_empty
    from geraft.simple import SimpleRaftApp, to_raft_app

    made = make_app(factory)
    if not isinstance(made, RaftApp | SimpleRaftApp):
        raise Failed(
            f"the factory created a {type(made).__name__}, which is not a ReplicatedObject, SimpleRaftApp or RaftApp"
        )
    if snapshot_to is not None:
        check_no_node_file(snapshot_to)
    asked = _request(request, request_base64)
    with contextlib.ExitStack() as stack:
        storage, state = stack.enter_context(open_log_store(place))
        kept = snapshots or Path(find_snapshots(storage))
        to = state.last_entry.index if last is None else last
        usable = [snapshot for snapshot in state.snapshots if snapshot.index <= to]
        snapshot = usable[-1] if usable else None
        start = snapshot.index if snapshot is not None else 0
        if to > state.last_entry.index:
            raise Failed(f"the log ends at entry {state.last_entry.index}")
        if start < state.base.index:
            raise Failed(
                f"entries up to {state.base.index} were deleted, and there is no snapshot of entry {to} or before"
            )
        # The snapshots and page stores of the replay must not touch those of the node, and may not fit in memory.
        scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="geraft-replay-"))
        app = to_raft_app(made) if isinstance(made, SimpleRaftApp) else made
        app.keep_beside(os.path.join(scratch, "snapshots"))
        stack.callback(open_empty(app))
        with explain_state_errors(place):
            if snapshot is not None and not has_snapshot(app, start):
                app.save_snapshot(open_snapshot_of_node(str(kept), snapshot, factory), start)
            app.install_snapshot(start or None)
        applier = apply_log(app, storage, snapshot, to)
        judge = applier.hash_checker
        origin = f" on the snapshot of entry {start}" if start else ""
        click.echo(f"applied {to - start} entries{origin}, up to {to}", err=True)
        if judge.differing:
            click.echo(
                f"the state differs from that of a majority of the cluster at entry {min(judge.differing)}"
                + (f", and was the same at entry {judge.sound_index}" if judge.sound_index else "")
                + ". Either this is another version of the app, or it is not deterministic: see geraft check-app",
                err=True,
            )
        elif judge.sound_index:
            click.echo(f"the state is that of a majority of the cluster, up to entry {judge.sound_index}", err=True)
        if applier.replies is not None and (index := applier.replies.differing_index):
            click.echo(f"the replies up to entry {index} differ from those of their first run", err=True)
        if judge.uncompared_index:
            click.echo(
                f"the state was not compared at entry {judge.uncompared_index}, because a registered type had other"
                " fields or members then: replay with the classes of that time to compare it",
                err=True,
            )
        if snapshot_to is not None:
            _write(snapshot_to, _state_of(made, app, storage, snapshot, to))
        if asked is not None:
            answer = app.process_read(asked)
            click.echo(for_terminal(answer) if sys.stdout.isatty() else answer)
        if shown is not None:
            print_data(structures_over(object_class_of(made), _LocalQueries(app)), shown, 0)


class _LocalQueries:
    """A stand-in for the cluster behind a replicated object, which answers the object's queries from an app in this
    process."""

    def __init__(self, app: RaftApp) -> None:
        self._app = app

    def read(self, request: bytes, *_: Any, **__: Any) -> bytes:
        return self._app.process_read(request)

    def apply(self, command: bytes, *_: Any, **__: Any) -> bytes:
        raise Failed("a replay can't run new commands: it applies only those of the log")

    commit = apply


def _write(target: Path, pieces: Iterable[bytes]) -> None:
    """Write a file atomically, readable only by its owner. A pipe or device is written directly."""
    if os.path.exists(target) and not os.path.isfile(target):  # the pipe behind /dev/stdout has no real path
        with open(target, "wb") as out:
            out.writelines(pieces)
        return
    path = os.path.realpath(target)
    temporary = f"{path}.{secrets.token_hex(8)}.temporary"
    with new_file(path, temporary) as descriptor, os.fdopen(descriptor, "wb", closefd=False) as out:
        out.writelines(pieces)


def _state_of(
    made: RaftApp | SimpleRaftApp, app: RaftApp, storage: RaftStorage, begin: Snapshot | None, index: int
) -> Iterator[bytes]:
    """Return the app's state as chunks of bytes. Raises Failed.

    made: the object that the factory returned.
    app: the RaftApp that wraps that object.
    """
    from geraft.pages.app import DatabasesApp
    from geraft.simple import SimpleRaftApp

    has_databases = isinstance(app, DatabasesApp) and app.database_statuses()
    if isinstance(made, SimpleRaftApp) and not has_databases:
        yield made.snapshot()
    elif begin is not None and begin.index == index:
        yield from app.open_snapshot(index)
    else:
        try:
            save_state(app, storage, begin, index, "Pass --to with the index of a snapshot of the node")
            yield from app.open_snapshot(index)
        finally:
            app.delete_snapshot(index)  # The app may store it among the snapshots of the node.


def has_snapshot(app: RaftApp, index: int) -> bool:
    """Return whether the app can read a snapshot of the index."""
    with contextlib.suppress(Exception):  # Each app has its own error for a missing snapshot.
        return any(app.open_snapshot(index))
    return False


def save_state(app: RaftApp, storage: RaftStorage, begin: Snapshot | None, index: int, advice: str) -> None:
    """Let the app store the snapshot of the index, after apply_log has applied the entries from `begin` up to it.

    As on a node, the app copies its state if it can, and folds the entries otherwise. If it can do neither, Failed is
    raised with the advice.
    """
    from geraft.app import DiskRaftApp
    from geraft.runtime.snapshots.snapshot_manager import fold_log

    if isinstance(app, DiskRaftApp):
        app.commit({}, index)
    try:
        if (store := app.copy_snapshot(index)) is not None:
            store()
        elif begin is None or begin.index < index:
            fold_log(app, storage, begin, index)
    except NotImplementedError as error:
        raise Failed(f"the {type(app).__name__} can neither copy nor fold its state: {error!r}. {advice}") from None
    except GeraftError, OSError, MemoryError:
        raise
    except Exception as error:
        raise Failed(f"the {type(app).__name__} can't save its state: {describe_user_error(error)}") from error


def _request(text: str | None, encoded: str | None) -> bytes | None:
    if text is not None and encoded is not None:
        raise click.UsageError("--read and --read-base64 exclude each other")
    if encoded is None:
        return None if text is None else text.encode()
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError as error:
        raise click.UsageError(f"--read-base64: {error}") from None


def apply_log(
    app: RaftApp, storage: RaftStorage, snapshot: Snapshot | None, last_index: int, first_run: StateHash | None = None
) -> Applier:
    """Apply the entries after the snapshot up to last_index, as a node does. Return the Applier, which holds the
    sessions.

    The app must already hold the state of the snapshot. If process_write raises, the entry is not retried, and Failed
    is raised.

    first_run: a checksum that the app's replies must reach. Otherwise ClassEdited is raised.
    """
    from geraft.runtime.applying.applier import Applier, ApplyWork
    from geraft.runtime.applying.callbacks import ApplierEvents, SnapshotMaker

    first_index = snapshot.index + 1 if snapshot is not None else 1

    class ReplayEvents(ApplierEvents):
        def applied(self, index: int) -> None:
            show(index - first_index + 1)

        def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
            if isinstance(error, ClassEdited):
                raise Failed(str(error))
            raise Failed(f"process_write of entry {index} raised {error!r}")

    applier = Applier(app, storage, retry_seconds=1.0, retry_max_seconds=1.0, on_crash=lambda error: None)
    applier.connect(ReplayEvents(), SnapshotMaker())
    applier.resume_from_snapshot(snapshot)
    if first_index <= last_index:
        with progress_bar("applying the log", last_index - first_index + 1) as show:
            if first_run is not None and applier.replies is not None:
                applier.work(ApplyWork(first_index, first_run.index, (), []))
                applier.replies.check_restore(applier.cluster_state, first_run)
            if applier.applied_index < last_index:
                applier.work(ApplyWork(max(applier.applied_index + 1, first_index), last_index, (), []))
        while (item := applier.take_more()) is not None:  # state hashes that were computed in the background
            applier.work(item)
    return applier
