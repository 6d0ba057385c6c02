"""manage.py dbshell: a prompt for SQL. The program sqlite3 can't open a database of the cluster."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Any

from django.core.management.base import CommandError
from django.db.backends.base.client import BaseDatabaseClient

from geraft.names import printable

HELP = "End each statement with a semicolon. Other commands: .tables, .schema [TABLE], .quit"
OWN = r"name NOT LIKE 'sqlite\_%' ESCAPE '\'"
TABLES = f"SELECT name FROM sqlite_master WHERE type IN ('table', 'view') AND {OWN} ORDER BY name"
SCHEMA = f"SELECT sql || ';' FROM sqlite_master WHERE sql NOT NULL AND {OWN} AND tbl_name = coalesce(?, tbl_name)"


class DatabaseClient(BaseDatabaseClient):  # type: ignore[misc]
    def runshell(self, parameters: Sequence[str]) -> None:
        """Run the SQL in the arguments, or else the SQL from standard input. If the input is not a terminal, the
        shell stops at the first error."""
        wrapper = self.connection
        try:
            arguments = {**wrapper.get_connection_params(), "detect_types": 0}
            with closing(wrapper.get_new_connection(arguments)) as connection:
                connection.isolation_level = None
                if not parameters and sys.stdin.isatty():
                    _prompt(connection)
                else:
                    scripts: list[Iterable[str]] = [[text] for text in parameters]
                    for lines in scripts or [sys.stdin]:
                        if not _run_all(connection, lines):
                            break
                if connection.in_transaction:
                    raise CommandError(
                        "the input ended inside a transaction, which was rolled back: add COMMIT at the end"
                    )
        except sqlite3.Error as error:
            raise CommandError(printable(str(error))) from error


def _prompt(connection: Any) -> None:
    with suppress(ImportError):
        import readline  # noqa: F401  # gives input() a history and editing keys
    sys.stdout.write(f"{HELP}\n")
    while True:
        try:
            _run_all(connection, _typed_lines())
            return
        except (sqlite3.Error, CommandError) as error:
            sys.stderr.write(f"Error: {printable(str(error))}\n")
        except KeyboardInterrupt:
            sys.stdout.write("\n")


def _typed_lines() -> Iterator[str]:
    with suppress(EOFError):
        while True:
            yield input("sql> ") + "\n"
    sys.stdout.write("\n")


def _run_all(connection: Any, lines: Iterable[str]) -> bool:
    """Run the commands and print their rows, with | between the values. Return False after .quit."""
    for command in _commands_in(lines):
        match command.split() if command.startswith(".") else None:
            case None:
                rows = connection.execute(command)
            case [".quit" | ".exit"]:
                return False
            case [".tables"]:
                rows = connection.execute(TABLES)
            case [".schema", *table] if len(table) < 2:
                rows = connection.execute(SCHEMA, [table[0] if table else None])
            case _:
                raise CommandError(f"there is no command {command!r}. {HELP}")
        for row in rows:
            sys.stdout.write("|".join(map(_text_of, row)) + "\n")
    return True


def _commands_in(lines: Iterable[str]) -> Iterator[str]:
    """Yield single statements, and lines that begin with a dot. The last statement needs no semicolon."""
    pending = ""
    for line in lines:
        if line.startswith(".") and sqlite3.complete_statement(f";{pending}"):  # only comments are pending
            yield line.strip()
            continue
        *ended, rest = line.split(";")
        for part in ended:
            pending += f"{part};"
            if sqlite3.complete_statement(pending):  # not in a string, a comment or the body of a trigger
                yield pending.lstrip()
                pending = ""
        pending += rest
    if pending.strip():
        yield pending.lstrip()


def _text_of(value: object) -> str:
    """Format a value for the terminal. Control characters other than line ends are escaped, because the value may be
    untrusted input from a site visitor."""
    if isinstance(value, bytes):
        return f"X'{value.hex().upper()}'"
    return "" if value is None else "\n".join(map(printable, str(value).split("\n")))
