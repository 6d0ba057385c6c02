"""geraft restore: creates the nodes of a new cluster from a backup, and optionally from a log that continues it."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import (
    AppFactoryParam,
    Failed,
    MembersParam,
    NodeIdParam,
    TextParam,
    current_credentials,
    current_site,
    explain_state_errors,
    is_site_from_environment,
    missing_app,
    tls_option,
    typed_app_name,
)
from geraft.cli.backup_files import key_option
from geraft.cli.history import Moment, moment_in_backup
from geraft.cli.log_stores import StorageParam, log_name
from geraft.cli.progress import counted, progress_bar
from geraft.cli.replay import apply_log, save_state
from geraft.cli.restore_directory import check_unused, find_log, find_state, restoring
from geraft.cli.serve import make_app_and_storage
from geraft.cli.site_defaults import check_members
from geraft.cli.stored_class import advise_app, class_name_in
from geraft.cli.times import FORMS_HELP, TimestampParam, local_time
from geraft.client.gateway import Gateway
from geraft.common.urls import without_secrets
from geraft.config import Config
from geraft.errors import AccessDenied, GeraftError, NodeFull, StorageForeign, Unreachable
from geraft.names import is_loopback, split_address
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.snapshots.snapshot_catalogue import measure
from geraft.storage import LOG_NAMES
from geraft.threads.native import monotonic

if TYPE_CHECKING:
    from geraft.app import RaftApp
    from geraft.core.entries import EntryId, StateHash
    from geraft.core.snapshots import Snapshot
    from geraft.security.tls import Tls
    from geraft.storage.base import RaftStorage

ANSWER_SECONDS = 3.0
"""Time after which --if-empty takes a listed member for down."""


@click.command(epilog=FORMS_HELP)
@click.argument("source", metavar="FILE|URL")
@click.option(
    "--id", "node_id", type=NodeIdParam(), required=True, metavar="NAME", help="The node's name in the new cluster."
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="Data directory of the node. Created if missing; must not hold a node.",
)
@click.option(
    "--bootstrap",
    "voters",
    type=MembersParam(),
    required=True,
    help="All members of the new cluster, including this node.",
)
@click.option("--cluster-name", type=TextParam(), default="", help="Name of the new cluster, the same for each node.")
@click.option(
    "--storage",
    type=StorageParam([*LOG_NAMES]),
    default="sqlite",
    show_default=True,
    help="The log store, as for geraft serve.",
)
@click.option(
    "--app",
    "factory",
    type=AppFactoryParam(),
    default=None,
    help="The app, as for geraft serve.  [default: the key-value store; for a site, its class or Structures]",
)
@click.option(
    "--at",
    type=TimestampParam(),
    default=None,
    help="Restore only writes up to this time, such as 2026-12-24T18:00 (local time) or '10 minutes ago'.",
)
@click.option(
    "--log",
    "log_place",
    type=click.Path(exists=True, path_type=Path),
    default=None,
    help="Data directory of a stopped node. Log entries that the backup lacks are applied, up to --at.",
)
@key_option
@click.option(
    "--if-empty",
    is_flag=True,
    help="Do nothing if the directory holds a node, or a listed member runs in a cluster. For use before each start.",
)
@tls_option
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
    """Create the data directory of one node of a new cluster from a backup. Run it once for each node.

    The source is a FILE, its URL, or the URL of a directory of `geraft backup`, from which the newest backup up to the
    time of --at is taken. The entries of a continuous backup are applied to it, up to that time. The command prints the
    moment that it has reached.

    Use the same moment, --bootstrap and --cluster-name for all nodes, then start them with geraft serve. The result is
    a new cluster: running nodes of the old one can't join it. The directory holds a node only once the restore is
    complete. If the command is interrupted, repeat it.

    For a site, the variables GERAFT_DIRECTORY, GERAFT_MEMBERS and GERAFT_BACKUP_URL replace the options and the source.

    For a replicated object, the restore runs no command, so --app may name an empty class with the same name and base
    class. Its module must register the types that the data contains. Data of geraft 0.8.0 or earlier needs the class of
    that time. If the restore has to run calls of such a release again, it stops unless GERAFT_ACCEPT_EDITS names the
    class, which declares that the class is unedited and keeps no data in global variables or class attributes.

    The directory may exist already. geraft serve may get the same --bootstrap. Without --bootstrap, a node that was not
    restored refuses to start.

    --at is compared with the log's time, which `geraft log dump --json` shows as `at`. Backups with a time in the
    future count as the oldest. With --key-file, unencrypted files are rejected, as anybody could have written them.
    To restore a backup from before you turned encryption on, leave that option out, and unset GERAFT_BACKUP_KEY_FILE.

    If a backup holds two histories, the error names the states that can be restored. Use the same one for all nodes.
    Errors leave out the password and the query string of a URL, so add them again.

    For --log, choose the node whose last entry has the highest term, and among those the highest index. A log that
    contradicts a continuous backup is refused. If the log begins after the backup, the snapshots of that node are used.
    `geraft recover --data-dir DIR` prints the last entry of a node, and changes nothing. Use a copy of the same log for
    every node. Its last entries are applied even if they were never committed. With the URL of a continuous backup as
    the source, --log never loses a saved write. A copy of a single backup file lacks the writes that were saved later.

    The restore keeps structures in memory, and databases in the temporary directory. If that directory is in memory
    (tmpfs), set TMPDIR to a directory on a disk. For a node with --snapshots, copy the files of DIR/snapshots to a new,
    empty place before you start it, and name that place. Restore only with correct clocks, because clients switch only
    to a newer cluster. A process that has opened an old data directory never switches, so stop it.

    \b
    Example: the first of three nodes
      geraft restore monday.geraft --id n1 --data-dir n1 \\
          --bootstrap n1=127.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003
      geraft serve --id n1 --data-dir n1
    \b
    Example: the state one minute before an accident, from a backup and the log of a stopped node
      geraft restore s3://bucket/backups --log old/n2 --at 2026-12-24T17:59:00Z --id n1 --data-dir n1 \\
          --bootstrap n1=127.0.0.1:7001
    """
    if node_id not in voters:
        raise click.UsageError(f"--bootstrap must include this node: {node_id}=HOST:PORT")
    if if_empty and find_log(data_dir):
        click.echo(f"{data_dir} holds a node already: nothing to do")
        return
    if if_empty and find_state(data_dir):
        click.echo(f"{data_dir} holds a node already, but its log is missing: nothing was restored")
        return
    check_unused(data_dir)
    if if_empty and (member := _running_member(node_id, voters)):
        click.echo(f"{member} runs in a cluster: nothing to do, as {node_id} joins it when started with the list")
        return
    if current_site() is None:  # before anything is written, as it raises for unreadable credentials
        start = _how_to_start(node_id, voters[node_id], data_dir, storage)
    else:
        start = f"start the site, whose members are {', '.join(sorted(voters))}"
    with (
        restoring(data_dir, log_name(storage)) as temporary,
        moment_in_backup(source, at, key_file, log_place, factory) as moment,
    ):
        if (site := current_site()) is not None and site.is_alone and _is_assumed("voters"):
            check_members(node_id, moment.member_ids(), "the backup")
        if factory is None and (name := class_name_in(moment.chunks())):
            raise _missing_class(name)
        try:
            fill_directory(temporary, source, moment, node_id, voters, cluster_name, storage, factory, RestoreChecks())
        except StorageForeign as error:
            if _is_assumed("factory"):
                name = class_name_in(moment.chunks())
                raise (_missing_class(name) if name else missing_app(without_secrets(source))) from error
            raise
    click.echo(f"{data_dir} holds node {node_id} with the state after entry {moment.last_entry.index}; {start}")
    others = f"; restore the other nodes with --at {local_time(moment.at)}" if len(voters) > 1 and moment.log else ""
    if at is not None or moment.log is not None:  # else the moment is that of the backup
        click.echo(moment.describe(at) + others)
    if site is not None and site.is_alone and _is_assumed("voters"):
        click.echo(
            "geraft: GERAFT_MEMBERS is not set, so this node is a cluster of its own. If the site has more machines,"
            " move the directory away, and restore each machine with that variable",
            err=True,
        )


def _how_to_start(node_id: str, address: str, data_dir: Path, storage: str) -> str:
    """Return advice that ends with the command that starts the restored node.

    The command has no --bootstrap, with which it would create an empty cluster if it ran in another directory.
    """
    command = ["geraft", "serve", "--id", node_id, "--data-dir", str(data_dir)]
    if storage != "sqlite":
        command += ["--storage", storage]
    if app_name := typed_app_name():
        command += ["--app", app_name]
    has_credentials = current_credentials() is not None and not _is_typed("tls_dir")
    if has_credentials or is_loopback(split_address(address)[0]):
        return f"start it with {shlex.join(command)}"
    return f"set GERAFT_SECRET or GERAFT_TLS_DIR, and start it with {shlex.join(command)}"


def _missing_class(name: str) -> Failed:
    return Failed(f"nothing was restored, as the backup is of the class {name}: {advise_app(name)}")


def _is_typed(parameter: str) -> bool:
    return click.get_current_context().get_parameter_source(parameter) is click.core.ParameterSource.COMMANDLINE


def _is_assumed(parameter: str) -> bool:
    """Return whether the parameter has the default of a site whose code was not loaded, and may have another value."""
    return is_site_from_environment() and not _is_typed(parameter)


def _running_member(node_id: str, voters: dict[str, str]) -> str:
    """Return another listed member whose cluster has had an election; "" if there is none.

    Raises Failed if that is unknown, because a server refuses to answer.
    """
    others, tls = {id: address for id, address in voters.items() if id != node_id}, current_credentials()
    with ThreadPoolExecutor(max_workers=len(voters)) as threads:
        answers = dict(zip(others, threads.map(lambda address: _ask(address, tls), others.values()), strict=True))
    for id, answer in answers.items():
        if isinstance(answer, pb.ClusterInfoRep) and not answer.undecided and answer.term > 1:
            # Members that run without the list admit no empty node, but still await the restored one.
            is_awaited = any(voter.id == node_id and not voter.store_id for voter in answer.configuration.voters)
            if answer.listed or not is_awaited:
                return f"{id} at {others[id]}"
    for id, answer in answers.items():
        if isinstance(answer, AccessDenied | NodeFull):
            raise Failed(
                f"nothing was restored, as {id} at {others[id]} refuses this command and may run in a cluster:"
                f" {answer}. Give this command the GERAFT_SECRET or --tls-dir of the nodes"
            )
    return ""


def _ask(address: str, tls: Tls | None) -> pb.ClusterInfoRep | GeraftError:
    """Return the server's answer to a request for its leader, or the error."""
    deadline = monotonic() + ANSWER_SECONDS

    def ask(tls: Tls | None) -> pb.ClusterInfoRep | GeraftError:
        with contextlib.closing(Gateway((address,), Config().largest_message_bytes, tls=tls)) as gateway:
            try:
                return gateway.who_leads(address, deadline)
            except GeraftError as error:
                return error

    answer = ask(tls)
    # A failed handshake and a stopped server give the same error, but only a running server answers a plain request.
    if tls is not None and isinstance(answer, Unreachable) and not isinstance(ask(None), Unreachable):
        return AccessDenied(str(answer))
    return answer


class RestoreChecks:
    """The points at which `geraft verify-backup` examines a restore. These defaults do nothing."""

    def before_loading(self, app: RaftApp) -> None:
        """Called with the open app, before it receives any state."""

    def after_replay(self, differing: list[int]) -> None:
        """Called with the entries at which the app's state hash has differed from the hash in the log."""

    def after_loading(self, app: RaftApp, snapshot_index: int) -> None:
        """Called with the open app, once it has stored and loaded the snapshot of the restored state."""


def _apply_later_entries(
    app: RaftApp,
    log: RaftStorage,
    begin: Snapshot,
    last: EntryId,
    first_run: StateHash | None,
    checks: RestoreChecks,
) -> Snapshot:
    """Apply the entries up to `last` to the app, which holds the state of `begin`. Return a snapshot of the result.
    Raises Failed."""
    from geraft.runtime.snapshots.empty_snapshots import check_not_empty

    applier = apply_log(app, log, begin, last.index, first_run)
    sessions = applier.cluster_state.encode()
    checks.after_replay(applier.hash_checker.differing)
    if applier.replies is not None and applier.replies.differing_index:
        applier.replies.refuse_edit(applier.replies.differing_index)
    del applier  # The sessions that it holds may be large.
    with progress_bar("saving the state"):
        save_state(app, log, begin, last.index, "Only a full backup can be restored: name one")
        size_bytes, checksum = measure(app.open_snapshot(last.index))
    try:
        check_not_empty(app, size_bytes, is_requested=True)
    except NotImplementedError as error:
        raise Failed(f"the state of the {type(app).__name__} can't be saved, because {error}") from None
    with progress_bar("loading the state"):
        app.install_snapshot(last.index)  # makes an app with a disk drop its records of the old node
    if last.index > begin.index:
        app.delete_snapshot(begin.index)
    return replace(begin, last_entry=last, size_bytes=size_bytes, checksum=checksum, sessions=sessions)


def fill_directory(
    directory: Path,
    source: str,
    moment: Moment,
    node_id: str,
    voters: dict[str, str],
    cluster_name: str,
    storage: str,
    factory: Callable[[], Any] | None,
    checks: RestoreChecks,
) -> None:
    """Fill a new data directory with the state of the moment.

    Stores the app's snapshot, then creates a log store that begins with that snapshot.
    """
    from geraft.core.entries import EntryId
    from geraft.core.membership import initial_configuration, restored_cluster_id
    from geraft.node.arguments import place_snapshots
    from geraft.objects.factory import open_empty
    from geraft.pages.snapshots.stream import MAGIC as DATABASES_MAGIC
    from geraft.replicated.cluster_state import restored_cluster_state
    from geraft.replicated.encoding import time_in_session_table
    from geraft.runtime.extension import extension_of
    from geraft.runtime.startup.app_check import AppCheck
    from geraft.storage.app_record import explain_other_app
    from geraft.storage.base import Identity, new_store_id

    kept = moment.begin
    assert kept is not None, "a restore begins with a backup or a later snapshot"
    origin = f"{moment.cluster_id} at {kept.index}"
    app, store = make_app_and_storage(storage, directory, "full", factory)
    if not hasattr(app, "databases_directory") and next(moment.chunks(), b"").startswith(DATABASES_MAGIC):
        raise _missing_class(class_name_in(moment.chunks()))
    app_check = AppCheck(app, extension_of(app), store, node_id)
    if (saved_name := pb.SessionTable.FromString(kept.sessions).app_name) not in ("", app_check.name):
        raise StorageForeign(explain_other_app("the backup", saved_name, app_check.name))
    place_snapshots(app, store)
    with contextlib.ExitStack() as stack:
        stack.callback(open_empty(app))
        checks.before_loading(app)
        with progress_bar("copying the state", kept.size_bytes) as show:
            app.save_snapshot(counted(moment.chunks(), show), kept.index)
        with explain_state_errors(without_secrets(source)), progress_bar("loading the state"):
            app.install_snapshot(kept.index)
        if moment.log is not None:
            kept = _apply_later_entries(app, moment.log, kept, moment.last_entry, moment.replies, checks)
            origin = f"{moment.cluster_id} at {kept.last_entry.term}.{kept.index}"  # logs may end differently
        checks.after_loading(app, kept.index)
    time = time_in_session_table(kept.sessions)
    store.open()
    try:
        store.initialise(
            Identity(restored_cluster_id(voters, cluster_name, origin), node_id, new_store_id(cluster_name)), []
        )
        store.reset(
            replace(
                kept,
                last_entry=EntryId(1, kept.index),  # the new cluster starts with term 1
                configuration=initial_configuration(voters),
                configuration_index=kept.index,
                sessions=restored_cluster_state(time, kept.sessions),  # keeps the time, and drops all sessions
            )
        )
        app_check.record()
    finally:
        store.close()
    if not (directory / log_name(storage)).exists():
        raise Failed(f"the store {storage} does not keep its log at the path that it is given, so it can't be restored")
