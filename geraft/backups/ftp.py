"""The requests to an FTP server that fsspec gets wrong."""

from __future__ import annotations

import ftplib
import posixpath
from contextlib import suppress
from typing import Any

from geraft.storage.file_systems import protocols_of


def is_ftp(files: Any) -> bool:
    """Whether the file system, or the one that it wraps, is fsspec's own for FTP."""
    return isinstance(getattr(_unwrapped(files, "")[0], "ftp", None), ftplib.FTP)


def _unwrapped(files: Any, path: str) -> tuple[Any, str]:
    """Return the innermost file system of a URL such as dir::ftp://host/shop, and the path in it."""
    while (inner := getattr(files, "fs", None)) is not None:
        if "dir" in protocols_of(files) - protocols_of(inner):
            path = posixpath.join(files.path, path.lstrip("/"))
        files = inner
    return files, path


def confirm_empty(files: Any, path: str) -> None:
    """Raise unless a directory is empty, missing or denied. fsspec finds no files if the server fails to list them."""
    files, path = _unwrapped(files, path)
    connection: ftplib.FTP = files.ftp
    lines: list[str] = []
    with suppress(ftplib.error_perm):
        connection.cwd(path or "/")  # Some servers report a temporary error for the list of a missing directory.
        connection.dir(lines.append)
    names = {name for line in lines for name in line.split(maxsplit=8)[8:]}  # the ninth column of `ls -l`
    if names - {".", ".."}:
        raise OSError("the server has failed to list the files")


def retrieve(files: Any, path: str, start: int, size_bytes: int) -> bytes:
    """Return a part of a file. Raises PermissionError if the server refuses the file.

    fsspec would end the transfer with ABOR, and wait for an answer that ProFTPD omits.
    """
    files, path = _unwrapped(files, path)
    connection: ftplib.FTP = files.ftp
    connection.voidcmd("TYPE I")
    try:
        transfer = connection.transfercmd(f"RETR {path}", start or None)
    except ftplib.error_perm as error:
        if str(error).startswith("550"):
            raise PermissionError(str(error)) from error
        raise
    with transfer, transfer.makefile("rb") as received:
        part = received.read(size_bytes)
    with suppress(ftplib.Error):  # The server reports a transfer that has ended before the file as failed.
        connection.voidresp()
    return part
