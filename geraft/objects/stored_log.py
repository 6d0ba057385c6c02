"""Reads the commands in the log of a starting node, before any of them is applied."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from geraft.core.entries import EntryBatch

ReadLog = Callable[[int, int, int], list["EntryBatch"]]
READ_BYTES = 256 * 1024


def logged_commands(read_log: ReadLog, after: int, last_index: int, level: int = 0) -> Iterator[tuple[int, int, bytes]]:
    """Yield the index, the feature level and the command of each write in this range of entries.

    level: the feature level at the entry `after`.
    """
    # Here, as an object without a node does not need the core.
    from geraft.core.entries import EntryKind
    from geraft.replicated.encoding import decode_level, decode_session_write

    while after < last_index and (batches := read_log(after + 1, last_index, READ_BYTES)):
        for batch in batches:
            for index, command in enumerate(batch.commands, batch.first_index):
                if not after < index <= last_index:
                    continue
                if batch.kind is EntryKind.COMMAND:
                    yield index, level, command
                elif batch.kind is EntryKind.SESSION and (write := decode_session_write(command)) is not None:
                    yield index, level, write[-1]
                elif batch.kind is EntryKind.LEVEL:
                    level = max(level, decode_level(command))
        after = batches[-1].last_index
