"""The commands `manage.py geraft_export_media`, `flask geraft export-media` and `import-media`
(docs/sites/uploads.md)."""

from __future__ import annotations

import os
import sqlite3
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Literal

import click

from geraft.admin.command import Failed, SiteCall, TextParam, one_line
from geraft.cli.db import _opened, _require_apsw
from geraft.cli.history import moment_in_backup, moment_in_node
from geraft.cli.progress import progress_bar
from geraft.cli.times import FORMS_HELP, TimestampParam
from geraft.common.environment import typed_size
from geraft.errors import GeraftError
from geraft.sites import Site


def export_media(site: Site, arguments: Sequence[str], **options: Any) -> None:
    """Run the export for a site.

    options: arguments of click.Command.main. With standalone_mode=False, a failure raises click.ClickException.
    """
    _export.main(list(arguments), obj=SiteCall(site, has_other_seeds=False), **options)


def import_media(site: Site, arguments: Sequence[str], **options: Any) -> None:
    """Run the import for a site. The options are those of export_media."""
    _import.main(list(arguments), obj=SiteCall(site, has_other_seeds=False), **options)


@click.command()
@click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--database", type=TextParam(), default="uploads", show_default=True, help="The database of the files.")
@click.option("--bytes-max", metavar="SIZE", default="100 MiB", show_default=True, help="The size limit of a file.")
@click.pass_obj
def _import(call: SiteCall, directory: Path, database: str, bytes_max: str) -> None:
    """Store the files of DIR as uploads, with their relative paths as names.

    The command replaces no file, and may be run again.

    The import keeps the modification times, and needs a majority of the nodes. The site may be running or stopped.

    \b
    Example
      flask geraft import-media instance/uploads
    """
    try:
        _require_apsw()
        from geraft.db.upload_import import import_files, import_upload
        from geraft.db.uploads import Uploads
        from geraft.pages.commands import check_name

        check_name(database)
        limit_bytes = typed_size("--bytes-max", bytes_max)
        imported = left_out = 0
        with _opened(None, None, call.site.timeout_seconds, may_create=True) as store:
            for path, problem in import_files(directory, partial(import_upload, Uploads(store, database, limit_bytes))):
                if problem:
                    left_out += 1
                    click.echo(f"{str(path)!r}: {one_line(problem)}", err=True)
                else:
                    imported += 1
        click.echo(one_line(f"the cluster has {imported} files of {click.format_filename(directory)}"))
        if left_out:
            raise Failed(f"the import lacks {left_out} of the files: see the lines above")
    except (Failed, GeraftError, OSError, ValueError) as error:
        raise click.ClickException(one_line(error)) from error


@click.command(epilog=FORMS_HELP)
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False))
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--at", type=TimestampParam(), help="Export the files of this time, such as '10 minutes ago'.")
@click.option("--stale", is_flag=True, help="Export this node's copy without asking a leader. It may lack commits.")
@click.option("--database", type=TextParam(), default="uploads", show_default=True, help="The database of the files.")
@click.pass_obj
def _export(
    call: SiteCall, directory: str, names: Sequence[str], at: datetime | None, stale: bool, database: str
) -> None:
    """Write the uploaded files into DIR: all of them, or the named files and directories.

    The command replaces no file, and may be run again.

    All files are exported as of one moment, with their modification times and the permissions of your umask. A killed
    export may leave a file .geraft-*.temporary behind, but no incomplete file under its real name. --at needs space in
    the temporary directory.

    \b
    Example
      flask geraft export-media found photos/ann.jpg --at "10 minutes ago"
    """
    try:
        _require_apsw()
        from geraft.db.uploads import clean_name

        names = [clean_name(name, click.UsageError) for name in names]
        source = _present(call.site, database, stale) if at is None else _earlier(call.site, database, at)
        with source as connection:
            if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'chunks'").fetchall():
                raise Failed(f"no file was ever uploaded to the database {database!r}")
            _write_files(connection, directory, names)
    except (Failed, GeraftError, OSError, sqlite3.Error) as error:
        raise click.ClickException(one_line(error)) from error


@contextmanager
def _present(site: Site, database: str, stale: bool) -> Iterator[Any]:
    """Yield a connection in one reading transaction. The site's node is started if it does not run."""
    from geraft.db import Unavailable, connect

    consistency: Literal["linearizable", "stale"] = "stale" if stale else "linearizable"
    with (
        _opened(None, None, site.timeout_seconds, may_create=False) as store,
        closing(connect(store, database, consistency=consistency, idle_seconds=None)) as connection,
    ):
        try:
            connection.execute("BEGIN")
            yield connection
        except Unavailable as error:
            if stale:
                raise
            raise Failed(f"{error}. If the other machines are stopped, --stale exports this machine's copy") from error


@contextmanager
def _earlier(site: Site, database: str, at: datetime) -> Iterator[Any]:
    """Yield a connection to a temporary copy of that time, from the continuous backup or else from the node's log."""
    from geraft.cli.earlier_database import export_moment

    if site.backup is None:
        finding = moment_in_node(Path(site.directory), at)
    else:
        finding = moment_in_backup(site.backup.url, at, Path(site.backup.key_file) if site.backup.key_file else None)
    with tempfile.TemporaryDirectory(prefix="geraft-export-") as scratch:
        path = os.path.join(scratch, "uploads.sqlite3")
        with finding as moment:
            export_moment(moment, database, path)
        click.echo(moment.describe(at))
        with closing(sqlite3.Connection(path)) as connection:
            yield connection


def _write_files(connection: Any, directory: str, names: Sequence[str]) -> None:
    """Export the files, and print a line for each one that is left out. Raises Failed if there is such a file."""
    from geraft.db.upload_export import export_uploads

    os.makedirs(directory, exist_ok=True)
    exported = left_out = 0
    total = 0 if names else connection.execute("SELECT count(name) FROM files").fetchall()[0][0]
    with progress_bar("writing the files", total) as show:
        for name, problem in export_uploads(connection, directory, names, _report_other_name):
            if problem:
                left_out += 1
                print(f"{name!r}: {one_line(problem)}", file=sys.stderr)  # click.echo would write into the bar
            else:
                exported += 1
            show(exported + left_out)
    click.echo(one_line(f"{click.format_filename(directory)} has {exported} of the uploaded files"))
    if left_out:
        raise Failed(f"the export lacks {left_out} of the files: see the lines above")


def _report_other_name(name: str, path: str) -> None:
    print(f"{name!r}: a file system can't hold this name, so the file is exported as {path!r}", file=sys.stderr)
