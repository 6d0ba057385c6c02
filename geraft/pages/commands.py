"""The bytes of the commands, the query and the reply of databases.

A request is MARK, its kind, the length of the database's name, the name, the writer's token and a body. No call of a
replicated object begins with MARK, because MessagePack never uses the first byte of MARK.

kind     body
QUERY    none, or WITH_SOURCE (sources.py); the only read
ACQUIRE  a description of the writer, in UTF-8
RENEW    none
RELEASE  none, or the token of a commit: the command is accepted if that commit is the newest
STAGE    pages (deltas.py) of a transaction that is too large for one command
COMMIT   COMMIT_HEAD, and the pages of a transaction that has staged none
"""

from __future__ import annotations

import re
import struct
from enum import IntEnum
from typing import NamedTuple

from geraft.errors import ConfigError
from geraft.pages.deltas import Delta, decode_deltas

MARK = b"\xc1db"
WRITERS_MAX = 100_000
LEASE_SECONDS = 4.0
"""Time after which a writer loses its place in the queue, unless the place is renewed."""
TOKEN_BYTES = 16
NO_TOKEN = bytes(TOKEN_BYTES)
DROPPED = b"dropped:"
"""The start of the token of a commit that drops a database. Such a commit leaves an empty database, so that the
versions of its name never recur."""
DESCRIPTION_BYTES_MAX = 100
NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
COMMIT_HEAD = struct.Struct(f">Q{TOKEN_BYTES}sII")
"""The header of a COMMIT command. Its fields are the version that the transaction is based on, the token of that
version's commit, the database's new number of pages, and the number of staged pages."""
REPLY = struct.Struct(f">{len(MARK)}sIQQQB?")
NO_REPLY = "the cluster's reply is not in the format of a replicated database"


class Kind(IntEnum):
    QUERY = 0
    ACQUIRE = 1
    RENEW = 2
    RELEASE = 3
    STAGE = 4
    COMMIT = 5


class QueuePlace(IntEnum):
    """The place of a writer in the queue for the write lease."""

    ABSENT = 0
    WAITING = 1
    HOLDER = 2


class Request(NamedTuple):
    """A decoded request.

    token: the random id of the writer's transaction.
    body_at: the offset at which the body begins in the encoded request.
    """

    kind: Kind
    name: str
    token: bytes
    body_at: int


class Commit(NamedTuple):
    """A COMMIT command with its decoded header. deltas_at: the offset at which its pages begin."""

    command: bytes
    token: bytes
    base_version: int
    base_token: bytes
    page_count: int
    staged_count: int
    deltas_at: int


class Reply(NamedTuple):
    """The state of a database after a request.

    generation: the cluster's generation, which rises with each recovery or restore (see LogTime).
    entry_index: the log index of the commit that made the database's present version.
    is_accepted: whether the pages or the token that the request carried were accepted.
    """

    feature_level: int
    generation: int
    version: int
    entry_index: int
    place: QueuePlace
    is_accepted: bool

    def encode(self) -> bytes:
        return REPLY.pack(MARK, *self)

    @classmethod
    def decode(cls, encoded: bytes) -> Reply:
        """Decode a reply. Raises ValueError if the answer comes from another app."""
        if len(encoded) != REPLY.size or not encoded.startswith(MARK):
            raise ValueError(NO_REPLY)
        _, level, generation, version, entry_index, place, is_accepted = REPLY.unpack(encoded)
        return cls(level, generation, version, entry_index, QueuePlace(place), is_accepted)


def check_name(name: str) -> str:
    """Return the name. Raises ConfigError if it is not a valid database name."""
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise ConfigError(f"the name of a database must be 1 to 64 ASCII letters, digits, _ or -, not {name!r}")
    return name


def is_database_request(request: bytes) -> bool:
    """Return whether a command or a read is for a database, and not for the structures."""
    return request.startswith(MARK)


def encode_request(kind: Kind, name: str, token: bytes = NO_TOKEN, body: bytes = b"") -> bytes:
    return b"".join((MARK, bytes((kind, len(name))), name.encode(), token, body))


def decode_request(request: bytes) -> Request:
    """Decode a request. Raises ValueError, with the same message on every node."""
    name_at = len(MARK) + 2
    if len(request) < name_at or request[name_at - 2] >= len(Kind):
        raise ValueError("its kind is unknown")
    token_at = name_at + request[name_at - 1]
    name, token = request[name_at:token_at].decode("latin-1"), request[token_at : token_at + TOKEN_BYTES]
    if len(token) != TOKEN_BYTES or not NAME.fullmatch(name):
        raise ValueError("its name or token is invalid")
    return Request(Kind(request[name_at - 2]), name, token, token_at + TOKEN_BYTES)


def decode_commit(command: bytes) -> Commit:
    """Decode the header of a COMMIT command. Raises ValueError."""
    _, _, token, at = decode_request(command)
    if len(command) - at < COMMIT_HEAD.size:
        raise ValueError("its body does not fit its kind")
    version, base_token, page_count, staged_count = COMMIT_HEAD.unpack_from(command, at)
    return Commit(command, token, version, base_token, page_count, staged_count, at + COMMIT_HEAD.size)


def decode_pages(commit: Commit) -> list[Delta]:
    """Decode the pages of a COMMIT command. Raises ValueError."""
    deltas = decode_deltas(commit.command, commit.deltas_at)
    if not commit.page_count or (deltas and (commit.staged_count or deltas[-1].number > commit.page_count)):
        raise ValueError("its pages do not fit its counts")
    return deltas


def turn_topic(name: str, token: bytes) -> tuple[str, str, bytes]:
    """Return the topic that wakes a waiting writer when it gets the lease or loses its place."""
    return "database turn", name, token
