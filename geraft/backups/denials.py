"""Tells a denial of access from the other errors of a file system, such as an outage."""

from __future__ import annotations

import ftplib

DENYING_WORDS = ("denied", "forbidden", "not authorized", "unauthorized")
"""gcsfs, adlfs and others have no exception class for a denial, but pass on these words of their servers."""


def is_denial(error: BaseException, url: str) -> bool:
    """Return whether the file system of the URL has raised the error because the credentials lack a permission."""
    if isinstance(error, ftplib.Error):  # A server with too many clients may answer "530 Access denied" too.
        return False
    text = str(error).lower()
    # An error may quote the URL's path, so a word in the URL proves nothing.
    return isinstance(error, PermissionError) or any(word in text and word not in url.lower() for word in DENYING_WORDS)
