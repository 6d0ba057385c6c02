"""An object with a command that no machine has the memory for, for `geraft serve --app heavy:Heavy`."""

from __future__ import annotations

import geraft


class Heavy(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.sum = 0

    @geraft.command
    def add(self, number: int) -> int:
        self.sum += number
        return self.sum

    @geraft.command
    def fill(self) -> None:
        raise MemoryError
