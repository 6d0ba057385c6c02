"""Uploads: files in a replicated database of their own, for the Django and Flask plugins (docs/sites/uploads.md).

The database has two tables:

- `files` has one row for each upload, with a random id. The row has no file name if the upload is unfinished, or if the
  file was deleted or replaced. Such a row is called loose. Its timestamp is the time when the last piece of content was
  written, or 0 for a deleted or replaced file.
- `chunks` has the content in pieces. Each chunk is identified by the upload's id and its byte offset in the file. A
  chunk never changes, and an id is never used again.

An uploaded file becomes visible in a single transaction, which writes the file name into its row of the table `files`.
When geraft cleans up, it removes only content whose row has no file name. So a cleanup never damages a visible file,
even if the uploading process never learned whether its transaction was committed.
"""

import io
import mimetypes
import os
import re
import time
from collections import abc, deque
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from itertools import accumulate
from typing import Any, Literal

from geraft import db, errors
from geraft.calls.web_requests import run_uncounted
from geraft.common.environment import typed_size
from geraft.db.upload_listing import list_directory
from geraft.db.upload_names import STEP_BYTES_MAX, fits

BYTES_MAX = 100 * 2**20
"""Default size limit of a file."""
CHUNK_BYTES = 512 * 2**10
"""Maximum size of the pieces (chunks) in which a file is stored. The transaction that writes one chunk fits into a
single command in the log.
"""
ABANDONED_SECONDS = 3600.0
"""An unfinished upload may be removed when it has stored no new data for this number of seconds."""
_FILES = "CREATE TABLE IF NOT EXISTS files (id TEXT PRIMARY KEY, name TEXT UNIQUE, size INTEGER, time REAL)"
_CHUNKS = "CREATE TABLE IF NOT EXISTS chunks (id TEXT, start INTEGER, data BLOB, PRIMARY KEY (id, start))"
_BEGIN_WRITING = "BEGIN IMMEDIATE", _FILES, _CHUNKS
_EXISTS = "SELECT 1 FROM files WHERE name = ?1 OR (name > ?1 || '/' AND name < ?1 || '0') LIMIT 1"  # 0 follows /
_UNLINK = "UPDATE files SET name = NULL, time = 0 WHERE name = ?"
_DISPLAYED_TYPES = re.compile(r"(image|audio|video)/.+|application/pdf|text/(plain|css|vtt)")
Rename = abc.Callable[[str], str] | None


def clean_name(name: str, error: type[Exception] = ValueError, *, is_file: bool = False) -> str:
    """Normalise a relative path. Raises `error` if the name is not a valid relative path.

    is_file: if True, a name that normalises to "." (the root directory) is also invalid.
    """
    cleaned = os.path.normpath(name)
    if len(cleaned) > 1024 or re.search(r"^/|^\.\.(/|\Z)|[\0\ud800-\udfff]", cleaned) or (is_file and cleaned == "."):
        raise error(f"the name of a file must be a relative path of at most 1024 valid characters, not {name!r}")
    return cleaned


class Uploads:
    """The uploaded files that are stored in one database. You can use the object in any thread, and after a fork. Each
    read sees all earlier commits.

    node: the result of geraft.open(directory, Structures), or its node. With None or a MemoryCluster, the files are in
    the memory of this process, for tests.
    bytes_max: the size limit of a file, as a number or as text such as "100 MiB".
    consistency: "linearizable" or "lease", as for geraft.db.connect.

    Methods raise ValueError for an invalid file name. They may also raise the errors of geraft.db. Use `Upload` to read
    a file.
    """

    def __init__(
        self,
        node: Any,
        database: str = "uploads",
        bytes_max: int | str = BYTES_MAX,
        consistency: Literal["linearizable", "lease"] = "linearizable",
    ) -> None:
        in_cluster = partial(db.connect, node, database, consistency=consistency)
        in_memory = partial(db.adapter.SqliteConnection, f"/{id(node)}-{database}", vfs="memdb")
        self._connect = in_memory if node is None or hasattr(node, "pass_time") else in_cluster
        self._bytes_max = typed_size("bytes_max", bytes_max) if isinstance(bytes_max, str) else bytes_max
        self._idle: deque[db.adapter.SqliteConnection] = deque(maxlen=8)  # a connection closes when it is dropped

    def exists(self, name: str) -> bool:
        """Return whether this is the name of a file, or of a directory that has files."""
        return bool(self._select(_EXISTS, clean_name(name)))

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        """Return two sorted lists of names: the subdirectories of `path`, and its files. The cost depends on their
        number, and not on the files within the subdirectories. For a missing directory, both lists are empty.
        """
        prefix = f"{clean_name(path)}/".removeprefix("./")
        with self._transaction(["BEGIN"]) as connection:
            return list_directory(connection, prefix) if _has_tables(connection) else ([], [])

    def check_size(self, size: int) -> None:
        """Raise CommandTooLarge if a file of this size exceeds the limit. The Django and Flask plugins answer that
        error with HTTP status 413.
        """
        if size > self._bytes_max:
            raise errors.CommandTooLarge(f"the file was not stored: it is larger than bytes_max, {self._bytes_max}")

    def save(
        self, name: str, parts: abc.Iterable[bytes], *, overwrite: bool = False, rename: Rename = None, mtime: float = 0
    ) -> str:
        """Store a file, and return its name. The file appears whole or not at all, even if the call raises
        CommitUnknown.

        parts: the content, ideally in pieces of CHUNK_BYTES. The iterable is read between transactions, so a slow
        source does not block other writers.
        overwrite: whether to replace a file of this name.
        rename: a function that returns another name if the given name is taken. Without this function, FileExistsError
        is raised.
        mtime: the time of the file in seconds since the epoch; by default the present time.

        Names follow the rules of a file system. A path component of more than 255 bytes raises ValueError. Saving "a/b"
        raises FileExistsError if "a" is a file. Overwriting a directory raises the same error.

        Raises CommandTooLarge if the file exceeds bytes_max. Raises TransactionAborted if the upload has paused for so
        long that geraft has removed the unfinished file.
        """
        name = clean_name(name, is_file=True)
        with self._loose_file(name, parts) as (file_id, size):
            while not self._publish(file_id, name, size, mtime or time.time(), overwrite):
                if rename is None or overwrite:
                    raise name_taken(name)
                name = clean_name(rename(name))
        return name

    def _replace(self, name: str, parts: abc.Iterable[bytes], old_id: str | None) -> str:
        """Store a file like `save` with overwrite, and return its id.

        old_id: the id that the present file must have; "" if there must be no file; None to replace any file.

        Raises FileExistsError if there must be no file, and TransactionAborted if the file has another id.
        """
        name = clean_name(name, is_file=True)
        with self._loose_file(name, parts) as (file_id, size):
            if not self._publish(file_id, name, size, time.time(), old_id != "", old_id):
                raise name_taken(name)
        return file_id

    @contextmanager
    def _loose_file(self, name: str, parts: abc.Iterable[bytes]) -> abc.Iterator[tuple[str, int]]:
        """Store the chunks of a file, and yield its id and size. Remove the file unless the block publishes it."""
        file_id, size = os.urandom(16).hex(), 0
        if not fits(name) and not self.exists(name):  # Spare the cluster the chunks.
            raise _too_long(name)
        try:
            for chunk in (part[at : at + CHUNK_BYTES] for part in parts for at in range(0, len(part), CHUNK_BYTES)):
                self.check_size(size + len(chunk))
                # Loose chunks are invisible. Their commits do not count as changes of the web request, which
                # can therefore still be answered with a 503 and be repeated.
                run_uncounted(self._add_chunk, file_id, size, chunk)
                size += len(chunk)
            yield file_id, size
        finally:
            run_uncounted(self._remove_loose_rows, file_id)

    def delete(self, name: str) -> None:
        """Delete the file if it exists. Later files reuse its space in the database."""
        name = clean_name(name, is_file=True)
        with self._transaction() as connection:
            connection.execute(_UNLINK, (name,))
        self._remove_loose_rows()

    def _add_chunk(self, file_id: str, start: int, chunk: bytes) -> None:
        with self._transaction() as connection:
            connection.execute("REPLACE INTO files (id, time) VALUES (?, ?)", (file_id, time.time()))
            connection.execute("INSERT INTO chunks VALUES (?, ?, ?)", (file_id, start, chunk))

    def _publish(
        self, file_id: str, name: str, size: int, modified: float, overwrite: bool, old_id: str | None = None
    ) -> bool:
        """Give the loose row its name, if all of its chunks exist. Return False if the name is taken."""
        with self._transaction() as connection:
            if list(connection.execute("SELECT total(length(data)) FROM chunks WHERE id = ?", (file_id,))) != [(size,)]:
                raise db.TransactionAborted(f"the upload of {name!r} paused for too long, and was removed: repeat it")
            if old_id and list(connection.execute("SELECT id FROM files WHERE name = ?", (name,))) != [(old_id,)]:
                raise db.TransactionAborted(
                    f"{name!r} was not stored, because another writer has changed or deleted it: open it again"
                )
            # Any file may be replaced, also one that a release up to 0.5.0 stored under an invalid name.
            replaces = overwrite and connection.execute(_UNLINK, (name,)).rowcount
            if not replaces and not _is_free(connection, name):
                return False
            connection.execute("REPLACE INTO files VALUES (?, ?, ?, ?)", (file_id, name, size, modified))
            return True

    def _remove_loose_rows(self, finished_id: str = "") -> None:
        """Remove the expired loose rows, and this one if it is loose. Each transaction removes at most 16 chunks.

        An error of the cluster is ignored, so that it does not hide the caller's outcome. A later call does the rest.
        """
        loose = "SELECT id FROM files WHERE name IS NULL AND (time < ?1 OR id = ?2)"
        parameters = time.time() - ABANDONED_SECONDS, finished_id
        with suppress(db.ClusterError):
            while self._select(loose, *parameters):
                with self._transaction() as connection:
                    some = f"SELECT rowid FROM chunks WHERE id IN ({loose}) LIMIT 16"
                    if not connection.execute(f"DELETE FROM chunks WHERE rowid IN ({some})", parameters).rowcount:
                        connection.execute(f"DELETE FROM files WHERE id IN ({loose})", parameters)

    def _select(self, query: str, *parameters: object) -> list[Any]:
        """Return the rows of a query. There are none before the first write has created the tables."""
        with self._transaction(["BEGIN"]) as connection:
            return connection.execute(query, parameters).fetchall() if _has_tables(connection) else []

    @contextmanager
    def _transaction(self, opening: abc.Sequence[str] = _BEGIN_WRITING) -> abc.Iterator[Any]:
        """Run the block as one transaction, by default a writing one. Uses an idle connection if there is one.

        After an exception the transaction is rolled back, and its connection is not used again.
        """
        try:
            connection = self._idle.pop()
        except IndexError:  # gunicorn kills a worker after 30 seconds, and the visitor should get a 503 before that
            connection = self._connect(timeout=20.0, isolation_level=None, check_same_thread=False)
        with connection:
            for statement in opening:  # a script would be split and parsed again each time
                connection.execute(statement)
            yield connection
        self._idle.append(connection)


def _has_tables(connection: Any) -> bool:
    return bool(connection.execute("SELECT 1 FROM sqlite_master").fetchall())


def _is_free(connection: Any, name: str) -> bool:
    """Return whether no file or directory has this name. Raises if a file system could not create the file."""
    if connection.execute(_EXISTS, (name,)).fetchall():
        return False
    if not fits(name):
        raise _too_long(name)
    for directory in accumulate(name.split("/")[:-1], os.path.join):
        if connection.execute("SELECT 1 FROM files WHERE name = ?", (directory,)).fetchall():
            raise FileExistsError(f"{name!r} can't be stored, because {directory!r} is a file and not a directory")
    return True


def name_taken(name: str) -> FileExistsError:
    return FileExistsError(f"there is already an uploaded file {name!r}, or a directory of this name")


def _too_long(name: str) -> ValueError:
    return ValueError(f"the name of a file or directory must have at most {STEP_BYTES_MAX} bytes: shorten {name!r}")


shared_uploads = lru_cache(maxsize=100)(Uploads)
"""Return a cached Uploads object. Within a process, calls with the same arguments share one object and its idle
database connections.
"""


def uploads_of_site(store: Any, database: str, bytes_max: int | str) -> Uploads:
    """Return the cached Uploads object for `store`, which is a site's replicated object. If `store` reads with the
    consistency "lease", the Uploads object does too.
    """
    link = store._geraft_link_or_none()
    return shared_uploads(store.node, database, bytes_max, "lease" if link.reads_under_lease else "linearizable")


class Upload(io.RawIOBase):
    """The present version of a file, as a seekable raw stream. It holds no transaction, and need not be closed.

    The attributes are `path`, `size`, `modified` (in seconds since the epoch) and `id` (which changes each time the
    file is saved). Even a small read fetches a whole stored chunk of the file. If you make many small reads, wrap the
    stream in io.BufferedReader(upload, CHUNK_BYTES).

    Raises FileNotFoundError if there is no such file. A read raises the same error if the file was deleted or replaced
    after it was opened.
    """

    def __init__(self, uploads: Uploads, name: str) -> None:
        self._uploads, self.path, self._position = uploads, clean_name(name), 0
        if not (rows := uploads._select("SELECT id, size, time FROM files WHERE name = ?", self.path)):
            raise FileNotFoundError(f"there is no uploaded file {name!r}")
        self.id, self.size, self.modified = rows[0]

    def headers(self) -> dict[str, str]:
        """Return HTTP headers that let a browser display or download the file, without running scripts in the file.

        Images, plain text, CSS and subtitles are displayed in a sandbox. PDF, audio and video are displayed without
        one. All other files are downloaded.
        """
        kind, encoding = mimetypes.guess_type(f"/{self.path}")  # without the slash, "data:..." would count as a URL
        if encoding or not kind or not _DISPLAYED_TYPES.fullmatch(kind):
            kind = "application/octet-stream"  # browsers download it, and refuse it as a script
        if kind.startswith("text/"):
            kind += "; charset=utf-8"
        headers = {"Content-Type": kind, "X-Content-Type-Options": "nosniff", "ETag": f'"{self.id}"'}
        if not re.fullmatch(r"(audio|video)/[^+]+|application/pdf", kind):  # the viewers of browsers fail in a sandbox
            headers["Content-Security-Policy"] = "sandbox"
        # Ranges count the stored bytes. A middleware that compresses skips a response that names its encoding.
        return headers | {"Accept-Ranges": "bytes", "Content-Encoding": "identity", "Content-Length": str(self.size)}

    def parts(self, start: int, stop: int) -> abc.Iterator[bytes]:
        """Yield the bytes of the range `[start:stop]`, in pieces of at most CHUNK_BYTES."""
        query = "SELECT start, data FROM chunks WHERE id = ? AND start <= ? ORDER BY start DESC LIMIT 1"
        while start < min(stop, self.size):
            [(first, data)] = self._uploads._select(query, self.id, start) or [(0, b"")]
            if first + len(data) <= start:
                raise FileNotFoundError(f"the file {self.path!r} was deleted or replaced while it was read")
            yield data[start - first : stop - first]
            start = first + len(data)

    def readable(self) -> bool:
        """Return True."""
        return True

    seekable = readable
    """A method that returns True."""

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to a position. As in io.BytesIO, a position before the start counts as the start."""
        self._position = max(offset + (0, self._position, self.size)[whence], 0)
        return self._position

    def readinto(self, buffer: Any) -> int:
        part = next(self.parts(self._position, self._position + len(buffer)), b"")
        buffer[: len(part)] = part
        self._position += len(part)
        return len(part)

    def readall(self) -> bytes:
        """Read the rest of the file. This overrides the method of io.RawIOBase, which would query the database for
        every 8 KiB.
        """
        return b"".join(iter(partial(self.read, CHUNK_BYTES), b""))
