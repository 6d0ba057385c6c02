"""NAME and OPTIONS of an entry of DATABASES. The system checks use this module too, so it does not need APSW."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping
from typing import Any

from django.core.exceptions import ImproperlyConfigured

ENGINE = "geraft_django.db"
DEFAULTS: dict[str, Any] = {
    "transaction_mode": "IMMEDIATE",
    "timeout": 20.0,  # gunicorn kills a worker after 30 seconds, and the visitor should get a 503 before that
    "idle_seconds": 60.0,
    "init_command": "",
    "cached_statements": 128,
    "isolation_level": "serializable",
    "overlap": False,
}
"""All OPTIONS with their defaults.

- isolation_level: With `"read committed"`, an atomic() block takes the write lease only at its first write or
  select_for_update() (docs/sites/django.md#read-committed). Default: "serializable".
- transaction_mode: When a serializable atomic() block takes the write lease. With "IMMEDIATE", the block waits for the
  lease at its first statement. From then on, no other transaction can make the block fail. With "DEFERRED", the block
  does not ask for the lease until its first write. That write fails if another transaction has committed since the
  block's first read. You can't combine "DEFERRED" with `"read committed"`. Default: "IMMEDIATE".
- overlap: With True, a transaction may begin before the previous commit is on disk (docs/concepts/transactions.md).
  This raises the write rate of a busy site. Default: False.
- timeout: How many seconds a statement waits for the write lease before it fails with "database is locked". Default:
  20.
- idle_seconds: A transaction that runs no statement for this long is rolled back. Raise it for a data migration with
  long computations. Default: 60.
- init_command: SQL statements to run on each new connection, separated by semicolons.
- cached_statements: How many prepared statements a connection keeps. Default: 128.
"""
TRANSACTION_MODES = ("DEFERRED", "EXCLUSIVE", "IMMEDIATE")
READ_COMMITTED = "read committed"
ISOLATION_LEVELS = ("serializable", READ_COMMITTED)
SECONDS_MAX = 1e8
NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
PLAIN = "GERAFT_PLAIN_SQLITE"
"""Key that marks the settings of a test database. Django passes the settings on to the workers of parallel tests."""
TEMPORARY_PREFIX = "geraft-test-databases-"
"""Begins the name of the directory whose files stand for test databases in memory."""
NO_FILE = "/dev/null/the database is in the cluster, so use manage.py geraft db export/"
"""Prefix of NAME while the site runs. No process can open or create such a path, not even one of root."""
NO_STRUCTURES = "databases need an APP that is Structures or a subclass, and GERAFT has a {0}: class {0}(Structures)"


def is_plain(entry: Mapping[str, Any]) -> bool:
    """Return whether the entry names an ordinary SQLite database, as it does during tests."""
    return bool(entry.get(PLAIN)) or is_in_memory(entry.get("NAME"))


def is_in_memory(name: object) -> bool:
    return isinstance(name, str) and (name == ":memory:" or "mode=memory" in name)


def is_read_committed(entry: Mapping[str, Any]) -> bool:
    return str((entry.get("OPTIONS") or {}).get("isolation_level")).lower() == READ_COMMITTED


def prepare(entry: dict[str, Any]) -> None:
    """Change the entry so that other programs do not use its NAME as a file.

    A backup script would copy an empty database, and pytest-django would derive the names of test files from it.
    """
    name = entry.get("NAME") or ""
    if not is_plain(entry) and isinstance(name, str) and (not name or NAME.fullmatch(name)):
        entry["NAME"] = NO_FILE + name
    test = entry.setdefault("TEST", {})
    test["NAME"] = test.get("NAME") or ":memory:"


def given_name(entry: Mapping[str, Any]) -> Any:
    """Return NAME as the settings have it."""
    name = entry.get("NAME")
    return name.removeprefix(NO_FILE) if isinstance(name, str) else name


def name_of(alias: str, entry: Mapping[str, Any]) -> str:
    """Return the name of the database in the cluster. Raises ImproperlyConfigured."""
    name = given_name(entry) or alias
    if isinstance(name, str) and NAME.fullmatch(name):
        return name
    if given_name(entry) and (isinstance(name, os.PathLike) or re.search(r"[/\\]|\.(db|sqlite3?)$", str(name))):
        option = "" if alias == "default" else f" --name {shlex.quote(alias)}"
        raise ImproperlyConfigured(
            f"DATABASES[{alias!r}]: NAME is the path {str(name)!r}, and must name a database of the cluster. Remove"
            f" NAME, and copy the file into the cluster: manage.py geraft db import{option} {shlex.quote(str(name))}"
        )
    raise ImproperlyConfigured(
        f"DATABASES[{alias!r}]: NAME, by default the alias, must be 1 to 64 ASCII letters, digits, _ or -, not {name!r}"
    )


def options_of(alias: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the checked OPTIONS with their defaults. Raises ImproperlyConfigured."""
    given = entry.get("OPTIONS") or {}
    for key, value in given.items():
        if refusal := _refusal_of(key, value):
            raise ImproperlyConfigured(f"the OPTIONS of the database {alias!r}: {refusal}")
    checked = {**DEFAULTS, **given}
    if is_read_committed(entry) and (checked["transaction_mode"] or "DEFERRED").upper() == "DEFERRED":
        raise ImproperlyConfigured(
            f"the OPTIONS of the database {alias!r}: with the transaction_mode {checked['transaction_mode']!r},"
            " select_for_update() would lock nothing under read committed. Remove transaction_mode"
        )
    return checked


def _refusal_of(key: str, value: Any) -> str:
    is_seconds = type(value) in (int, float) and 0 < value <= SECONDS_MAX
    match key:
        case "transaction_mode":
            is_valid = value is None or (isinstance(value, str) and value.upper() in TRANSACTION_MODES)
            wanted = f"one of {', '.join(map(repr, TRANSACTION_MODES))} or None"
        case "isolation_level":
            is_valid = isinstance(value, str) and value.lower() in ISOLATION_LEVELS
            wanted = " or ".join(map(repr, ISOLATION_LEVELS))
        case "timeout" | "idle_seconds":
            is_valid, wanted = is_seconds, "a number of seconds above 0"
        case "overlap":
            is_valid, wanted = type(value) is bool, "True or False"
        case "init_command":
            is_valid, wanted = isinstance(value, str), "text with SQL statements"
        case "cached_statements":
            is_valid, wanted = type(value) is int and value >= 0, "a whole number, 0 or more"
        case _:
            return f"there is no {key!r}; there are {', '.join(DEFAULTS)}"
    return "" if is_valid else f"{key} must be {wanted}, not {value!r}"
