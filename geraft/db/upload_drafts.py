"""An upload that is open for writing: a local temporary file, whose content replaces the upload as a whole."""

import hashlib
import os
import warnings
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

from geraft.common.logs import Logger
from geraft.common.no_ops import return_false
from geraft.db.uploads import CHUNK_BYTES, Upload, Uploads, name_taken
from geraft.threads.process_exit import ExitStep, exit_steps

log = Logger(__name__)

_unclosed: dict[UploadDraft, None] = {}
"""The drafts that this process has not closed, the oldest first."""
_dropped: deque[UploadDraft] = deque()
"""Those of them to which the program has no reference any more."""


class UploadDraft:
    """The local content of an upload that was opened with a mode and the options of `open`.

    Raises FileNotFoundError and FileExistsError as `open` does.
    """

    def __init__(self, uploads: Uploads, name: str, mode: str, **options: Any) -> None:
        self._uploads, self._name = uploads, name
        if "x" in mode and uploads.exists(name):
            raise name_taken(name)
        try:
            found: Upload | None = Upload(uploads, name)
        except FileNotFoundError:
            if "r" in mode:
                raise
            found = None
        self._old_id, self._replaces_any = found.id if found else "", "w" in mode
        self._had_content = found is not None and found.size > 0
        self.overwrites = self._had_content and "a" not in mode
        """Whether the draft replaces content. Only a `with` block may store it, as the writer may fail halfway."""
        old = None if "w" in mode else found
        self._copy = NamedTemporaryFile(delete=False)  # noqa: SIM115  # the exit of a forked child must not delete it
        try:
            with self._copy:
                self._copy.writelines(old.parts(0, old.size) if old else ())
            self.file = open(self._copy.name, mode.replace("x", "w"), **options)  # noqa: SIM115
        except BaseException:
            os.unlink(self._copy.name)
            raise
        self._stored_digest = self._digest() if old else b""
        self.is_in_block: Callable[[], bool] = return_false
        """Returns whether a `with` block decides if the content is stored."""
        _unclosed[self] = None

    def note_truncation(self) -> None:
        self.overwrites = self._had_content

    def store(self) -> None:
        """Store the flushed content if it has changed. Raises the errors of Uploads._replace."""
        if (digest := self._digest()) == self._stored_digest:
            return
        with open(self._copy.name, "rb") as content:
            self._uploads.check_size(content.seek(0, 2))
            content.seek(0)
            parts = iter(partial(content.read, CHUNK_BYTES), b"")
            self._old_id = self._uploads._replace(self._name, parts, None if self._replaces_any else self._old_id)
        self._stored_digest = digest

    def close(self, *, discard: bool) -> None:
        """Store the content unless `discard` is set, and delete the local file."""
        _unclosed.pop(self, None)
        try:
            self.file.close()
            if not discard:
                self.store()
        finally:
            Path(self._copy.name).unlink(missing_ok=True)

    def drop(self) -> None:
        """Queue a draft that nothing can close any more for store_dropped().

        This runs in a finalizer, which may interrupt code that holds any lock. So it calls neither the cluster nor the
        site's log handlers. Python would hide a ResourceWarning by default.
        """
        if self not in _unclosed:  # in a forked child
            return
        has_changes = self._has_changes()
        _dropped.append(self)
        if has_changes:
            effect = "keeps its old content" if self.overwrites else "is stored late"
            message = f"{self._name!r} was never closed, and {effect}: use `with storage.open(...) as file`"
            warnings.warn(message, RuntimeWarning, stacklevel=3)  # the code that has dropped the file

    def _close_late(self) -> None:
        """Store an abandoned draft if that destroys no content. Its writer may have failed halfway."""
        self._replaces_any = False  # the program may have written or deleted the file since
        is_given_up = (self.overwrites or self.is_in_block()) and self._has_changes()
        self.close(discard=is_given_up)
        if is_given_up:
            log.error("the file %r was never closed, so it is unchanged", self._name)

    def _has_changes(self) -> bool:
        if not self.file.closed:
            self.file.flush()
        return self._digest() != self._stored_digest

    def _digest(self) -> bytes:
        with open(self._copy.name, "rb") as content:
            return hashlib.file_digest(content, "sha256").digest()


def store_dropped(**_: Any) -> None:
    """Store the drafts that were dropped without a close, unless they would overwrite content. Logs the errors."""
    while _dropped:
        try:
            draft = _dropped.popleft()
        except IndexError:  # another thread was faster
            return
        try:
            draft._close_late()
        except Exception:
            log.exception("the file %r was never closed, and could not be stored", draft._name)


def _store_at_exit() -> None:
    _dropped.extend([draft for draft in list(_unclosed) if draft not in _dropped])
    store_dropped()


exit_steps[ExitStep.STORE_UNCLOSED_UPLOADS] = _store_at_exit
os.register_at_fork(after_in_child=_unclosed.clear)
os.register_at_fork(after_in_child=_dropped.clear)
