"""Stores the plain files of a directory in a database of geraft.db.uploads."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import IO

from geraft.db.uploads import CHUNK_BYTES, Upload, Uploads


def import_files(directory: Path, store: Callable[[Path, str], None]) -> Iterator[tuple[Path, str]]:
    """Import the files one by one. Yield each path with the reason why it was left out, or with "" after a success.

    No symbolic link below the directory is followed.

    store: a function that stores the file at a path under a name, such as import_upload.
    """
    for path in sorted(directory.rglob("*")):
        try:
            if path.is_symlink() or not (path.is_file() or path.is_dir()):
                raise ValueError("it is a symbolic link or a special file")
            if path.is_dir():
                next(path.iterdir(), None)  # raises for an unreadable directory, which rglob skips silently
                continue
            store(path, path.relative_to(directory).as_posix())
        except (OSError, ValueError) as error:
            yield path, str(error)
        else:
            yield path, ""


def import_upload(uploads: Uploads, path: Path, name: str) -> None:
    """Store one file unless the database has it. Raises FileExistsError if the stored file differs."""
    with path.open("rb") as source:
        if not uploads.exists(name):
            status = path.stat()
            uploads.check_size(status.st_size)
            uploads.save(name, iter(partial(source.read, CHUNK_BYTES), b""), mtime=status.st_mtime)
            return
        check_same_content(source, iter(partial(Upload(uploads, name).read, CHUNK_BYTES), b""))


def check_same_content(source: IO[bytes], stored_chunks: Iterable[bytes]) -> None:
    """Raise FileExistsError if the stored file differs from the source."""
    if any(source.read(len(chunk)) != chunk for chunk in stored_chunks) or source.read(1):
        raise FileExistsError("the cluster has a file of this name with other content")
