"""A model of a node on a full disk, with databases of many times the reserve.

The page stores, the snapshots, their upkeep and the leader's verdict are real. The size of the disk, the log and the
passing of time are modelled.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from page_model_node import DIRECTORY
from single_app import NAME, SingleApp, encode_pages, read_pages, single_app, token

from geraft.files import DiskSpace
from geraft.pages.commands import COMMIT_HEAD, Kind, encode_request
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files.version import in_batches
from geraft.pages.space_use import COUNTS
from geraft.runtime.disk_reserve import COPIES, DiskReport
from geraft.runtime.space_reclaimer import EMPTY_ENTRIES

RESERVE_BYTES = 64 * PAGE_BYTES
PAGES_PER_COMMAND = 12
MEASURING_MODULES = "pages.files.store", "pages.upkeep", "storage.snapshot_repositories"


class SmallDisk:
    """A node whose disk has the size of so many reserves. expected: the committed pages of each database."""

    def __init__(self, node: SingleApp, reserves: int, seed: int) -> None:
        self.node = node
        self.size_bytes = reserves * RESERVE_BYTES
        self.random = Random(seed)
        self.expected: dict[str, dict[int, bytes]] = {}
        self._free_pages = 0
        self._snapshots = [0, 0]
        self._log_bytes = [0, 0]  # after each of the two snapshots

    def space(self, _: str = "") -> DiskSpace:
        used_bytes = self._log_bytes[0] + sum(path.stat().st_size for path in self.node.directory.glob("*/*"))
        assert used_bytes < self.size_bytes, "the disk keeps room for the log"
        return DiskSpace(self.size_bytes - used_bytes, RESERVE_BYTES)

    def pass_second(self) -> None:
        node = self.node
        while node.app._files.write_behind():
            pass
        if node.maintain_files(log_bytes=self._log_bytes[0]).wants_snapshot:
            node.write(Kind.RELEASE, "x")  # the leader's empty entry
            self._snapshots.append(node.take_snapshot())
            self.space()
            node.app.delete_snapshot(self._snapshots.pop(0))
            self._log_bytes = [self._log_bytes[1], 0]

    def restart(self) -> None:
        self.node.restart(self._snapshots[-1])
        self.pass_second()

    def _propose(self, kind: Kind, name: str, body: bytes) -> bool:
        app = self.node.app
        need = app.space_use.need_of(encode_request(kind, name, token("w"), body))
        report = DiskReport(*self.space(), *app.upkeep_room())
        if not report.has_room(need, COPIES * max(need.size_bytes, len(body))):
            return False
        self._log_bytes = [size + len(body) for size in self._log_bytes]
        assert self.node.write(kind, "w", body, name).is_accepted
        return True

    def attempt(self, name: str, numbers: Sequence[int], *, deletes: bool = False) -> bool:
        """Run a transaction that changes these pages. Return whether it had room."""
        head = self.node.app.state_of(name).head
        page_count = max(head.page_count, *numbers)
        self._free_pages += deletes
        pages = {number: self.random.randbytes(8).ljust(PAGE_BYTES) for number in numbers}
        pages[1] = COUNTS.pack(page_count, self._free_pages).ljust(PAGE_BYTES)
        parts = [encode_pages(dict(part)) for part in in_batches(sorted(pages.items()), PAGES_PER_COMMAND + 1)]
        is_large = len(parts) > 1
        commit = COMMIT_HEAD.pack(head.version, head.token, page_count, len(pages) if is_large else 0)
        commands = [(Kind.STAGE, part) for part in parts if is_large]
        commands.append((Kind.COMMIT, commit if is_large else commit + parts[0]))
        self.node.write(Kind.ACQUIRE, "w", name=name)
        if all(self._propose(kind, name, body) for kind, body in commands):
            self.expected.setdefault(name, {}).update(pages)
            return True
        self.node.write(Kind.RELEASE, "w", name=name)
        return False

    def write(self, name: str, numbers: Sequence[int], *, seconds: int = EMPTY_ENTRIES, deletes: bool = False) -> bool:
        """Repeat a transaction once a second. No time passes while writes fit, which is the worst case for upkeep."""
        for _ in range(seconds):
            if self.attempt(name, numbers, deletes=deletes):
                return True
            self.pass_second()
        return False

    def grow(self, name: str) -> bool:
        first = len(self.expected.get(name, {})) + 1
        has_grown = self.write(name, range(first, first + PAGES_PER_COMMAND), seconds=20)
        if first == 1:
            self.pass_second()
        return has_grown

    def some_pages(self, name: str, count: int = PAGES_PER_COMMAND) -> list[int]:
        return self.random.sample(range(1, len(self.expected[name]) + 1), count)


@contextmanager
def filled_disk(reserves: int, names: Sequence[str], *, refers: bool, seed: int = 0) -> Iterator[SmallDisk]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=DIRECTORY)))
        disk = SmallDisk(stack.enter_context(closing(SingleApp(directory, refers=refers))), reserves, seed)
        stack.enter_context(patch("geraft.pages.files.appender.FILE_BLOCKS_MIN", 16))
        for module in MEASURING_MODULES:
            stack.enter_context(patch(f"geraft.{module}.disk_space", disk.space))
        while all(disk.grow(name) for name in names):
            pass
        data_bytes = sum(map(len, disk.expected.values())) * PAGE_BYTES
        assert data_bytes > disk.size_bytes / (1.8 if refers else 5.2), "growth is not refused too early"
        yield disk
        is_equal = {name: read_pages(directory, name) for name in names} == disk.expected
        assert is_equal, "the databases have all commits"


def change_for_long(disk: SmallDisk, steps: int) -> None:
    """Mix small changes and deletes, which must succeed, with restarts, growth and the largest changes that fit."""
    random = disk.random
    for step in range(steps):
        name = random.choice(sorted(disk.expected))
        assert disk.write(name, disk.some_pages(name), deletes=random.random() < 0.3), f"step {step} finds room"
        chance = random.random()
        if chance < 0.02:
            count = int(len(disk.expected[name]) * random.uniform(0.02, 0.3))
            disk.write(name, disk.some_pages(name, count), seconds=2, deletes=True)
        elif chance < 0.03:
            disk.restart()
        elif chance < 0.04:
            disk.grow(name)


@pytest.mark.slow
@pytest.mark.parametrize(("refers", "reserves"), [(True, 48), (False, 96)])
def test_rule_36_database_that_has_filled_the_disk_takes_changes_for_ever(refers: bool, reserves: int) -> None:
    with filled_disk(reserves, [NAME], refers=refers) as disk:
        change_for_long(disk, 300)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("refers", [True, False])
def test_several_databases_of_many_reserves_take_changes_for_ever(refers: bool, seed: int) -> None:
    with filled_disk(200, ["a", "b", "c"][: 1 + seed % 3], refers=refers, seed=seed) as disk:
        change_for_long(disk, 1200)


@pytest.mark.slow
def test_rule_36_full_snapshots_with_the_pages_of_an_ended_transaction_are_replaced() -> None:
    with filled_disk(96, [NAME], refers=False) as disk:
        node = disk.node
        node.write(Kind.ACQUIRE, "w")
        node.write(Kind.STAGE, "w", encode_pages({1: bytes(PAGE_BYTES)}))
        node.app.delete_snapshot(node.take_snapshot())
        assert not node.maintain_files().wants_snapshot
        for _ in range(2):
            node.write(Kind.RELEASE, "w")
            assert node.maintain_files().wants_snapshot
            node.app.delete_snapshot(node.take_snapshot())
        assert not node.maintain_files().wants_snapshot


@pytest.mark.slow
def test_rule_36_drop_may_use_the_room_for_upkeep() -> None:
    with filled_disk(48, [NAME], refers=True) as disk:
        disk.size_bytes -= disk.space().free_bytes - RESERVE_BYTES  # another program takes the room
        assert not disk.attempt(NAME, disk.some_pages(NAME, 1), deletes=True)
        head = disk.node.app.state_of(NAME).head
        disk.expected[NAME] = {1: bytes(PAGE_BYTES)}
        drop = COMMIT_HEAD.pack(head.version, head.token, 1, 0) + encode_pages(disk.expected[NAME])
        assert disk._propose(Kind.COMMIT, NAME, drop) and disk.grow(NAME)


def test_small_databases_need_little_room_and_keep_few_dead_blocks_on_a_tight_disk() -> None:
    with single_app(refers=True) as node:
        for name in "abcdefgh":
            node.commit_pages({1: bytes(PAGE_BYTES)}, name=name)
        assert node.app.upkeep_room().planned_bytes < 5 * 10**6
        for _ in range(100):
            node.commit_pages({1: bytes(PAGE_BYTES)}, name="a")
        for _ in range(4):
            node.maintain_files(reserve_bytes=2**60)
        assert node.app._files.stores["a"].stored_blocks < 10


def test_full_snapshot_with_staged_pages_does_not_enlarge_the_room() -> None:
    pages = dict.fromkeys(range(1, 101), bytes(PAGE_BYTES))
    with single_app() as node:
        node.commit_pages(pages)
        node.maintain_files()
        before_bytes = node.app.upkeep_room().snapshot_bytes
        node.write(Kind.ACQUIRE, "w")
        node.write(Kind.STAGE, "w", encode_pages(pages))
        assert not node.maintain_files(reserve_bytes=2**60, log_bytes=2**60).wants_snapshot
        node.take_snapshot()
        assert node.app.upkeep_room().snapshot_bytes < before_bytes
