"""The WAL of a page store stays short, and the applier never copies a long one."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import count, cycle
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from geraft.pages import checkpoints
from geraft.pages.deltas import PAGE_BYTES, WHOLE, Delta
from geraft.pages.reader import PageReader
from geraft.pages.state import Head
from geraft.pages.store import NewPageStore, PageStore
from geraft.testing.cluster import wait_until

PAGES = 10


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PageStore]:
    monkeypatch.setattr(checkpoints, "INTERVAL_ROWS", 50)
    monkeypatch.setattr(checkpoints, "BACKLOG_ROWS_MAX", 200)
    monkeypatch.setattr(checkpoints, "WAL_FRAMES_MAX", 100)
    with closing(NewPageStore(str(tmp_path / "a.1.pages"), Head()).finish()) as opened:
        yield opened


def append_pages(store: PageStore) -> Head:
    version, _, _, last = store.head
    deltas = [Delta(last + 1 + at, WHOLE, os.urandom(PAGE_BYTES)) for at in range(PAGES)]
    head = Head(version + 1, bytes(16), version + 1, last + PAGES)
    store.commit(head, deltas, 0)
    return head


def test_wal_starts_again_under_a_stream_of_commits(store: PageStore) -> None:
    for _ in range(50):
        append_pages(store)
    assert os.path.getsize(store.path + "-wal") < 10 * PAGES * PAGE_BYTES


def begin_pause(store: PageStore, first: PageReader, second: PageReader) -> None:
    """Commit under overlapping reads until the store postpones its writes."""
    readers = cycle([first, second])
    while not store._checkpoints.is_paused:
        next(readers).begin()
        append_pages(store)
        assert os.path.getsize(store.path + "-wal") < 300 * PAGE_BYTES


@pytest.fixture
def readers(store: PageStore, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[PageReader, PageReader]]:
    monkeypatch.setattr(checkpoints, "PAUSE_SECONDS", 60.0)
    with closing(PageReader(store.path)) as first, closing(PageReader(store.path)) as second:
        yield first, second


def test_commits_are_postponed_until_overlapping_reads_have_left_the_wal(store: PageStore, readers: Any) -> None:
    begin_pause(store, *readers)
    before, last = store.head, append_pages(store)
    assert readers[0].begin() == before
    wait_until("the commit is written", lambda: last in [reader.begin() for reader in readers])
    assert os.path.getsize(store.path + "-wal") < 3 * PAGES * PAGE_BYTES


def test_postponed_commit_precedes_staged_pages(
    store: PageStore, readers: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin_pause(store, *readers)
    last = append_pages(store)
    monkeypatch.setattr(checkpoints, "PAUSE_SECONDS", 0.0)
    store.stage([Delta(1, WHOLE, bytes(PAGE_BYTES))])
    assert store.head == last


def test_postponed_commit_is_written_once_the_disk_has_space(
    store: PageStore, readers: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin_pause(store, *readers)
    last, transaction, errors = append_pages(store), store._transaction, [sqlite3.OperationalError("disk is full")]

    def fail_once(*arguments: Any) -> Any:
        if errors:
            raise errors.pop()
        return transaction(*arguments)

    monkeypatch.setattr(store, "_transaction", fail_once)
    monkeypatch.setattr(checkpoints, "RETRY_SECONDS", 0.0)
    wait_until("the commit is written", lambda: last in [reader.begin() for reader in readers])
    assert not errors


@pytest.mark.parametrize(("is_renewed", "pauses_max"), [(False, 0), (True, 4)])
def test_long_reads_rarely_pause_the_writer(
    store: PageStore, monkeypatch: pytest.MonkeyPatch, is_renewed: bool, pauses_max: int
) -> None:
    clock = Mock(side_effect=count(step=60))  # each pause reads it twice, and times out
    monkeypatch.setattr(checkpoints, "monotonic", clock)
    with closing(PageReader(store.path)) as reader:
        reader.begin()
        for _ in range(50):
            if is_renewed:
                reader.begin()
            append_pages(store)
            store._checkpoints.wait_until_ended()
    assert clock.call_count <= 2 * pauses_max


def test_backlog_of_a_long_reader_is_not_copied_by_the_writer(store: PageStore) -> None:
    with closing(PageReader(store.path)) as reader:
        append_pages(store)
        reader.begin()
        for _ in range(50):
            append_pages(store)
    size_bytes = store.head.page_count * PAGE_BYTES
    sizes_at_own_checkpoints = []

    def trace(sql: str) -> None:
        if "wal_checkpoint" in sql:
            sizes_at_own_checkpoints.append(os.path.getsize(store.path))

    store.connection.set_trace_callback(trace)
    wait_until("the writer makes checkpoints again", lambda: append_pages(store) and sizes_at_own_checkpoints)
    assert sizes_at_own_checkpoints[0] > size_bytes
