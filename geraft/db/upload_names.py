"""The length of names that file systems hold, and substitutes for longer names of uploads."""

import hashlib
import os

STEP_BYTES_MAX = 255
"""Longest name of one file or directory in the usual file systems of Linux."""
EXTENSION_BYTES_MAX = 32


def fits(name: str) -> bool:
    """Whether each step of the path is short enough for a file system."""
    return all(len(_encoded(step)) <= STEP_BYTES_MAX for step in name.split("/"))


def shortened(name: str, mark: str = "_") -> str:
    """Return the path with a substitute for each step that is too long."""
    return "/".join(step if fits(step) else substitute(step, mark) for step in name.split("/"))


def substitute(step: str, mark: str) -> str:
    """Return another name that fits: the start of this one, the mark, a hash of the whole name, and the extension."""
    root, extension = os.path.splitext(step)
    if len(_encoded(extension)) > EXTENSION_BYTES_MAX:
        root, extension = step, ""
    end = mark + hashlib.sha256(_encoded(step)).hexdigest()[:16] + extension
    return _encoded(root)[: STEP_BYTES_MAX - len(_encoded(end))].decode(errors="ignore") + end


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
