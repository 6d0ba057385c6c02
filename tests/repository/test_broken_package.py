"""The forks of broken_package.py have a limit of memory that does not depend on the tests that ran before."""

from __future__ import annotations

import mmap

import pytest
from broken_package import ROOM_BYTES, in_a_fork

pytestmark = pytest.mark.linux


def reserve(size_bytes: int) -> mmap.mmap:
    """Take addresses, but no memory."""
    return mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE, prot=0)


def test_fork_of_a_large_process_has_limited_room() -> None:
    with reserve(2 * ROOM_BYTES):
        assert in_a_fork(lambda: len(reserve(ROOM_BYTES // 2))) == ROOM_BYTES // 2
        assert "Cannot allocate memory" in in_a_fork(lambda: len(reserve(ROOM_BYTES + 2**20)))
