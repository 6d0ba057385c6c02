"""The quarantine record (log.db.diverged), with which a restarted node knows that its state has been wrong."""

from __future__ import annotations

import json
import os
from contextlib import suppress

from geraft.common.logs import Logger
from geraft.files import close_now, new_file, sync, write_all
from geraft.storage.base import Identity

log = Logger(__name__)


class QuarantineRecord:
    """The file that keeps a node's quarantine through a restart.

    The methods block. An error of the file is only logged, because a full disk must not prevent a quarantine.

    store_path: the path of the log; "" for a record without a file.
    identity: that of the store. The file of another store is ignored, and so is the file from before a recovery.
    check_index: the state check that has put the node into quarantine; 0 if the node is not in quarantine.
    """

    def __init__(self, store_path: str = "", identity: Identity | None = None) -> None:
        self._path = store_path and f"{os.path.abspath(store_path)}.diverged"
        self._identity = identity
        self.check_index = 0
        try:
            with suppress(FileNotFoundError, NotADirectoryError):
                self._read()
        except (OSError, ValueError, TypeError) as error:
            log.warning("%s can't be read, and is ignored: %s", self._path, error)

    def _read(self) -> None:
        with open(self._path, "rb") as file:
            owner, check_index = json.load(file)
        if Identity(*owner) == self._identity:
            self.check_index = int(check_index)

    def set(self, check_index: int) -> None:
        self.check_index = check_index
        if not self._path:
            return
        content = json.dumps([self._identity, check_index])
        try:
            with new_file(self._path, f"{self._path}.new") as descriptor:
                write_all(descriptor, [content.encode()], 0)
        except OSError as error:
            log.warning("%s can't be written: %s", self._path, error.strerror)
        else:
            close_now(descriptor)

    def clear(self) -> None:
        if self.check_index:
            self.check_index = 0
            with suppress(OSError):  # the next start tries again
                os.unlink(self._path)
                sync(os.path.dirname(self._path))
