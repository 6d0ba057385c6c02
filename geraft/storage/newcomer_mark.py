"""Marker files beside a log, which record that its node is not a full member of the cluster."""

from __future__ import annotations

import os
from contextlib import suppress

from geraft.errors import BootstrapRefused, StorageFailed
from geraft.files import close_now, new_file, sync, write_all
from geraft.storage.base import Identity, RaftStorage


class NewcomerMark:
    """A marker file beside the log, which records that the node is not a full member yet. The methods block.

    The file contains the store id. A store without a path has no marker file.

    The log alone can't show whether the node is a newcomer, for two reasons. Its first entries may name an earlier
    member with the same node id and no store id. And a learner that waits for its promotion looks the same as a voter
    that was demoted.
    """

    _suffix = ".joining"

    def __init__(self, storage: RaftStorage, store_id: str) -> None:
        self._path = storage.path and f"{os.path.abspath(storage.path)}{self._suffix}"
        self._content = store_id.encode()

    def is_set(self) -> bool:
        try:
            with open(self._path, "rb") as file:
                return file.read() == self._content
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError as error:
            raise StorageFailed(f"{self._path} can't be read: {error.strerror}") from error

    def set(self) -> None:
        """Write the mark durably. Raises StorageFailed."""
        if self._path:
            try:
                with new_file(self._path, f"{self._path}.new") as descriptor:
                    write_all(descriptor, [self._content], 0)
            except OSError as error:
                raise StorageFailed(f"{self._path} can't be written: {error.strerror}") from error
            close_now(descriptor)

    def clear(self) -> None:
        """Delete the marker file. Errors are ignored, because the next start tries again."""
        with suppress(OSError):
            os.unlink(self._path)
            sync(os.path.dirname(self._path))


class LearnerMark(NewcomerMark):
    """Records that the node has run with the setting `learner`. A start without that setting then requests the vote."""

    _suffix = ".learner"


class DeferralMark(NewcomerMark):
    """Records that a newcomer has caught up, and has put off the request for its vote."""

    _suffix = ".deferred"


class SupersededMark(NewcomerMark):
    """Records that another node has newer data than this sole voter.

    The file also contains the cluster id and the last index of the log, so a recovery or a newer log ends its effect.
    """

    _suffix = ".superseded"

    def __init__(self, storage: RaftStorage, identity: Identity, last_index: int) -> None:
        super().__init__(storage, f"{identity.store_id} {identity.cluster_id} {last_index}")

    def refuse_if_set(self) -> None:
        """Raise BootstrapRefused if the mark is set."""
        if self.is_set():
            raise BootstrapRefused(
                f"an earlier start found that another node has newer data than this store, as {self._path} records:"
                " move this directory away, and keep it."
                ' See "Another node has newer data than the only voter" in docs/operations/troubleshooting.md'
            )
