"""Each damage of a page store leads to the right data, or to StorageCorrupt and the right data after a restart."""

from __future__ import annotations

import os
import resource
import shutil
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from single_app import SingleApp, page, single_app, store_path

from geraft.errors import StorageCorrupt, StorageFailed
from geraft.pages.commands import Kind
from geraft.pages.deltas import encode_difference, encode_whole
from geraft.pages.reader import PageReader

READ_ONLY_BIT = 18, 0
"""With this bit, SQLite opens the file read-only, as if a permission were missing."""


def read_and_write(node: SingleApp, expected: list[Any]) -> None:
    """Use the page store in each way. The results of the first call are stored in `expected`, the others compared."""
    changed = encode_difference(1, page("b"), b"c" + page("b")[1:])
    steps = (
        lambda: node.write(Kind.ACQUIRE, "c"),
        lambda: node.commit("c", 2, "b", changed + encode_whole(2, page("c"))),
        lambda: node.write(Kind.ACQUIRE, "d"),
        lambda: node.write(Kind.STAGE, "d", changed),
        lambda: node.commit("d", 3, "c", b"", staged=1),
    )
    for number, step in enumerate(steps):
        step()
        with closing(PageReader(store_path(node.directory))) as reader:
            found = reader.begin(), reader.page(1), reader.page(2), node.pages, node.hash(full=False)
        if number == len(expected):
            expected.append(found)
        assert found == expected[number]


def sweep(count: int | None) -> Counter[str]:
    """Turn single bits outside of runs of equal bytes: a seeded sample, or all. Return the number of each outcome."""
    outcomes, expected = Counter[str](), list[Any]()
    with single_app() as node:
        node.write(Kind.ACQUIRE, "a")
        node.commit("a", 0, deltas=encode_whole(2, page("a")))
        node.commit_in_turn("b", 1, "a")
        node.close()
        log, file = node.log.copy(), Path(store_path(node.directory))
        content = file.read_bytes()
        node.restart()
        read_and_write(node, expected)
        bits = [(at, bit) for at in range(len(content)) if len(set(content[at : at + 3])) > 1 for bit in range(8)]
        for at, bit in [READ_ONLY_BIT, *Random(1).sample(bits, count)] if count else bits:
            node.close()
            shutil.rmtree(file.parent)
            file.parent.mkdir()
            file.write_bytes(content[:at] + bytes([content[at] ^ 1 << bit]) + content[at + 1 :])
            node.log = log.copy()
            node.restart()
            try:
                read_and_write(node, expected)
                outcomes["harmless" if file.exists() else "rebuilt at the start"] += 1
            except StorageCorrupt:
                node.log = log.copy()
                node.restart()
                read_and_write(node, expected)
                outcomes["found later"] += 1
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("count", [60, pytest.param(None, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
def test_single_wrong_bit_gives_no_wrong_data_and_a_restart_repairs_it(count: int | None) -> None:
    outcomes = sweep(count)
    print(outcomes)
    assert len(outcomes) == 3


def test_full_hash_ends_if_page_numbers_are_out_of_order() -> None:
    with single_app() as node:
        node.write(Kind.ACQUIRE, "a")
        node.commit("a", 0, deltas=encode_whole(1, page("a")) + encode_whole(2, page("a")))
        node.restart()
        with open(store_path(node.directory), "r+b") as file:
            file.seek(2 * 4096 + 10)  # the pointer to the second row of `pages`
            file.seek(2 * 4096 + int.from_bytes(file.read(2)) + 1)
            file.write(b"\0")
        with pytest.raises(StorageCorrupt, match="out of order"):
            node.hash(full=True)


@pytest.mark.parametrize("fault", ["no descriptor", "no permission", "no space"])
def test_fault_of_the_machine_is_no_damage(fault: str) -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        path, connection = store_path(node.directory), node.app._files.stores["default"].connection
        if fault == "no descriptor":
            node.close()
            limits, connect = resource.getrlimit(resource.RLIMIT_NOFILE), sqlite3.connect

            def connect_without_descriptors(*arguments: Any, **options: Any) -> Any:
                resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
                try:
                    return connect(*arguments, **options)
                finally:
                    resource.setrlimit(resource.RLIMIT_NOFILE, limits)

            with patch.object(sqlite3, "connect", connect_without_descriptors), pytest.raises(StorageFailed):
                node.restart()
        else:
            connection.execute("PRAGMA max_page_count = 1" if fault == "no space" else "PRAGMA query_only = 1")
            with patch.object(os, "access", return_value=fault == "no space"), pytest.raises(StorageFailed):
                node.commit("b", 1, "a", encode_whole(2, page("b")))
        node.restart()
        assert store_path(node.directory) == path
