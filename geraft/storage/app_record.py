"""The file beside a log (log.db.app) that records the name of the log's app (its state machine), so that a start with
another app can be detected.

A store without a path has no such file.
"""

from __future__ import annotations

import json
import os
from typing import NamedTuple

from geraft.common.app_base import OBJECT_NAME
from geraft.errors import StorageFailed, StorageForeign
from geraft.files import close_now, new_file, write_all


class AppRecord(NamedTuple):
    """The name of an app.

    is_declared: whether the app has declared the name. Otherwise it is the name of the app's class.
    """

    name: str
    is_declared: bool


def app_record_path(store_path: str) -> str:
    return f"{os.path.abspath(store_path)}.app"


def read_app_record(store_path: str) -> AppRecord | None:
    """Return the record; None if there is none, or if the file holds something else. Raises StorageFailed."""
    if not store_path:
        return None
    path = app_record_path(store_path)
    try:
        with open(path, "rb") as file:
            found = json.load(file)
    except FileNotFoundError, NotADirectoryError, ValueError:
        return None
    except OSError as error:
        raise StorageFailed(f"{path} can't be read: {error.strerror}", path=path) from error
    match found:
        case {"name": str(name), "is_declared": bool(is_declared)} if name.isprintable():
            return AppRecord(name, is_declared)
    return None


def explain_other_app(owner: str, stored_name: str, name: str) -> str:
    """Return the message for an app that does not have the stored name. owner: what has stored that name."""
    advice = f"If you have renamed or wrapped its class, declare the old name: class NAME(..., name={stored_name!r})"
    return f"{owner} belongs to the app {stored_name!r}, not to {name!r}. Nothing was changed: run that app. {advice}"


def check_app_record(store_path: str, name: str) -> None:
    """Raise StorageForeign if the record has another name. Raises StorageFailed."""
    found = read_app_record(store_path)
    if found is None:
        return
    stored_name = OBJECT_NAME if found.name.startswith("object ") and not found.is_declared else found.name
    if stored_name != name:
        advice = f"If this record is wrong, delete {app_record_path(store_path)}, which holds no data"
        raise StorageForeign(f"{explain_other_app(store_path, stored_name, name)}. {advice}", path=store_path)


def write_app_record(store_path: str, record: AppRecord) -> None:
    """Replace the record durably. The caller must hold the store's lock. Raises StorageFailed."""
    if not store_path:
        return
    path = app_record_path(store_path)
    try:
        with new_file(path, f"{path}.new") as descriptor:
            write_all(descriptor, [json.dumps(record._asdict()).encode() + b"\n"], 0)
    except OSError as error:
        raise StorageFailed(f"{path} can't be written: {error.strerror}", path=path) from error
    close_now(descriptor)
