"""An upload that is open for writing: a local temporary file, whose content replaces the upload as a whole."""

import hashlib
import warnings
from collections.abc import Iterable
from functools import partial
from tempfile import NamedTemporaryFile
from typing import Any

from geraft.db.uploads import CHUNK_BYTES, Upload, Uploads, name_taken


class UploadDraft:
    """The local content of an upload that was opened with a mode and the options of `open`.

    Raises FileNotFoundError and FileExistsError as `open` does.
    """

    def __init__(self, uploads: Uploads, name: str, mode: str, **options: Any) -> None:
        self._uploads, self._name = uploads, name
        if "x" in mode and uploads.exists(name):
            raise name_taken(name)
        old = Upload(uploads, name) if "r" in mode or ("a" in mode and uploads.exists(name)) else None
        self._old_id = None if "w" in mode else old.id if old else ""
        self._copy = NamedTemporaryFile()  # noqa: SIM115
        self._copy.writelines(old.parts(0, old.size) if old else ())
        self._copy.flush()
        self._stored_digest = self._digest() if old else b""
        self._is_dropped = False
        self.file = open(self._copy.name, mode.replace("x", "w"), **options)  # noqa: SIM115

    def write(self, data: Any) -> int:
        self._check_not_dropped()
        return self.file.write(data)

    def writelines(self, lines: Iterable[Any]) -> None:
        self._check_not_dropped()
        self.file.writelines(lines)

    def _check_not_dropped(self) -> None:
        if self._is_dropped:  # as in storage.open(name, "w").write(text)
            raise ValueError(f"nothing can close and store {self._name!r}: use `with storage.open(...) as file`")

    def store(self) -> None:
        """Store the flushed content if it has changed. Raises the errors of Uploads._replace."""
        if (digest := self._digest()) == self._stored_digest:
            return
        with open(self._copy.name, "rb") as content:
            self._uploads.check_size(content.seek(0, 2))
            content.seek(0)
            new_id = self._uploads._replace(self._name, iter(partial(content.read, CHUNK_BYTES), b""), self._old_id)
        self._old_id, self._stored_digest = None if self._old_id is None else new_id, digest

    def close(self, *, discard: bool) -> None:
        """Store the content unless `discard` is set, and delete the local file."""
        with self._copy:
            self.file.close()
            if not discard:
                self.store()

    def drop(self) -> None:
        """Report content that is lost because nothing has flushed or closed the file, and refuse its further use.

        This runs in a finalizer, which may interrupt code that holds any lock. So it calls neither the cluster nor the
        site's log handlers. Python would hide a ResourceWarning by default.
        """
        self._is_dropped = True
        with self._copy:
            self.file.close()
            if self._digest() != self._stored_digest:
                advice = "use `with storage.open(...) as file`"
                message = f"the file {self._name!r} was not stored, because it was never closed: {advice}"
                warnings.warn(message, RuntimeWarning, stacklevel=3)  # the code that has dropped the file

    def _digest(self) -> bytes:
        with open(self._copy.name, "rb") as content:
            return hashlib.file_digest(content, "sha256").digest()
