"""The file systems of fsspec: how one is opened, of which kind it is, and how a file is uploaded to it as a whole."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from geraft.common.urls import raise_from, scrubbed, without_secrets
from geraft.errors import ConfigError

TEMPORARY = ".temporary"
BUCKET_PROTOCOLS = frozenset({"s3", "s3a", "gs", "gcs", "az", "abfs", "abfss"})
"""These have no directories, and show a file only once its upload is complete. Their clients serve all threads, and
repeat a request after a lost connection."""
S3_PROTOCOLS = frozenset({"s3", "s3a"})
S3_ADVICE = "install geraft with its extra s3"


def file_system_at(url: str, **options: Any) -> tuple[Any, str]:
    """Return the fsspec file system of the URL, and the path within it. Raises ConfigError."""
    is_s3 = str(url).partition("://")[0].rpartition("::")[2] in S3_PROTOCOLS
    try:
        from fsspec.core import url_to_fs
    except ImportError:
        advice = S3_ADVICE if is_s3 else "run `pip install fsspec`"
        raise ConfigError(f"{without_secrets(str(url))} needs the package fsspec: {advice}") from None
    try:
        files, path = url_to_fs(url, **options)
    except (ImportError, ValueError) as error:
        reason = f"{error.__cause__ or error}: {S3_ADVICE}" if is_s3 and isinstance(error, ImportError) else error
        message = f"{without_secrets(str(url))} can't be used: {scrubbed(str(reason), str(url))}"
        raise_from(ConfigError(message), error, str(url))
    return files, path


def is_local_file_system(files: Any) -> bool:
    """Whether an fsspec file system is the plain local one, not wrapped in a caching or directory file system."""
    return getattr(files, "fs", None) is None and "file" in protocols_of(files)


def protocols_of(files: Any) -> set[str]:
    """Return the protocols of an fsspec file system. For a wrapper such as a cache, include the protocols of the
    wrapped file systems."""
    protocols: set[str] = set()
    while files is not None:
        protocols |= {files.protocol} if isinstance(files.protocol, str) else set(files.protocol)
        files = getattr(files, "fs", None)
    return protocols


def is_bucket(files: Any) -> bool:
    """Whether the files are in a bucket. There, makedirs() would try to create the bucket itself."""
    return not BUCKET_PROTOCOLS.isdisjoint(protocols_of(files))


def delete_file(files: Any, path: str) -> None:
    """Delete one file. Raises the errors of the file system."""
    try:
        files.rm_file(path)
    except NotImplementedError:
        if S3_PROTOCOLS.isdisjoint(protocols_of(files)):
            raise
        # Such a release still writes and reads, so rejecting it earlier would stop backups that work.
        raise OSError(f"the installed s3fs is too old to delete files: {S3_ADVICE}") from None


def upload(files: Any, path: str, pieces: Iterable[bytes]) -> None:
    """Write a file, which appears under its name only once it is complete. Raises the errors of the file system."""
    is_wrapped = getattr(files, "fs", None) is not None
    if is_bucket(files) and not is_wrapped:
        return _upload_in_equal_parts(files.open(path, "wb"), pieces)
    try:
        with files.open(path + TEMPORARY, "wb") as file:
            for piece in pieces:
                file.write(piece)
        files.mv(path + TEMPORARY, path)
    except BaseException:
        with suppress(Exception):
            files.rm_file(path + TEMPORARY)
        raise


def _upload_in_equal_parts(file: Any, pieces: Iterable[bytes]) -> None:
    """Cloudflare R2 needs equal parts. A file sends its whole buffer as a part, so no write crosses a block's end."""
    try:
        for piece in pieces:
            rest = memoryview(piece)
            while rest:
                room_bytes = file.blocksize - file.tell() % file.blocksize
                file.write(rest[:room_bytes])
                rest = rest[room_bytes:]
        file.close()
    except BaseException:
        file.closed = True  # Otherwise the garbage collector closes the file, which publishes the bytes so far.
        with suppress(Exception):
            file.discard()
        raise
