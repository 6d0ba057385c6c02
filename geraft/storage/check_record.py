"""The check record (log.db.checked): how a node's state has compared with the majority's in checks of whole states.

Such a check follows only after hashes have differed, so most nodes have no such file.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import NamedTuple

from geraft.common.logs import Logger
from geraft.core.entries import StateHash
from geraft.files import close_now, new_file, write_all
from geraft.storage.base import Identity

log = Logger(__name__)


class Difference(NamedTuple):
    """A check that has put the node into quarantine.

    agreed: the majority's hash at that check.
    last_index: the last entry that the wrong state has applied. A later state has come from another node.
    """

    agreed: StateHash
    last_index: int


class CheckRecord:
    """The methods block. An error of the file is only logged, because a full disk must not prevent a quarantine.

    store_path: the path of the log; "" for a record without a file.
    identity: that of the store. The file of another store is ignored, and so is the file from before a recovery.
    matched_index: the last check at which the state has matched the majority's; 0 if there is none.
    difference: the check that has caused a quarantine which has not ended yet.
    """

    def __init__(self, store_path: str = "", identity: Identity | None = None) -> None:
        self._path = store_path and f"{os.path.abspath(store_path)}.checked"
        self._identity = identity
        self.matched_index = 0
        self.difference: Difference | None = None
        try:
            with suppress(FileNotFoundError, NotADirectoryError):
                self._read()
        except (OSError, ValueError, TypeError) as error:
            log.warning("%s can't be read, and is ignored: %s", self._path, error)

    def _read(self) -> None:
        with open(self._path, "rb") as file:
            owner, matched_index, difference = json.load(file)
        if Identity(*owner) == self._identity:
            self.matched_index = int(matched_index)
            if difference is not None:
                index, hash, last_index = difference
                self.difference = Difference(StateHash(int(index), bytes.fromhex(hash), True), int(last_index))

    def note_match(self, index: int) -> None:
        if index > self.matched_index:
            self.matched_index = index
            self._write()

    def set_difference(self, difference: Difference | None) -> None:
        if difference != self.difference:
            self.difference = difference
            self._write()

    def _write(self) -> None:
        if not self._path:
            return
        found = self.difference
        difference = None if found is None else [found.agreed.index, found.agreed.hash.hex(), found.last_index]
        try:
            with new_file(self._path, f"{self._path}.new") as descriptor:
                write_all(descriptor, [json.dumps([self._identity, self.matched_index, difference]).encode()], 0)
        except OSError as error:
            log.warning("%s can't be written: %s", self._path, error.strerror)
        else:
            close_now(descriptor)
