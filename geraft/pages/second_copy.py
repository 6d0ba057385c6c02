"""SecondCopyCheck: verifies the newest snapshot and the log in the background after a node has started from a
checkpoint, because such a start reads neither of them in full.

The snapshot and the log are the node's second copy of its database pages. If they are damaged, a new snapshot replaces
them while the page stores are still whole.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from geraft.common.logs import Logger
from geraft.errors import StorageError
from geraft.pages.fallback import READ_BYTES, ReadLog

if TYPE_CHECKING:
    from geraft.runtime.node_view import NodeView

log = Logger(__name__)

STEP_BYTES = 8 * 2**20
IDLE_STEPS = 10
"""Number of steps that read nothing, so that the check does not compete with the start of the site."""


class SecondCopyCheck:
    """One pass in steps, on the snapshot manager's thread. It ends early if the node gets another snapshot.

    last_index: the entry of the checkpoint.
    """

    def __init__(self, node: NodeView, read_log: ReadLog, last_index: int) -> None:
        self._idle_steps = IDLE_STEPS
        self._snapshots = node.snapshots
        self._label = node.label
        self._snapshot = node.snapshots.newest
        self._sizes: Iterator[int] | None = _read(node, read_log, last_index)

    @property
    def is_done(self) -> bool:
        return self._sizes is None

    def step(self) -> None:
        """Read the next STEP_BYTES."""
        self._idle_steps -= 1
        left_bytes = STEP_BYTES if self._idle_steps < 0 else 0
        try:
            while left_bytes > 0 and (sizes := self._sizes) is not None:
                if self._snapshots.newest is not self._snapshot or (size_bytes := next(sizes, None)) is None:
                    return self.end()
                left_bytes -= size_bytes
        except (StorageError, KeyError) as error:
            self.end()
            if self._snapshots.newest is self._snapshot:  # a damaged snapshot is reported by the catalogue
                log.error("%s: the log can't be read, so the node makes a new snapshot: %s", self._label, error)
                self._snapshots.make()

    def end(self) -> None:
        """Release the snapshot. Any thread."""
        self._sizes = None


def _read(node: NodeView, read_log: ReadLog, last_index: int) -> Iterator[int]:
    """Read the newest snapshot and the log after it, and yield the size of each piece."""
    index = 0
    if (snapshot := node.snapshots.newest) is not None:
        with node.snapshots.reading(snapshot.last_entry) as (_, chunks):
            yield from map(len, chunks)
        index = snapshot.index
    while index < last_index and (batches := read_log(index + 1, last_index, READ_BYTES)):
        yield sum(batch.size_bytes for batch in batches)
        index = batches[-1].last_index
