"""Test databases. They are local files on the SQLite of production, so tests need no node and never reach the cluster.

APSW's SQLite can't share a database in memory between connections. A temporary file in WAL mode takes its place. The
creation code treats it as a file, while DatabaseWrapper reports a database in memory to the tests.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import shutil
import tempfile
from collections.abc import Mapping
from functools import cache
from typing import Any

import django
from django.db import NotSupportedError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.sqlite3 import creation

from geraft_django.db.options import PLAIN, TEMPORARY_PREFIX, is_in_memory


class DatabaseCreation(creation.DatabaseCreation):  # type: ignore[misc]
    """Creates test databases, and marks their settings as plain SQLite.

    The mark is needed because NAME does not identify a test database: TEST["NAME"] may be any file.
    """

    is_in_memory_db = staticmethod(is_in_memory)  # Django's method fails if NAME is None

    def _get_test_db_name(self) -> Any:
        name = super()._get_test_db_name()
        return os.path.join(_temporary_directory(), f"{self.connection.alias}.sqlite3") if is_in_memory(name) else name

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> Any:
        is_temporary = TEMPORARY_PREFIX in str(self._get_test_db_name())  # it is replaced without a question
        name = super()._create_test_db(0 if is_temporary else verbosity, autoclobber or is_temporary, keepdb)
        self._close()
        self.connection.settings_dict[PLAIN] = True
        return name

    def _clone_test_db(self, *arguments: Any, **options: Any) -> None:
        if django.VERSION < (6,) and multiprocessing.get_start_method() == "forkserver":
            raise NotSupportedError(
                "the workers of parallel tests would use the real cluster, because Django before 6.0 does not support"
                ' the start method "forkserver": call multiprocessing.set_start_method("fork") in manage.py, or leave'
                " --parallel out"
            )
        with self.connection.cursor() as cursor:
            cursor.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # the base class copies only the main file
        super()._clone_test_db(*arguments, **options)

    def setup_worker_connection(self, _worker_id: int) -> None:
        self._close()
        self.connection.settings_dict.update(self.get_test_db_clone_settings(_worker_id))

    def set_as_test_mirror(self, primary_settings_dict: Mapping[str, Any]) -> None:
        self._close()  # it may be connected to the cluster since a module was imported
        super().set_as_test_mirror(primary_settings_dict)
        entry = self.connection.settings_dict
        entry[PLAIN] = primary_settings_dict.get(PLAIN, False)
        # TestCase begins a transaction on each alias, and the mirror's would wait for that of its primary.
        entry["OPTIONS"] = {**entry["OPTIONS"], "transaction_mode": "DEFERRED", "isolation_level": "serializable"}

    def destroy_test_db(self, old_database_name: Any = None, *arguments: Any, **options: Any) -> None:
        self._close()
        super().destroy_test_db(old_database_name, *arguments, **options)
        if old_database_name is not None:  # NAME is that of the real database again
            self.connection.settings_dict.pop(PLAIN, None)

    def _close(self) -> None:
        BaseDatabaseWrapper.close(self.connection)  # the backend for SQLite leaves a database in memory open


@cache
def _temporary_directory() -> str:
    path, owner = tempfile.mkdtemp(prefix=TEMPORARY_PREFIX), os.getpid()

    @atexit.register
    def remove() -> None:
        if os.getpid() == owner:  # not in a forked child
            shutil.rmtree(path, ignore_errors=True)

    return path
