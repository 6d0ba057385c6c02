"""Write numbers are found anywhere in a write-ahead log, and each follows only one other."""

from __future__ import annotations

import pytest

from geraft.storage.write_numbers import STAMP_BYTES, WriteNumber, newest_in


@pytest.mark.parametrize("cut", range(STAMP_BYTES + 1))
def test_write_number_is_found_across_a_chunk_boundary(cut: int) -> None:
    """A store that misses the newest number would take a lost synced write for one that a crash has torn."""
    last = WriteNumber.first()
    content = b"page " + last.next.next.stamp + b" rest"
    at = len(b"page ") + cut
    assert newest_in([last.next.stamp, content[:at], content[at:]], last) == 2


def test_skipped_numbers_tie_the_next_write_to_the_last_one_only() -> None:
    last = WriteNumber(b"a series", 1000)
    first = last.skip_beyond(2**50)
    assert first.number > 2**50
    assert last.is_followed_by(first.number) and last.is_followed_by(last.next.number)
    assert not last.is_followed_by(first.next.number) and not last.is_followed_by(last.next.next.number)
    assert not last.next.is_followed_by(first.number)


def test_nothing_is_skipped_near_the_end_of_the_numbers() -> None:
    last = WriteNumber(b"a series", 2**64 - 100)
    assert last.skip_beyond(0) == last.next
