"""Progress: how far the app has applied the log."""

from __future__ import annotations

from collections.abc import Iterator
from operator import length_hint


class Progress:
    """How far the app has applied the log. Only the applier's thread changes it, and any thread may read it.

    applied_index: the last entry of the last completed work item.
    applied_bytes: the total size of the batches that were passed to the app since the start.
    """

    def __init__(self) -> None:
        self.applied_index = 0
        self.applied_bytes = 0
        # One tuple, so that another thread never sees the index of one batch with the commands of another.
        self._under_way: tuple[int, Iterator[bytes]] = 0, iter(())

    @property
    def position(self) -> int:
        """Index of the entry that the app is applying or has applied last; 0 before the first entry.

        The index is computed from the number of commands left in the batch, so that no counter is updated per entry.
        """
        last_index, commands = self._under_way
        return last_index - length_hint(commands)

    def follow(self, last_index: int, commands: Iterator[bytes]) -> None:
        """Let the position advance as commands are taken from the iterator. last_index: the index of the last one."""
        self._under_way = last_index, commands

    def move_to(self, index: int) -> None:
        """Set the position within a work item, after entries that have no commands for the app."""
        self._under_way = index, iter(())

    def reset_to(self, index: int) -> None:
        """Set both the applied index and the position, as the app holds the state after the entry at index."""
        self.applied_index = index
        self.move_to(index)
