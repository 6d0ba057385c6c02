"""watch: an iterator over the changes of the key-value store."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from geraft.kv.app import CHANGES
from geraft.kv.commands import Readable, changes, decode_changes
from geraft.kv.listing import read_pairs
from geraft.watches.changes import WatchPosition
from geraft.watches.watch import Watch


def watch(
    cluster: Readable,
    prefix: str = "",
    *,
    initial: bool = False,
    after: int | None = None,
    timeout_seconds: float | None = None,
) -> Watch[str, bytes]:
    """Iterate over the changes of keys with the prefix: `for key, value, deleted in watch(client, "eu/")`.

    cluster: a node or client. The other arguments are those of Dict.watch in geraft.structures.
    """

    def look(place: WatchPosition | None) -> tuple[WatchPosition, Iterable[tuple[Any, ...]] | None]:
        return decode_changes(cluster.read(changes(prefix, place)))

    def read() -> Iterable[tuple[str, bytes]]:
        return read_pairs(cluster, prefix)

    return Watch(look, read, CHANGES, initial=initial, after=after, timeout_seconds=timeout_seconds)
