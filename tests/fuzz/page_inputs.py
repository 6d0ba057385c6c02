"""Targets for the commands and snapshots of databases (geraft/pages)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from geraft.common.versions import FEATURE_LEVEL
from geraft.objects.app import ObjectApp
from geraft.pages.commands import COMMIT_HEAD, NO_TOKEN, Kind, encode_request, is_database_request
from geraft.pages.deltas import EMPTY_PAGE, encode_difference
from geraft.pages.snapshots.stream import decode_snapshot
from geraft.simple import to_raft_app
from geraft.structures import Structures

TOKEN = b"t" * len(NO_TOKEN)
DELTAS = b"".join(encode_difference(number, EMPTY_PAGE, b"x" + EMPTY_PAGE[1:]) for number in (1, 3))


def page_commands() -> list[bytes]:
    bodies = {Kind.ACQUIRE: b"web:17", Kind.STAGE: DELTAS, Kind.COMMIT: COMMIT_HEAD.pack(0, NO_TOKEN, 3, 0) + DELTAS}
    return [encode_request(kind, "a", TOKEN, bodies.get(kind, b"")) for kind in Kind]


@contextmanager
def _app_with_a_writer() -> Iterator[Any]:
    app: Any = to_raft_app(ObjectApp(Structures))
    app.keep_beside("")
    try:
        app.install_snapshot(None)
        app.feature_level_raised(FEATURE_LEVEL)
        app.process_write(encode_request(Kind.ACQUIRE, "a", TOKEN), 1)
        yield app
    finally:
        app.close_files()


def _hash(app: Any) -> Any:
    made = app.state_hash(2, True)
    return made() if callable(made) else made


def apply_page_command(data: bytes) -> None:
    """Apply any command. The state after it must survive a snapshot."""
    if not is_database_request(data):
        return
    with _app_with_a_writer() as app:
        app.process_write(data, 2)
        app.process_read(data)
        before = _hash(app)
        app.copy_snapshot(2)()
        app.install_snapshot(2)
        assert _hash(app) == before


def page_snapshots() -> Iterator[bytes]:
    for kind in (Kind.RENEW, Kind.STAGE, Kind.COMMIT):
        with _app_with_a_writer() as app:
            app.process_write(page_commands()[kind], 2)
            app.copy_snapshot(2)()
            yield b"".join(app.open_snapshot(2))


def read_page_snapshot(data: bytes) -> None:
    list(decode_snapshot([data[:7], data[7:]]).pages)
