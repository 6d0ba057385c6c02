"""A replicated class that has data becomes a subclass of Structures, as docs/data/changing-a-class.md describes."""

from __future__ import annotations

from pathlib import Path

import pytest

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow


class Before(geraft.ReplicatedObject, name="Tickets"):
    def __init__(self) -> None:
        self.last = 0

    @geraft.command
    def draw(self) -> int:
        self.last += 1
        return self.last


class After(Structures, name="Tickets"):
    def __init__(self) -> None:
        super().__init__()
        self.last = 0

    @geraft.command
    def draw(self) -> int:
        self.last += 1
        return self.last


def test_class_keeps_its_data_and_gains_the_structures_after_a_clean_stop(tmp_path: Path) -> None:
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path, Before, members=members) as old:
        assert [old.draw(), old.draw()] == [1, 2]
    with geraft.open(tmp_path, After, members=members) as new:
        assert new.draw() == 3
        new.dict("names")["ann"] = 3
    with geraft.open(tmp_path, After, members=members) as new:
        assert (new.draw(), new.dict("names")["ann"]) == (4, 3)
