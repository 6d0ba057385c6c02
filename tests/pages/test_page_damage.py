"""Damaged files and failing calls lead to the right data, or to an error and the right data after a repair.

The tests flip single bits in each kind of block of a page store, and simulate a full disk at each write.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache, partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from single_app import (
    NAME,
    SingleApp,
    data_files,
    encode_pages,
    failing,
    flip_bit,
    markers,
    page,
    place_of,
    prefix_of,
    read_version,
    single_app,
    snapshot_path,
)

from geraft.errors import StorageCorrupt, StorageError, StorageFailed
from geraft.pages.commands import COMMIT_HEAD, Kind
from geraft.pages.deltas import PAGE_BYTES, encode_difference
from geraft.pages.files.names import root_path
from geraft.pages.files.newest import newest_version
from geraft.pages.files.open_files import PagesDamaged
from geraft.pages.snapshots.references import HEADER_AT
from geraft.simple import FileRepository

pytestmark = pytest.mark.slow

SNAPSHOT_INDEX = 2
CHANGED = b"c" + page("a")[1:]
PAGES = {1: page("a"), 2: page("b"), 300: page("a")}
"""The newest version, whose map has two levels. Page 2 is newer than the snapshot."""


@contextmanager
def filled_app(*, refers: bool) -> Iterator[SingleApp]:
    with single_app(refers=refers) as node:
        node.commit_pages({1: page("a"), 2: page("a"), 300: page("a")})
        assert node.take_snapshot() == SNAPSHOT_INDEX
        node.commit_pages({2: page("b")})
        yield node


class Expected(NamedTuple):
    """The results of an undamaged node: the first snapshot, and the snapshot after the difference CHANGED."""

    first_stream: bytes
    last_stream: bytes


def commit_difference(node: SingleApp) -> None:
    head = node.app.state_of(NAME).head
    start = COMMIT_HEAD.pack(head.version, head.token, head.page_count, 0)
    assert node.write(Kind.COMMIT, "c", start + encode_difference(1, page("a"), CHANGED)).is_accepted


@cache
def expected() -> Expected:
    with filled_app(refers=False) as node:
        commit_difference(node)
        return Expected(node.stream(SNAPSHOT_INDEX), node.stream(node.take_snapshot()))


def fails(read: Callable[[], Any], right: Any) -> bool:
    """Return whether the function raises StorageError. Otherwise its result must be right."""
    try:
        assert read() == right
    except StorageError:
        return True
    return False


def read_page(node: SingleApp, number: int) -> bytes:
    return read_version(node.directory).page(number)


def use_and_repair(node: SingleApp, *, restarts: bool) -> str:
    """Use the files in each way, repair them as a node does if that fails, and return the outcome."""
    log = node.log.copy()
    errors = [restarts and fails(partial(node.restart, SNAPSHOT_INDEX), None)]
    if not errors[0]:
        errors += [fails(partial(read_page, node, number), content) for number, content in PAGES.items()]
        errors += [fails(partial(node.stream, SNAPSHOT_INDEX), expected().first_stream)]
        errors += [fails(partial(commit_difference, node), None)]
        if not errors[-1]:
            errors += [fails(lambda: node.stream(node.take_snapshot()), expected().last_stream)]
    if not any(errors):
        assert node.pages == PAGES | {1: CHANGED}
        return "harmless"
    if node.voter_count > 1:
        node.app.delete_snapshot(len(log) + 1)
        node.app.feature_level_raised(node.level)
        node.app.save_snapshot([expected().last_stream], len(log) + 1)
        node.app.install_snapshot(len(log) + 1)
    else:
        node.log = log
        node.restart(SNAPSHOT_INDEX)
        commit_difference(node)
    node.maintain_files()
    assert node.pages == PAGES | {1: CHANGED}
    return "repaired"


def place_of_block(node: SingleApp, block: str) -> tuple[Path, range]:
    """Return the file and the offsets of a block."""
    version = read_version(node.directory)
    if block == "root file":
        path = Path(root_path(prefix_of(node.directory)))
        return path, range(path.stat().st_size)
    if block == "header":
        path = snapshot_path(node.directory, SNAPSHOT_INDEX)
        header = node.app.kept_snapshots.newest_two()[-1].encode()
        start = path.read_bytes().index(header[:HEADER_AT])
        return path, range(start, start + len(header))
    entries = {
        "synced page": version.pages.entry(1),
        "unsynced page": version.pages.entry(2),
        "synced leaf": list(version.pages.leaves())[1].entry,
        "unsynced leaf": next(version.pages.leaves()).entry,
        "upper node": version.root.pages.top,
    }
    path, start = place_of(node.directory, entries[block])
    return path, range(start, start + PAGE_BYTES)


BLOCKS = "synced page", "unsynced page", "synced leaf", "unsynced leaf", "upper node", "root file"
NEEDED_BY_REFERENCE = "synced page", "synced leaf", "header"


@pytest.mark.parametrize("bit_count", [1, pytest.param(50, marks=pytest.mark.long)])
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize(
    ("block", "refers"), [*((block, refers) for block in BLOCKS for refers in (False, True)), ("header", True)]
)
def test_wrong_bit_gives_no_wrong_data_and_is_repaired(
    block: str, refers: bool, restarts: bool, bit_count: int
) -> None:
    """A start discards all damage, except in blocks that the reference needs."""
    is_discarded = restarts and not (refers and block in NEEDED_BY_REFERENCE)
    random = Random(f"{block} {refers} {restarts}")
    for _ in range(bit_count):
        with filled_app(refers=refers) as node:
            path, offsets = place_of_block(node, block)
            offset = random.choice(offsets[:48] if random.random() < 0.5 else offsets)
            bit = random.randrange(8)
            # A length beyond the end of the root file selects the same bytes, whose checksum is right.
            raises_length = block == "root file" and offset in range(4, 8) and not path.read_bytes()[offset] >> bit & 1
            flip_bit(path, offset, bit)
            outcome = use_and_repair(node, restarts=restarts)
            assert outcome == ("harmless" if is_discarded or raises_length else "repaired"), (offset, bit)


def truncate(node: SingleApp, size_bytes: int) -> None:
    (path,) = data_files(node.directory)
    os.truncate(path, size_bytes % path.stat().st_size)


LOSSES: dict[str, Callable[[SingleApp], None]] = {
    "last byte": partial(truncate, size_bytes=-1),
    "last block": partial(truncate, size_bytes=-PAGE_BYTES),
    "synced blocks": partial(truncate, size_bytes=PAGE_BYTES),
    "all blocks": partial(truncate, size_bytes=0),
    "data file": lambda node: data_files(node.directory).pop().unlink(),
    "content of the root file": lambda node: os.truncate(root_path(prefix_of(node.directory)), 0),
    "root file": lambda node: os.unlink(root_path(prefix_of(node.directory))),
    "directory": lambda node: shutil.rmtree(node.directory / "databases"),
}


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("refers", [False, True])
@pytest.mark.parametrize("loss", LOSSES)
def test_lost_part_of_the_files_gives_no_wrong_data_and_is_repaired(loss: str, refers: bool, restarts: bool) -> None:
    with filled_app(refers=refers) as node:
        LOSSES[loss](node)
        is_needed = refers and loss in ("synced blocks", "all blocks", "data file", "directory")
        assert use_and_repair(node, restarts=restarts) == ("harmless" if restarts and not is_needed else "repaired")


def test_page_that_no_transaction_wrote_is_an_error_but_no_damage() -> None:
    with filled_app(refers=True) as node:
        for number in (3, 299, 600):
            with pytest.raises(StorageCorrupt, match=f"no transaction has written page {number} ") as raised:
                read_page(node, number)
            assert not isinstance(raised.value, PagesDamaged)
        assert markers(node.directory) == set()


@pytest.mark.parametrize(("code", "is_damage"), [(errno.EIO, True), (errno.EBADMSG, True), (errno.ENOMEM, False)])
def test_only_a_read_error_that_proves_a_loss_marks_the_file(code: int, is_damage: bool) -> None:
    with filled_app(refers=True) as node:
        version = read_version(node.directory)
        version.page(1)
        with (
            failing("pread", code, lambda *_: True),
            patch("geraft.pages.files.fast_reads.pread", os.pread),
            pytest.raises(PagesDamaged if is_damage else StorageFailed, match=os.strerror(code)),
        ):
            version.page(1)
        assert (bool(markers(node.directory)), version.page(1)) == (is_damage, page("a"))


def content_of(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("refers", [False, True])
@pytest.mark.parametrize("suffix", [".data", ".pages"])
@pytest.mark.parametrize("code", [errno.EACCES, errno.EMFILE], ids=errno.errorcode.get)
def test_file_that_cannot_be_opened_is_no_damage_and_nothing_is_deleted(code: int, suffix: str, refers: bool) -> None:
    with filled_app(refers=refers) as node:
        before = content_of(node.directory)
        with failing("open", code, lambda path, *_: str(path).endswith(suffix)):
            if suffix == ".data":
                with pytest.raises(StorageFailed, match=os.strerror(code)):
                    newest_version(prefix_of(node.directory))
            with pytest.raises(StorageFailed, match=os.strerror(code)):
                node.restart(SNAPSHOT_INDEX)
        assert content_of(node.directory) == before
        assert use_and_repair(node, restarts=True) == "harmless"


class NthCall:
    """Selects one of the calls, counted from 0. has_happened: whether there were so many."""

    def __init__(self, number: int) -> None:
        self._left = number
        self.has_happened = False

    def __call__(self, *_: Any) -> bool:
        self._left -= 1
        self.has_happened = self._left < 0
        return self._left == -1


@pytest.mark.parametrize("refers", [False, True])
def test_start_that_lacks_any_one_descriptor_loses_no_file(refers: bool) -> None:
    with filled_app(refers=refers) as node:
        files = data_files(node.directory)
        for number in count():
            call = NthCall(number)
            with failing("open", errno.EMFILE, call), suppress(StorageFailed):
                node.restart(SNAPSHOT_INDEX)
            assert (data_files(node.directory), markers(node.directory), node.pages) == (files, set(), PAGES)
            if not call.has_happened:
                break
        assert number > 5


@contextmanager
def full_disk(is_affected: NthCall) -> Iterator[None]:
    """Let one write store only the first half of its whole blocks."""
    real = os.pwritev

    def write(descriptor: int, pieces: list[bytes], offset: int) -> int:
        if not is_affected():
            return real(descriptor, pieces, offset)
        data = b"".join(pieces)
        real(descriptor, [data[: len(data) // PAGE_BYTES * PAGE_BYTES // 2]], offset)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with patch.object(os, "pwritev", write):
        yield


@cache
def log_of_all_writes() -> list[bytes]:
    """Return commands with whole pages, a difference, staged pages, a commit that cuts pages off, and cleaning."""
    with single_app() as node:
        node.commit_pages(dict.fromkeys([1, 2, 3, 4, 300], page("a")))
        commit_difference(node)
        node.commit_pages({2: page("b"), 3: page("b")})
        node.write(Kind.ACQUIRE, "s")
        node.write(Kind.STAGE, "s", encode_pages({3: page("s"), 5: page("s")}))
        head = node.app.state_of(NAME).head
        assert node.write(Kind.COMMIT, "s", COMMIT_HEAD.pack(head.version, head.token, 5, 2)).is_accepted
        node.commit_pages({4: page("d")})
        return node.log


def apply_with_retries(fault: Any, *, refers: bool, writes_behind: bool) -> list[Any]:
    """Apply that log with snapshots and an install, and repeat a step that fails. Return what each step leaves."""
    log = log_of_all_writes()
    results = []
    with single_app(refers=refers) as node, patch("geraft.pages.files.appender.FILE_BLOCKS_MIN", 4), fault:
        node.app.allow_write_behind(lambda: writes_behind)

        def run(step: Callable[..., Any], *arguments: Any) -> None:
            before = node.pages
            try:
                step(*arguments)
            except StorageFailed:
                if before:  # a failed first write leaves an empty root file, at which readers wait
                    assert node.pages == before
                step(*arguments)
            results.append(node.pages)

        for index, command in enumerate(log, 1):
            node.log.append(command)
            run(node.app.process_write, command, index)
            run(node.app.write_behind)
            if index == 6:  # with staged pages
                run(node.take_snapshot)
                results.append(stream := node.stream(index))
                node.app.delete_snapshot(index)
                run(node.app.save_snapshot, [stream], index)
                run(node.app.install_snapshot, index)
                node.app.feature_level_raised(node.level)
        assert markers(node.directory) == set()
        return [*results, node.hash(full=False), node.hash(full=True)]


@pytest.mark.parametrize(
    ("refers", "writes_behind"), [(True, True), pytest.param(False, False, marks=pytest.mark.long)]
)
@pytest.mark.parametrize("function", ["pwritev", pytest.param("open", marks=pytest.mark.long)])
def test_full_disk_at_any_write_changes_nothing_and_the_step_can_be_repeated(
    function: str, refers: bool, writes_behind: bool
) -> None:
    right = apply_with_retries(nullcontext(), refers=refers, writes_behind=writes_behind)
    for number in count():
        call = NthCall(number)
        creation_fails = failing("open", errno.ENOSPC, lambda _, flags, *__, call=call: flags & os.O_CREAT and call())
        fault = full_disk(call) if function == "pwritev" else creation_fails
        assert apply_with_retries(fault, refers=refers, writes_behind=writes_behind) == right, f"call {number}"
        if not call.has_happened:
            break
    assert number > 5


@pytest.mark.parametrize("refers", [False, True])
def test_snapshot_whose_sync_fails_at_any_call_is_an_error_and_loses_no_data(refers: bool) -> None:
    for number in count():
        with filled_app(refers=refers) as node:
            call = NthCall(number)
            with failing("fsync", errno.EIO, call):
                has_failed = fails(node.take_snapshot, 3)
            assert has_failed == call.has_happened
            node.app.delete_snapshot(3)  # as the node does after a failure
            assert bool(markers(node.directory)) == (refers and number == 0)
            use_and_repair(node, restarts=False)
        if not has_failed:
            break
    assert number == (4 if refers else 2)


def test_start_survives_any_error_of_the_repository_for_a_snapshot_that_it_does_not_need() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        older = node.take_snapshot()
        node.commit_in_turn("b", 1, "a")
        newer = node.take_snapshot()
        open_stored = FileRepository.open

        def open_newer(repository: FileRepository, index: int) -> Iterator[bytes]:
            if index == older:
                raise KeyError("its key is retired")
            return open_stored(repository, index)

        with patch.object(FileRepository, "open", open_newer):
            node.restart(newer)
        assert node.pages == {1: page("b")}
