"""The file beside a log (log.db.spared) that lists snapshots which the node must never delete, because they may belong
to another log.

The node has found these snapshots but not made them. It can't set them aside (set_aside.py), because they are in a
bucket or have the app's own format. The file has one index on each line. A store without a path has no such file. Both
functions block, and raise StorageFailed.
"""

from __future__ import annotations

import os

from geraft.errors import StorageFailed
from geraft.files import close_now, new_file, write_all


def read_spared(store_path: str) -> set[int]:
    """Return the indexes in the list."""
    if not store_path:
        return set()
    path = _path_beside(store_path)
    try:
        with open(path, "rb") as file:
            return set(map(int, file.read().split()))
    except FileNotFoundError, NotADirectoryError:
        return set()
    except (OSError, ValueError) as error:
        raise StorageFailed(f"{path} can't be read: {error}", path=path) from error


def write_spared(store_path: str, indexes: set[int]) -> None:
    """Replace the list durably."""
    if not store_path:
        return
    path = _path_beside(store_path)
    try:
        with new_file(path, f"{path}.new") as descriptor:
            write_all(descriptor, [b"%d\n" % index for index in sorted(indexes)], 0)
    except OSError as error:
        raise StorageFailed(f"{path} can't be written: {error.strerror}", path=path) from error
    close_now(descriptor)


def _path_beside(store_path: str) -> str:
    return f"{os.path.abspath(store_path)}.spared"
