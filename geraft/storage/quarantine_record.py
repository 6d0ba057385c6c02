"""The quarantine record (log.db.diverged), with which a restarted node knows that its state has been wrong."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import NamedTuple

from geraft.common.logs import Logger
from geraft.files import close_now, new_file, sync, write_all
from geraft.storage.base import Identity

log = Logger(__name__)


class Difference(NamedTuple):
    """A check of whole states that has put the node into quarantine.

    sound_index: the last earlier check at which the state has matched the majority's; 0 if none is known.
    check_index, agreed_hash: the check that has failed, and the majority's hash at it.
    last_index: the last entry that the wrong state has applied. A later state has come from another node.
    """

    sound_index: int
    check_index: int
    agreed_hash: bytes
    last_index: int


class QuarantineRecord:
    """The methods block. An error of the file is only logged, because a full disk must not prevent a quarantine.

    store_path: the path of the log; "" for a record without a file.
    identity: that of the store. The file of another store is ignored, and so is the file from before a recovery.
    difference: the cause of a quarantine that has not ended yet, if any.
    """

    def __init__(self, store_path: str = "", identity: Identity | None = None) -> None:
        self._path = store_path and f"{os.path.abspath(store_path)}.diverged"
        self._identity = identity
        self.difference: Difference | None = None
        try:
            with suppress(FileNotFoundError, NotADirectoryError):
                self._read()
        except (OSError, ValueError, TypeError) as error:
            log.warning("%s can't be read, and is ignored: %s", self._path, error)

    def _read(self) -> None:
        with open(self._path, "rb") as file:
            owner, sound_index, check_index, hash, last_index = json.load(file)
        if Identity(*owner) == self._identity:
            self.difference = Difference(int(sound_index), int(check_index), bytes.fromhex(hash), int(last_index))

    def set(self, difference: Difference) -> None:
        self.difference = difference
        if not self._path:
            return
        sound_index, check_index, hash, last_index = difference
        content = json.dumps([self._identity, sound_index, check_index, hash.hex(), last_index])
        try:
            with new_file(self._path, f"{self._path}.new") as descriptor:
                write_all(descriptor, [content.encode()], 0)
        except OSError as error:
            log.warning("%s can't be written: %s", self._path, error.strerror)
        else:
            close_now(descriptor)

    def clear(self) -> None:
        if self.difference is not None:
            self.difference = None
            with suppress(OSError):  # the next start tries again
                os.unlink(self._path)
                sync(os.path.dirname(self._path))
