"""Makes django-dbbackup save and restore whole SQLite files. For an unknown ENGINE, it restores with `loaddata`, which
keeps the rows that were added after the backup."""

from __future__ import annotations

import os
import shutil
import tempfile
from typing import IO, Any

from dbbackup.db.base import CONNECTOR_MAPPING, BaseDBConnector
from dbbackup.signals import pre_restore
from django.core.management import CommandError

import geraft.db
from geraft_django.db import options


class Connector(BaseDBConnector):  # type: ignore[misc]
    extension = "sqlite3"

    def _create_dump(self) -> IO[bytes]:
        with tempfile.TemporaryDirectory() as directory:
            geraft.db.export_file(self.connection.store(), path := os.path.join(directory, "dump"), self._name())
            return open(path, "rb")

    def _restore_dump(self, dump: IO[bytes]) -> None:
        with tempfile.NamedTemporaryFile() as file:
            shutil.copyfileobj(dump, file)
            file.flush()
            geraft.db.import_file(
                self.connection.store(), file.name, self._name(), replace=True, rewrite_decimals=False
            )

    def _name(self) -> str:
        return options.name_of(self.connection.alias, self.connection.settings_dict)


def _refuse_fixtures(database: dict[str, Any], filename: str, **_: Any) -> None:
    """Raise CommandError for a backup that `dumpdata` has made."""
    if database["ENGINE"] == options.ENGINE and "json" in os.path.basename(filename).split(".")[1:]:
        raise CommandError(
            f"{filename} holds rows as JSON, so `dbrestore` would keep the rows that were added later: run `manage.py"
            " flush --no-input`, which deletes all rows, and then `manage.py loaddata` with that file. Users and"
            " other rows with natural keys get new ids then"
        )


def install() -> None:
    CONNECTOR_MAPPING.setdefault(options.ENGINE, f"{__name__}.Connector")
    pre_restore.connect(_refuse_fixtures)
