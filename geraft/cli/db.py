"""geraft db: imports, exports and drops databases of geraft.db, through the directory of a node on this machine."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import click

from geraft.admin.command import (
    AppFactoryParam,
    Failed,
    TextParam,
    Verb,
    VerbGroup,
    current_credentials,
    current_site,
    current_site_call,
    explain_state_errors,
    is_site_from_environment,
    make_app,
    make_timeout_option,
    one_line,
    tls_option,
)
from geraft.admin.site_databases import SiteDatabases
from geraft.cli.backup_files import key_option
from geraft.cli.history import moment_in_backup, moment_in_node
from geraft.cli.log import read_batches
from geraft.cli.log_stores import open_log_store
from geraft.cli.progress import progress_bars
from geraft.cli.site_defaults import check_members
from geraft.cli.stored_class import advise_app, class_name_in
from geraft.cli.times import FORMS_HELP, TimestampParam

if TYPE_CHECKING:
    from geraft.objects.app import ObjectApp
    from geraft.runtime.reports.status import NodeStatus
    from geraft.sites import Site
    from geraft.storage.base import RaftStorage, StoredState
    from geraft.storage.disk import DiskStorage

DEFAULT_CLASS = "geraft.structures:Structures"


@click.group(cls=VerbGroup)
def db() -> None:
    """Import and export databases of geraft.db as plain SQLite files, and drop them.

    All commands need the extra db. With --app, a command runs the node itself, with default settings, until the
    command ends. It refuses a class other than that of the node's snapshot or log.

    \b
    Example
      geraft db import db.sqlite3 --data-dir n1
    """


_name_option = click.option(
    "--name",
    type=TextParam(),
    default="default",
    show_default=True,
    help="Name of the database. Under `manage.py` and `flask`, the site's own database takes the place of the default.",
)


def _is_name_given() -> bool:
    return click.get_current_context().get_parameter_source("name") is not click.core.ParameterSource.DEFAULT


def _databases_of_site(data_dir: Path | None) -> SiteDatabases:
    """Return the databases of the command's site. They are unknown if --data-dir names another node than the site's."""
    call = current_site_call()
    if call is None or (data_dir is not None and data_dir.resolve() != Path(call.site.directory).resolve()):
        return SiteDatabases()
    return call.databases or SiteDatabases()


def _node_options(verb: Verb) -> Verb:
    """Add the options that name the node through which a database is reached."""
    options = [
        click.option(
            "--data-dir",
            type=click.Path(exists=True, file_okay=False, path_type=Path),
            default=None,
            help="Directory of a node on this machine.  [default: that of the site, or GERAFT_DIRECTORY]",
        ),
        click.option(
            "--app",
            "factory",
            type=AppFactoryParam(),
            default=None,
            help=f"Class of the node, such as {DEFAULT_CLASS}. Needed if no process runs the node, except"
            " for the export of a site without a class of its own.",
        ),
        make_timeout_option(30.0, "Time limit for the start of the node, and for the wait for a lock."),
        tls_option,
    ]
    for option in reversed(options):
        verb = option(verb)
    return verb


@db.command("import")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@_name_option
@_node_options
@click.option("--replace", "replaces", is_flag=True, help="Replace a database that has tables.")
@click.option(
    "--rewrite-decimals/--keep-decimals",
    default=None,
    help="Whether to correct decimals that an older SQLite has rounded differently. By default, those of Django's"
    " models are corrected, and others stop the import.",
)
def import_(
    file: Path,
    name: str,
    data_dir: Path | None,
    factory: Callable[[], Any] | None,
    timeout_seconds: float,
    replaces: bool,
    rewrite_decimals: bool | None,
) -> None:
    """Replace the content of a database of the cluster by the SQLite file FILE, in one transaction.

    FILE is not changed, and may be in use. It is copied to the temporary directory and checked for damage first. Other
    writers of the database wait until the import has ended, and readers see its earlier content until then.

    The disk space is checked first. Beyond its reserve, a node needs at least twice the size of FILE. This machine
    needs that size once more in the node's directory, and once in the temporary directory.

    If neither --name nor the settings of a site single a database out, --replace first prints the name and the tables
    of the database that it will replace. At a terminal, it then asks for a confirmation. It refuses if the site or the
    cluster has another database, and FILE and the database each have tables that the other lacks.

    Run the import on one machine only. Writes to FILE after it was copied are not imported.

    \b
    Example
      geraft db import db.sqlite3 --data-dir n1
    \b
    Example: in a Django project, which names the directory in its settings
      python manage.py geraft db import db.sqlite3
    """
    _require_apsw()
    from geraft.cli.unnamed_replacement import check_replacement
    from geraft.db import import_file

    is_name_certain = _is_name_given() or _databases_of_site(data_dir).is_clear
    if not _is_name_given():
        name = _databases_of_site(data_dir).choose(name, "--name")
    with _opened(data_dir, factory, timeout_seconds, may_create=True) as store:
        if replaces and not is_name_certain:
            check_replacement(store, file, name, _databases_of_site(data_dir).names, timeout_seconds)
        options: dict[str, Any] = {"replace": replaces, "rewrite_decimals": rewrite_decimals}
        with progress_bars() as show:
            size_bytes = import_file(store, file, name, timeout=timeout_seconds, on_progress=show, **options)
    click.echo(one_line(f"database {name}: imported {size_bytes} bytes from {click.format_filename(file)}"))


@db.command(epilog=FORMS_HELP)
@click.argument("file", type=click.Path(dir_okay=False, readable=False, path_type=Path))
@_name_option
@_node_options
@click.option("--force", is_flag=True, help="Replace FILE if it exists, unless it is a file of a node.")
@click.option("--stale", is_flag=True, help="Export this node's copy without asking a leader. It may lack commits.")
@click.option(
    "--at",
    type=TimestampParam(),
    default=None,
    help="Export the database of this time, such as 2026-12-24T18:00 (local time) or '10 minutes ago'.",
)
@click.option("--backup", "source", metavar="URL", help="The backup for --at.  [default: a site's BACKUP_URL]")
@key_option
def export(
    file: Path,
    name: str,
    data_dir: Path | None,
    factory: Callable[[], Any] | None,
    timeout_seconds: float,
    force: bool,
    stale: bool,
    at: datetime | None,
    source: str | None,
    key_file: Path | None,
) -> None:
    """Write a database of the cluster to the plain SQLite file FILE, while writes go on.

    The file contains every commit that was answered before the command began. It appears under its name once it is
    complete and on disk, and only its owner can read it.

    With --at, the database is rebuilt in the temporary directory from a continuous backup. Without a backup, it is
    rebuilt from the snapshots and the log of the node, which reach back only as far as the last writes of about 16 MB.
    Backups, a large VACUUM and many updates shorten that history. A copy of a data directory must include databases/.
    The temporary directory needs space for all databases, one full backup and the writes after it. Times are those of
    the cluster's clock.

    \b
    Example
      geraft db export copy.sqlite3 --data-dir n1 && sqlite3 copy.sqlite3 .tables
    \b
    Example: the database before an accident
      geraft db export before.sqlite3 --at "10 minutes ago" --backup s3://bucket/backups
    """
    _require_apsw()
    from geraft.db import export_file

    if not _is_name_given():
        name = _databases_of_site(data_dir).choose(name, "--name")
    if at is not None or source is not None:
        return _export_earlier(file, name, data_dir, force, at, source, key_file)
    consistency: Literal["linearizable", "stale"] = "stale" if stale else "linearizable"
    with (
        _opened(data_dir, factory, timeout_seconds, may_create=False, only_reads=True) as store,
        progress_bars() as show,
    ):
        size_bytes = export_file(store, file, name, overwrite=force, consistency=consistency, on_progress=show)
    click.echo(one_line(f"database {name}: exported {size_bytes} bytes to {click.format_filename(file)}"))


def _export_earlier(
    file: Path, name: str, data_dir: Path | None, force: bool, at: datetime | None, source: str | None, key: Path | None
) -> None:
    from geraft.cli.earlier_database import export_moment
    from geraft.db.files import check_target

    if source is not None and data_dir is not None:
        raise click.UsageError("--backup and --data-dir exclude each other")
    site = current_site() if data_dir is None else None
    if source is None and site is not None:
        source, data_dir = site.backup.url if site.backup else None, Path(site.directory)
    check_target(target := os.path.abspath(file), force)
    if source is not None:
        finding = moment_in_backup(source, at, key)
    elif data_dir is not None and at is not None:
        finding = moment_in_node(data_dir, at)
    else:
        raise click.UsageError("--at needs --backup URL, or the directory of a node in --data-dir")
    with finding as moment:
        size_bytes = export_moment(moment, name, target)
    click.echo(one_line(f"database {name}: exported {size_bytes} bytes to {click.format_filename(file)}"))
    click.echo(moment.describe(at))


@db.command()
@click.argument("name", type=TextParam())
@_node_options
@click.option("--yes", is_flag=True, help="Do not ask for a confirmation.")
def drop(
    name: str, data_dir: Path | None, factory: Callable[[], Any] | None, timeout_seconds: float, yes: bool
) -> None:
    """Delete the database NAME with all its tables on all nodes, and free its disk space.

    The command asks for a confirmation first. Open connections see an empty database afterwards.

    \b
    Example
      geraft db drop reports --data-dir n1
    """
    _require_apsw()
    from geraft.db import drop as drop_database
    from geraft.pages.commands import check_name

    check_name(name)
    if not yes and not click.confirm(f"Delete the database {name} with all its tables, on all nodes?", err=True):
        raise Failed("nothing was dropped")
    with _opened(data_dir, factory, timeout_seconds, may_create=False) as store:
        drop_database(store, name, timeout=timeout_seconds)
    click.echo(f"database {name}: dropped")


def _require_apsw() -> None:
    if find_spec("apsw") is None:
        raise Failed("geraft db needs the package apsw, of the extra db: run `pip install apsw`")


@contextmanager
def _opened(
    data_dir: Path | None,
    factory: Callable[[], Any] | None,
    timeout_seconds: float,
    *,
    may_create: bool,
    only_reads: bool = False,
) -> Iterator[Any]:
    """Open the node directory, and yield its replicated object.

    If another process runs the node, the command attaches to that process and never takes the node over. Otherwise the
    node runs in this process. SQLite errors within the block are converted to Failed.

    may_create: whether to create the node of a web site if it has never run.
    only_reads: whether the command writes nothing, and so may take the class of a site's node from its data.
    """
    from geraft.client import Client
    from geraft.node.directory_client import ask_node_of
    from geraft.opening import storage_in
    from geraft.storage.store_lock import is_held

    site = current_site() if data_dir is None else None
    if data_dir is None and not (site is not None and site.directory):
        raise click.UsageError(
            "--data-dir is required: name the directory of a node on this machine, or set GERAFT_DIRECTORY"
        )
    if site is not None and factory is not None and not is_site_from_environment():
        raise click.UsageError("--app needs --data-dir: without it, the command uses the site's own node and class")
    directory = site.directory if site is not None else str(data_dir)
    storage = storage_in(directory)
    if not os.path.exists(storage.path) and not (site is not None and may_create):
        raise Failed(f"{directory} holds no node: name the directory of a node that has run")
    is_running = is_held(storage.lock_path)
    with explain_state_errors(directory):
        if site is not None and not is_site_from_environment():
            role = "attach" if is_running and site.role != "spawn" else site.role  # a node process needs a user
            if role == "spawn" and not os.path.exists(storage.path):
                role = ""  # a node process would import the module of the site's class, which may create the tables
            _make_structures(site.app)
            store = replace(site, role=role, timeout_seconds=timeout_seconds).open()
        elif is_running:
            status = ask_node_of(storage, Client.status, current_credentials(), timeout_seconds)
            if status is None:  # the node may be restarting, so this command must not take its store
                raise Failed(f"the node of {directory} has just stopped: run the command again")
            store = _attach(directory, status, timeout_seconds)
        elif site is not None:
            store = _run_for_variables(replace(site, timeout_seconds=timeout_seconds), storage, factory, only_reads)
        else:
            store = _run(directory, storage, factory, timeout_seconds)
    with store:
        try:
            yield store
        except sqlite3.Error as error:
            raise Failed(str(error)) from error


def _attach(directory: str, status: NodeStatus, timeout_seconds: float) -> Any:
    """Attach to the process that runs the node, and return the replicated object.

    The node's real class is not imported: a placeholder class with the same name is enough.
    """
    from geraft import opening
    from geraft.structures import Structures

    tls = current_credentials()
    word, _, class_name = status.app.partition(" ")
    if word != "object":
        raise Failed(f"the cluster holds a {status.app}, which has no databases")
    kind: type[Structures] = type(class_name, (Structures,), {})
    return opening.open(
        directory, kind, id=status.id, role="attach", secret="", tls=tls, timeout_seconds=timeout_seconds
    )


def _run(directory: str, storage: DiskStorage, factory: Callable[[], Any] | None, timeout_seconds: float) -> Any:
    """Run the node in this process, and return the replicated object.

    The factory is required. The class is never guessed, because a wrong class would skip commands of the log.
    """
    from geraft import opening

    if factory is None:
        raise _missing_class(directory)
    with open_log_store(Path(storage.path)) as (store, state):
        if state.identity is None:
            raise Failed(f"{directory} holds no node: name the directory of a node that has run")
        _check_class(_make_structures(factory), store, state)
    id, tls = state.identity.node_id, current_credentials()
    return opening.open(directory, factory, id=id, secret="", tls=tls, timeout_seconds=timeout_seconds)


def _run_for_variables(site: Site, storage: DiskStorage, factory: Callable[[], Any] | None, only_reads: bool) -> Any:
    """Run the node of the variables GERAFT_* in this process, and return the replicated object.

    The factory is required as for _run, with two exceptions: a new cluster of one node has no commands to skip, and a
    reading command accepts data of Structures. The node ends with the command, because the site's code may have further
    settings.
    """
    from geraft.frameworks.own_class import has_own_class
    from geraft.settings.backup_record import with_recorded_settings

    is_new = not os.path.exists(storage.path)
    if factory is None:
        if has_own_class(site.directory):
            raise _missing_class(site.directory, "MODULE:CLASS")
        founds_lone_node = is_new and not site.join and len(site.members or ()) <= 1
        if not (founds_lone_node or only_reads):
            raise _missing_class(site.directory)
    app = _make_structures(factory or site.app)
    if not is_new:
        with open_log_store(Path(storage.path)) as (store, state):
            if not _check_class(app, store, state) and factory is None:
                raise _missing_class(site.directory)
        if site.is_alone and state.configurations:
            check_members(site.node_id(), state.configurations[-1][1].members, site.directory)
    elif factory is None:
        click.echo(
            "geraft: the new node has the class Structures; a site with a class of its own needs --app", err=True
        )
    backup = site.backup and with_recorded_settings(site.directory, site.backup)
    return replace(site, app=factory or site.app, role="own", backup=backup).open()


def _missing_class(directory: str, example: str = DEFAULT_CLASS) -> Failed:
    return Failed(f"no process runs the node of {directory}: start it, or name its class, as in --app {example}")


def _check_class(app: ObjectApp, storage: RaftStorage, state: StoredState) -> bool:
    """Raise unless the app's class matches the store. Return whether the store has data of that class or a database.

    The app must be able to load the newest snapshot. Without a snapshot, the calls in the log must name the app's
    class. A node makes a similar check, but its error does not name --app.
    """
    from geraft.core.entries import EntryKind
    from geraft.objects import method_calls
    from geraft.pages.commands import is_database_request
    from geraft.pages.snapshots.references import split_reference
    from geraft.pages.snapshots.stream import decode_snapshot
    from geraft.replicated.encoding import decode_session_write
    from geraft.simple import FileRepository

    if state.snapshots:
        _, start = split_reference(FileRepository(storage.snapshots_path).open(state.snapshots[-1].index))
        structures = decode_snapshot(start).take_structures()
        if (name := class_name_in([structures])) and name != app.kind._geraft_name:
            raise Failed(f"the snapshot is of a {name}, not of a {app.kind._geraft_name}: {advise_app(name)}")
        app.restore(structures)
        return True
    other, has_database = "", False
    for batch in read_batches(storage, state.first_index, state.last_entry.index):
        for command in batch.commands:
            write = decode_session_write(command) if batch.kind is EntryKind.SESSION else None
            request = command if write is None else write[3]
            has_database = has_database or is_database_request(request)
            for call in method_calls(request):
                if call.owner == app.kind._geraft_name:
                    return True
                other = call.owner
    if other:
        raise Failed(f"the log has calls of the class {other}, not of {app.kind._geraft_name}: {advise_app(other)}")
    return has_database


def _make_structures(factory: Callable[[], Any]) -> ObjectApp:
    """Return the app of the factory. Raises Failed unless its class can have databases."""
    from geraft.objects.factory import object_class_of
    from geraft.structures import Structures

    app: ObjectApp = make_app(factory)
    if not issubclass(object_class_of(app) or object, Structures):
        raise Failed("the class of the node is not a subclass of Structures, so it has no databases")
    return app
