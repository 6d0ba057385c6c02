"""The files of a database shrink with its data, and stay few."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import patch

import pytest
from broken_package import in_a_fork
from single_app import SingleApp, data_files, page, prefix_of, single_app

from geraft.app import MakeSnapshot
from geraft.errors import StorageFailed
from geraft.files import DiskSpace
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files import newest
from geraft.pages.files.cleaning import CleaningBudget
from geraft.testing.cluster import wait_until


def size_bytes(node: SingleApp) -> int:
    return sum(path.stat().st_size for path in data_files(node.directory))


def count_descriptors(node: SingleApp) -> int:
    """Return the number of descriptors that this process has of files in the directory, also of deleted ones."""
    paths = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    return sum(path.startswith(os.path.realpath(node.directory)) for path in paths)


needs_proc = pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="only /proc shows deleted open files")


def test_replay_after_a_vacuum_asks_for_the_snapshot_and_the_files_shrink() -> None:
    with single_app() as node:
        node.commit_pages(dict.fromkeys(range(1, 1201), page("a")))
        with patch("geraft.pages.files.store.files_to_clean", return_value=[]):  # as if the node was killed before that
            assert node.commit("b", 1, "w") and node.commit("c", 2, "b")
        node.restart(replays=False)
        requests = [node.app.process_write(command, index)[1] for index, command in enumerate(node.log, 1)]
        assert requests == [MakeSnapshot.NONE] * 3 + [MakeSnapshot.COPY]
        assert size_bytes(node) > 4 * 10**6
        for _ in range(2):  # the first look moves the pages, and the second deletes their file
            node.maintain_files()
        assert size_bytes(node) < 10**5 and node.pages == {1: page("c"), 2: page("a")}


@pytest.mark.parametrize(("refers", "request_"), [(False, MakeSnapshot.NONE), (True, MakeSnapshot.COPY)])
def test_change_of_one_database_asks_for_no_copy_of_larger_ones(refers: bool, request_: MakeSnapshot) -> None:
    with single_app(refers=refers) as node:
        node.commit_pages(dict.fromkeys(range(1, 4001), page("u")), name="uploads")
        node.commit_pages(dict.fromkeys(range(1, 1201), page("a")))
        assert node.commit("b", 1, "w")  # it cuts off nearly all pages
        node.restart(replays=False)
        requests = [node.app.process_write(command, index)[1] for index, command in enumerate(node.log, 1)]
        assert requests[-1] == request_


@pytest.mark.parametrize(("reserve_bytes", "is_kept"), [(0, True), (2**60, False)])
def test_small_database_keeps_a_half_dead_file_unless_the_disk_is_tight(reserve_bytes: int, is_kept: bool) -> None:
    with single_app() as node:
        node.commit_pages(dict.fromkeys(range(1, 1025), page("a")))
        (first,) = data_files(node.directory)
        node.commit_pages(dict.fromkeys(range(1, 513), page("b")))
        for _ in range(4):
            node.maintain_files(reserve_bytes=reserve_bytes)
        assert first.exists() == is_kept


def test_cleaning_without_writes_makes_no_file_that_is_too_large_to_copy() -> None:
    with single_app() as node, patch("geraft.pages.files.appender.FILE_BLOCKS_MIN", 16):
        with patch("geraft.pages.files.store.files_to_clean", return_value=[]):
            for first in range(1, 801, 40):
                node.commit_pages(dict.fromkeys(range(first, first + 40), page("a")))
            node.commit_pages(dict.fromkeys(range(1, 801, 2), page("b")))
        before = data_files(node.directory)
        store = node.app._files.stores["default"]
        store.budget = CleaningBudget(is_tight=True)
        store.clean()
        while node.app._files.write_behind():
            pass
        blocks = [path.stat().st_size // PAGE_BYTES for path in data_files(node.directory) - before]
        assert max(blocks) < 200 < sum(blocks)


@pytest.mark.parametrize(("structure_bytes", "is_cleaned"), [(0, True), (10**7, False)])
def test_rule_36_cleaning_leaves_room_for_the_references_that_end_it(structure_bytes: int, is_cleaned: bool) -> None:
    with single_app(refers=True) as node, patch("geraft.pages.upkeep.disk_space", return_value=DiskSpace(10**7, 10**6)):
        node.commit_pages(dict.fromkeys(range(1, 1025), page("a")))
        (first,) = data_files(node.directory)
        node.commit_pages(dict.fromkeys(range(1, 513), page("b")))
        node.app.kept_snapshots.own_bytes = structure_bytes
        for _ in range(4):
            node.maintain_files()
        assert first.exists() != is_cleaned


def test_cleaning_waits_until_the_disk_has_room_for_the_live_pages() -> None:
    with single_app() as node:
        node.commit_pages(dict.fromkeys(range(1, 1201), page("a")))
        (large,) = data_files(node.directory)
        with patch("geraft.pages.files.store.disk_space", return_value=DiskSpace(17 + 9 * PAGE_BYTES, 300)):
            node.commit_pages({1: page("d")}, page_count=10)  # this leaves nine pages in the large file
            node.maintain_files()
            assert large.exists()
        for _ in range(2):
            node.maintain_files()
        assert (large.exists(), node.pages) == (False, dict.fromkeys(range(2, 11), page("a")) | {1: page("d")})


@pytest.mark.parametrize(("reserve_bytes", "is_wanted"), [(0, False), (2**60, True)])
def test_snapshot_is_wanted_when_the_kept_ones_hold_enough_dead_space(reserve_bytes: int, is_wanted: bool) -> None:
    with single_app(refers=True) as node:
        node.commit_pages(dict.fromkeys(range(1, 1025), page("a")))
        node.take_snapshot()
        assert not node.maintain_files(reserve_bytes=reserve_bytes).wants_snapshot
        node.commit_pages({1: page("b")}, page_count=1)
        for _ in range(2):  # both kept snapshots have to be newer
            assert node.maintain_files(reserve_bytes=reserve_bytes).wants_snapshot == is_wanted
            node.commit_pages({1: page("c")})
            node.take_snapshot()
        assert not node.maintain_files(reserve_bytes=reserve_bytes).wants_snapshot


def test_both_full_snapshots_are_replaced_once_references_are_possible() -> None:
    with single_app(refers=True) as node:
        node.voter_count = 2
        node.commit_pages(dict.fromkeys(range(1, 2049), page("a")))
        node.take_snapshot()
        node.voter_count = 3
        for _ in range(2):
            assert node.maintain_files().wants_snapshot
            node.commit_pages({1: page("b")})
            node.take_snapshot()
        assert not node.maintain_files().wants_snapshot


@pytest.mark.parametrize(("free_pages", "has_room"), [(399, False), (400, True)])
def test_cluster_that_drops_to_two_voters_makes_full_snapshots_only_with_room(free_pages: int, has_room: bool) -> None:
    """Otherwise the replacement of a machine would fill the disks of the others."""
    space = DiskSpace(10**8 + free_pages * PAGE_BYTES, 10**8)
    with single_app(refers=True) as node, patch("geraft.pages.upkeep.disk_space", return_value=space):
        node.commit_pages(dict.fromkeys(range(1, 101), page("a")))
        node.take_snapshot()
        node.voter_count = 2
        node.commit_pages({1: page("b")})
        assert node.maintain_files().wants_snapshot == has_room
        assert node.is_reference(node.take_snapshot()) == (not has_room)


@pytest.mark.parametrize("refers", [False, True])
def test_room_for_a_fetched_snapshot_is_known_before_a_page_is_written(refers: bool) -> None:
    with single_app(refers=refers) as node:
        node.commit_pages(dict.fromkeys(range(1, 301), page("a")))
        stream = node.stream(node.take_snapshot())
        before = data_files(node.directory)
        need, chunks = node.app.before_fetch(len(stream), iter([stream[:3], stream[3:30], stream[30:]]))
        assert (need.file_bytes, need.install_bytes) == ((303 * PAGE_BYTES, 0) if refers else (0, 303 * PAGE_BYTES))
        assert need.snapshot_bytes < PAGE_BYTES if refers else need.snapshot_bytes == len(stream)
        assert (b"".join(chunks), data_files(node.directory)) == (stream, before)


@needs_proc
@pytest.mark.slow
@pytest.mark.parametrize("refers", [False, True])
def test_files_and_descriptors_stay_few_after_many_restarts(refers: bool) -> None:
    with single_app(refers=refers) as node:
        index = 0
        for number in range(1, 61):
            node.commit_pages({number: page("a")})
            if number % 20 == 10:
                older = index
                index = node.take_snapshot()
                node.app.delete_snapshot(older)
            node.restart(index)
            assert len(data_files(node.directory)) <= 2 and count_descriptors(node) <= 3
        assert node.pages == dict.fromkeys(range(1, 61), page("a"))
        node.close()
        assert count_descriptors(node) == 0


@needs_proc
def test_idle_process_closes_the_files_but_an_open_version_keeps_them() -> None:
    recent = newest._RecentVersions()  # the thread of the shared one may be in a long wait
    with single_app() as node, patch.multiple(newest, IDLE_SECONDS=0.01, _recent=recent):
        node.commit_in_turn("a")
        found = newest.newest_version(prefix_of(node.directory))
        node.restart()
        node.commit_in_turn("b", 1, "a")
        node.close()
        wait_until("the version is unused", lambda: recent.get(prefix_of(node.directory)) is None)
        assert found is not None and (found.version.page(1), count_descriptors(node)) == (page("a"), 1)
        del found
        wait_until("the file is closed", lambda: count_descriptors(node) == 0)


@needs_proc
def test_forked_child_keeps_no_data_file_open_for_reading_and_can_open_them_again() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.close()
        prefix = prefix_of(node.directory)
        inherited = newest.newest_version(prefix)
        assert inherited is not None and count_descriptors(node) == 1

        def in_child() -> list[object]:
            count = count_descriptors(node)
            with pytest.raises(StorageFailed, match="is not open in this process"):
                inherited.version.page(1)
            return [count, newest.newest_version(prefix).version.page(1).decode()]

        assert in_a_fork(in_child) == [0, page("a").decode()]
        assert inherited.version.page(1) == page("a")
