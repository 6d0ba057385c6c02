"""The requests to an FTP server that fsspec gets wrong."""

from __future__ import annotations

import ftplib
from contextlib import suppress
from typing import Any


def is_ftp(files: Any) -> bool:
    """Whether the file system has a connection of ftplib in its attribute `ftp`."""
    return isinstance(getattr(files, "ftp", None), ftplib.FTP)


def confirm_empty(connection: ftplib.FTP, path: str) -> None:
    """Raise unless a directory is empty, missing or denied. fsspec finds no files if the server fails to list them."""
    lines: list[str] = []
    with suppress(ftplib.error_perm):
        connection.cwd(path or "/")  # Some servers report a temporary error for the list of a missing directory.
        connection.dir(lines.append)
    names = {name for line in lines for name in line.split(maxsplit=8)[8:]}  # the ninth column of `ls -l`
    if names - {".", ".."}:
        raise OSError("the server has failed to list the files")


def retrieve(connection: ftplib.FTP, path: str, start: int, size_bytes: int) -> bytes:
    """Return a part of a file. Raises PermissionError if the server refuses the file.

    fsspec would end the transfer with ABOR, and wait for an answer that ProFTPD omits.
    """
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
