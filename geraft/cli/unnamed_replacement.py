"""Keeps `geraft db import --replace` from overwriting the wrong database. The checks run if --name is missing, and the
settings of a site do not determine the database either.

Scripts rely on the default name. The import is therefore refused only if the file seems meant for another database.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import click

from geraft.admin.command import confirm_choice
from geraft.db import Unavailable, connect
from geraft.db.files import TABLES, tables_of_file

NAMES_SHOWN = 8


def check_replacement(store: Any, file: Path, name: str, names_of_site: Iterable[str], timeout_seconds: float) -> None:
    """Announce the tables that the import will replace, if there are any.

    Raises Failed if the user declines, and click.UsageError if the file seems meant for another database of the site
    or the cluster.
    """
    message = f"without --name, the import replaces the database {name!r}"
    try:
        with closing(connect(store, name, timeout=timeout_seconds)) as connection:
            tables = [table for (table,) in connection.execute(TABLES).fetchall()]
    except Unavailable:
        raise
    except sqlite3.DatabaseError as error:  # the import may be meant to repair this
        confirm_choice(f"{message}, whose tables can't be read: {error}")
        return
    if not tables:
        return
    others = {*names_of_site, *(database.name for database in store.node.status().databases)} - {name}
    if others and (lost := _tables_lost_to_other_schema(tables, file, timeout_seconds)):
        raise click.UsageError(
            f"--name is required: the file has other tables than the database {name!r}, which would lose"
            f" {_listed(lost)}. Give --name {name} to replace it all the same, or name another database, such as"
            f" {_listed(others)}"
        )
    confirm_choice(f"{message}, which has the tables {_listed(tables)}")


def _tables_lost_to_other_schema(tables: list[str], file: Path, timeout_seconds: float) -> set[str]:
    """Return the tables that the file lacks, if it also has further ones. An earlier or later export of the same
    database usually has only fewer tables, or only more."""
    try:
        in_file = set(tables_of_file(file, timeout_seconds))
    except sqlite3.DatabaseError:  # the import judges the file, with a later version of SQLite
        return set()
    return set(tables) - in_file if in_file - set(tables) else set()


def _listed(names: Iterable[str]) -> str:
    shown = sorted(names)
    if len(shown) > NAMES_SHOWN:
        shown[NAMES_SHOWN:] = [f"and {len(shown) - NAMES_SHOWN} more"]
    return ", ".join(shown)
