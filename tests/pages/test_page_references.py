"""A reference gives the same bytes as a full snapshot, and their size and checksum without reading a page."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch
from zlib import crc32

import pytest
from single_app import NAME, SingleApp, data_files, encode_pages, page, single_app, snapshot_path

from geraft.cli.serve import make_app_and_storage
from geraft.errors import StorageCorrupt, Unreachable
from geraft.objects.app import ObjectApp
from geraft.pages.commands import Kind
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES
from geraft.pages.snapshots.references import open_stored_snapshot
from geraft.simple import FileRepository, to_raft_app
from geraft.structures import Structures

pytestmark = pytest.mark.slow


def random_pages(numbers: Iterable[int], seed: int = 1) -> dict[int, bytes]:
    random = Random(seed)
    return {number: random.randbytes(PAGE_BYTES) for number in numbers}


def stage(node: SingleApp, numbers: Iterable[int], name: str = NAME) -> None:
    node.write(Kind.ACQUIRE, "s", name=name)
    assert node.write(Kind.STAGE, "s", encode_pages(random_pages(numbers, 2)), name).is_accepted


def commit(node: SingleApp, numbers: Iterable[int], name: str = NAME) -> None:
    node.commit_pages(random_pages(numbers), name=name)


STATES: dict[str, Callable[[SingleApp], object]] = {
    "one page": lambda node: commit(node, [1]),
    "page of zeros": lambda node: node.commit_pages({1: EMPTY_PAGE, 2: page("a")}),
    "one whole leaf": lambda node: commit(node, range(1, 257)),
    "dense": lambda node: commit(node, range(1, 600)),
    "hole before a whole leaf": lambda node: commit(node, [*range(1, 300), *range(301, 800)]),
    "missing leaf": lambda node: commit(node, [*range(1, 257), *range(513, 770)]),
    "sparse with three levels": lambda node: commit(node, [1, 256, 257, 65536, 65537, 200_000]),
    "cut off": lambda node: (commit(node, range(1, 600)), node.commit_pages({}, page_count=256)),
    "staged": lambda node: (commit(node, range(1, 257)), stage(node, [*range(1, 258), 900])),
    "only staged": lambda node: stage(node, range(1, 70)),
    "several": lambda node: [commit(node, range(1, 260), name) for name in ("b", "B", "a")],
    "only a writer": lambda node: node.write(Kind.ACQUIRE, "a"),
    "empty beside another": lambda node: (commit(node, [1], "a"), node.write(Kind.ACQUIRE, "a", name="b")),
    "commit without pages": lambda node: node.commit_pages({}, page_count=1),
}


def check_reference(node: SingleApp, index: int, full: bytes) -> None:
    assert node.is_reference(index) and snapshot_path(node.directory, index).stat().st_size < 2000
    assert node.stream(index) == full
    assert node.app.kept_snapshots.measure(index) == (len(full), crc32(full))


@pytest.mark.parametrize("state", STATES)
def test_reference_has_the_stream_and_the_measure_of_the_full_snapshot(state: str) -> None:
    with single_app() as plain, single_app(refers=True) as node, single_app(refers=True) as member:
        for one in (plain, node):
            STATES[state](one)
        index = plain.take_snapshot()
        full = plain.stream(index)
        assert not plain.is_reference(index)
        check_reference(node, node.take_snapshot(), full)
        assert b"".join(open_stored_snapshot(str(node.directory / "snapshots"), index)) == full
        node.restart(index)
        check_reference(node, index, full)
        member.app.save_snapshot((full[at : at + 50_001] for at in range(0, len(full), 50_001)), index)
        member.app.install_snapshot(index)
        check_reference(member, index, full)
        assert member.hash(full=True) == node.hash(full=True) == plain.hash(full=True)


class MirroredRepository(FileRepository):
    """Stands for a repository that also uploads its files."""


def app_with(repository: FileRepository) -> Any:
    return to_raft_app(ObjectApp(Structures), repository)


@pytest.mark.parametrize(
    ("make_app", "refers"),
    [
        pytest.param(lambda at: make_app_and_storage("sqlite", at, "full", Structures)[0], True, id="geraft serve"),
        pytest.param(lambda at: app_with(FileRepository(at / "snapshots")), True, id="named"),
        pytest.param(lambda at: app_with(FileRepository(at / "link" / "snapshots")), True, id="through a link"),
        pytest.param(lambda at: app_with(MirroredRepository(at / "snapshots")), False, id="subclass"),
    ],
)
def test_default_repository_gets_references_also_if_it_is_passed(make_app: Callable[[Path], Any], refers: bool) -> None:
    with single_app(refers=True) as node:
        (node.directory / "link").symlink_to(node.directory)
        with patch("single_app.to_raft_app", return_value=make_app(node.directory)):
            node.restart()
        commit(node, [1])
        assert node.is_reference(node.take_snapshot()) == refers


def test_measure_follows_the_changes_between_references() -> None:
    with single_app(refers=True) as node:
        commit(node, range(1, 520))
        for seed, (numbers, page_count) in enumerate([([1], 0), ([300], 0), (range(520, 769), 0), ([], 300)], 2):
            node.commit_pages(random_pages(numbers, seed), page_count)
            index = node.take_snapshot()
            check_reference(node, index, node.stream(index))


def test_stream_that_has_begun_survives_the_deletion_of_its_files() -> None:
    with single_app(refers=True) as node:
        commit(node, range(1, 100))
        index = node.take_snapshot()
        full = node.stream(index)
        files = data_files(node.directory)
        node.restart(index)
        chunks = node.app.open_snapshot(index)
        first = next(chunks)
        node.commit_pages({1: page("b")}, page_count=1)
        node.app.delete_snapshot(index)
        node.maintain_files()
        assert (data_files(node.directory) & files, first + b"".join(chunks)) == (set(), full)


@pytest.mark.parametrize("fault", [Unreachable, StorageCorrupt])
def test_fetch_that_fails_leaves_no_file(fault: type[Exception]) -> None:
    with single_app(refers=True) as leader, single_app(refers=True) as node:
        commit(leader, range(1, 400))
        full = leader.stream(leader.take_snapshot())

        def chunks() -> Iterable[bytes]:
            yield full[:-100]
            if fault is Unreachable:
                raise Unreachable("the leader has closed the connection")

        with pytest.raises(fault):
            node.app.save_snapshot(chunks(), 2)
        assert (data_files(node.directory), list(node.app.list_snapshots())) == (set(), [])
