"""Test databases. They are plain SQLite databases, so tests need no node and never reach the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.db.backends.sqlite3 import creation

from geraft_django.db.options import PLAIN, is_in_memory


class DatabaseCreation(creation.DatabaseCreation):  # type: ignore[misc]
    """Creates test databases, and marks their settings as plain SQLite.

    The mark is needed because NAME does not identify a test database: TEST["NAME"] may be any file.
    """

    is_in_memory_db = staticmethod(is_in_memory)  # Django's method fails if NAME is None

    def _create_test_db(self, *arguments: Any, **options: Any) -> Any:
        name = super()._create_test_db(*arguments, **options)
        self.connection.settings_dict[PLAIN] = True
        return name

    def set_as_test_mirror(self, primary_settings_dict: Mapping[str, Any]) -> None:
        self.connection.close()  # it may be connected to the cluster since a module was imported
        super().set_as_test_mirror(primary_settings_dict)
        self.connection.settings_dict[PLAIN] = primary_settings_dict.get(PLAIN, False)

    def destroy_test_db(self, old_database_name: Any = None, *arguments: Any, **options: Any) -> None:
        super().destroy_test_db(old_database_name, *arguments, **options)
        if old_database_name is not None:  # NAME is that of the real database again
            self.connection.settings_dict.pop(PLAIN, None)
            self.connection.close()  # the base class leaves a database in memory open
