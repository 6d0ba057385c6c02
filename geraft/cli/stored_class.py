"""Finds the replicated class of a snapshot, so that an error can name the right value of --app."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgpack

HEADER_BYTES_MAX = 1024
"""Number of bytes at the start of a snapshot that are searched for the name of its class."""


def class_name_in(chunks: Iterable[bytes]) -> str:
    """Return the name of the replicated class in a snapshot; "" for the snapshot of any other app."""
    from geraft.objects.snapshots import FORMAT
    from geraft.pages.snapshots.stream import MAGIC, decode_snapshot, peek

    start, chunks = peek(chunks, HEADER_BYTES_MAX)
    if start.startswith(MAGIC):
        start, _ = peek(decode_snapshot(chunks).pieces, HEADER_BYTES_MAX)
    records = msgpack.Unpacker(max_buffer_size=HEADER_BYTES_MAX)
    records.feed(start[:HEADER_BYTES_MAX])
    with suppress(ValueError):
        match next(records, None):
            case [version, str(name)] if version == FORMAT and name.isprintable():
                return name
    return ""


def advise_app(class_name: str) -> str:
    """Return the advice for a command that needs this class. A snapshot does not record the module of its class."""
    if class_name == "Structures":
        return "repeat the command with --app geraft.structures:Structures (or with your subclass, if you have one)"
    return f"repeat the command with --app MODULE:{class_name}, where MODULE is the module that defines the class"
