"""The paths in a node's directory `databases`. The prefix of a database is that directory and its escaped name.

PREFIX.ID.data          a data file. ID is a random number, so no name is used twice.
PREFIX.ID.data-damaged  an empty marker, which any process creates if it finds damage in that file
PREFIX.0.pages          the root file
PREFIX.NUMBER.pages     a page store of format 1 or 2, which was an SQLite file

A node that finds a page store of format 1 or 2, which releases up to 0.4.0 wrote, rebuilds the database from its
snapshot and its log.
"""

from __future__ import annotations

import os
import re
from enum import Enum, auto
from typing import NamedTuple

MARKER_SUFFIX = "-damaged"
FILE_NAME = re.compile(r"((?:[a-z0-9_-]|\+[a-z])+)\.([0-9a-f]{16}\.data(?:-damaged)?|\d+\.pages(?:-[\w-]+)?)")


class FileKind(Enum):
    DATA = auto()
    MARKER = auto()
    ROOT = auto()
    EARLIER_FORMAT = auto()


class FoundFile(NamedTuple):
    """A file in the directory. name: the name of its database."""

    name: str
    kind: FileKind
    path: str


def databases_path(snapshots_path: str) -> str:
    """Return the directory of a node's page stores, given the node's snapshot directory."""
    return snapshots_path.removesuffix("snapshots") + "databases"


def store_prefix(directory: str, name: str) -> str:
    """Return the prefix of a database. Capital letters are escaped with a plus sign, because some file systems ignore
    case."""
    return os.path.join(directory, re.sub("[A-Z]", lambda found: f"+{found[0].lower()}", name))


def data_path(prefix: str, file: int) -> str:
    return f"{prefix}.{file:016x}.data"


def root_path(prefix: str) -> str:
    return f"{prefix}.0.pages"


def find_files(directory: str) -> list[FoundFile]:
    """Return the files of all page stores in the directory. Raises OSError."""
    try:
        matches = [found for file in sorted(os.listdir(directory)) if (found := FILE_NAME.fullmatch(file))]
    except FileNotFoundError:
        return []
    return [FoundFile(_unescape(one[1]), _kind_of(one[2]), os.path.join(directory, one[0])) for one in matches]


def _unescape(name: str) -> str:
    return re.sub(r"\+(.)", lambda plus: plus[1].upper(), name)


def _kind_of(suffix: str) -> FileKind:
    if ".data" in suffix:
        return FileKind.MARKER if suffix.endswith(MARKER_SUFFIX) else FileKind.DATA
    return FileKind.ROOT if suffix == "0.pages" else FileKind.EARLIER_FORMAT
