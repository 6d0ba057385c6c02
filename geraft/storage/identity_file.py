"""A copy of a store's identity in a file beside it, for processes that share the directory and can't open the store.

The store writes the file whenever it is opened or gets another identity. So the file needs no sync and no backup.
"""

from __future__ import annotations

import contextlib
import json
import os

from geraft.files import open_file
from geraft.storage.base import Identity

BYTES_MAX = 16 * 1024


def read_identity(store_path: str) -> Identity | None:
    """Return the identity of the store; None if it has none, or if only releases before 0.3.0 have opened it."""
    try:
        descriptor = open_file(_path_beside(store_path), os.O_RDONLY)
        try:
            identity = Identity(**json.loads(os.read(descriptor, BYTES_MAX)))
        finally:
            os.close(descriptor)
    except OSError, ValueError, TypeError:
        return None
    return identity if os.path.exists(store_path) else None


def copy_identity(store_path: str, identity: Identity | None) -> None:
    """Update the file to the store's identity. The caller must hold the store's lock. On failure no outdated file
    remains."""
    path = _path_beside(store_path)
    if identity is not None:
        if identity == read_identity(store_path):
            return
        with contextlib.suppress(OSError):  # a full disk must not prevent the start of a node
            with contextlib.suppress(FileNotFoundError):
                os.unlink(f"{path}-new")  # left over from a crash, or a link to another file
            descriptor = open_file(f"{path}-new", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
            try:
                os.write(descriptor, json.dumps(identity._asdict()).encode() + b"\n")
            finally:
                os.close(descriptor)
            os.replace(f"{path}-new", path)
            return
    with contextlib.suppress(OSError):
        os.unlink(path)


def _path_beside(store_path: str) -> str:
    return f"{store_path}.identity"
