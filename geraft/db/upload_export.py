"""Writes the files of a database of geraft.db.uploads into a directory, as plain files."""

import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from geraft.common.platform import sync_file
from geraft.db.upload_names import shortened, substitute
from geraft.db.uploads import clean_name
from geraft.files import close_now
from geraft.storage.node_files import check_no_node_file

_ALL = "SELECT name, id, size, time FROM files WHERE name IS NOT NULL ORDER BY name"
_NAMED = "SELECT name, id, size, time FROM files WHERE name = ?1 OR (name > ?1 || '/' AND name < ?1 || '0')"
_BELOW = "SELECT 1 FROM files WHERE name > ?1 || '/' AND name < ?1 || '0' LIMIT 1"
_MARK = "~"
"""It differs from the mark of names that are shortened when they are saved, so that the two never collide."""


def export_uploads(
    connection: Any, directory: str, names: Sequence[str], on_renamed: Callable[[str, str], None] | None = None
) -> Iterator[tuple[str, str]]:
    """Export the files one by one. Yield each name with the reason why it was left out, or with "" after a success.

    connection: a connection of sqlite3 or geraft.db, whose view of the database does not change meanwhile.
    directory: an existing directory. No file in it is replaced, and no symbolic link below it is followed.
    names: the files and directories to export, in their normal form. Without names, all files are exported.
    on_renamed: a function that gets the name and the path of each file that was exported under another name.
    """
    for wanted in names or ["."]:
        is_missing = wanted != "."
        rows = connection.execute(_ALL) if wanted == "." else connection.execute(_NAMED, (wanted,))
        for name, file_id, size, modified in rows:
            is_missing = False
            try:
                path = _path_for(connection, clean_name(name, is_file=True))
                _export(directory, path, _chunks(connection, file_id, size), modified)
            except (OSError, ValueError, OverflowError) as error:
                yield name, str(error)
            else:
                if path != name and on_renamed is not None:
                    on_renamed(name, path)
                yield name, ""
        if is_missing:
            yield wanted, "there is no uploaded file of this name"


def _path_for(connection: Any, name: str) -> str:
    """Return the name, or a substitute if it is too long or also that of a directory. Up to 0.5.0 both were stored."""
    above, slash, leaf = name.rpartition("/")
    if connection.execute(_BELOW, (name,)).fetchall():
        leaf = substitute(leaf, _MARK * 2)  # A directory whose name is too long gets the single mark.
    return shortened(above + slash + leaf, _MARK)


def _chunks(connection: Any, file_id: str, size: int) -> Iterator[bytes]:
    """Yield the content of a file. Raises ValueError at the end if it does not have this size."""
    found_bytes = 0
    for (chunk,) in connection.execute("SELECT data FROM chunks WHERE id = ? ORDER BY start", (file_id,)):
        found_bytes += len(chunk)
        yield chunk
    if found_bytes != size:
        raise ValueError(f"the database has {found_bytes} of its {size} bytes")


def _export(directory: str, name: str, chunks: Iterable[bytes], modified: float) -> None:
    """Write one file unless it exists with this content. Raises FileExistsError if anything else has its name."""
    check_no_node_file(os.path.join(directory, name))
    *steps, leaf = name.split("/")
    with _subdirectory(directory, steps) as parent:
        if not _exists(parent, leaf):
            _create(parent, leaf, chunks, modified)
        elif not _has_content(parent, leaf, chunks):
            raise FileExistsError("a different file of this name exists: move it away, or choose another directory")


@contextmanager
def _subdirectory(directory: str, steps: list[str]) -> Iterator[int]:
    """Create and open the subdirectories without following a link, and yield the descriptor of the last one."""
    with ExitStack() as stack:
        parent = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(close_now, parent)
        for step in steps:
            with suppress(FileExistsError):
                os.mkdir(step, dir_fd=parent)
                sync_file(parent)
            try:
                parent = os.open(step, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            except NotADirectoryError:
                raise NotADirectoryError(f"{step!r} is a file or a symbolic link: choose another directory") from None
            stack.callback(close_now, parent)
        yield parent


def _exists(parent: int, name: str) -> bool:
    try:
        os.lstat(name, dir_fd=parent)
    except FileNotFoundError:
        return False
    return True


def _has_content(parent: int, name: str, chunks: Iterable[bytes]) -> bool:
    if not stat.S_ISREG(os.lstat(name, dir_fd=parent).st_mode):
        return False
    with open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent), "rb") as file:
        return all(file.read(len(chunk)) == chunk for chunk in chunks) and not file.read(1)


def _create(parent: int, name: str, chunks: Iterable[bytes], modified: float) -> None:
    """Create a file atomically and durably. The umask decides its permissions, as a web server may have to read it."""
    temporary = f".geraft-{os.urandom(8).hex()}.temporary"
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666, dir_fd=parent), "wb") as file:
            file.writelines(chunks)
            file.flush()
            os.utime(file.fileno(), (modified, modified))
            sync_file(file.fileno())
        try:  # unlike a rename, a link does not replace a file that has appeared meanwhile
            os.link(temporary, name, src_dir_fd=parent, dst_dir_fd=parent, follow_symlinks=False)
        except OSError:
            if _exists(parent, name):
                raise
            os.rename(temporary, name, src_dir_fd=parent, dst_dir_fd=parent)  # some file systems have no hard links
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary, dir_fd=parent)
    sync_file(parent)
