"""Write numbers are found anywhere in a write-ahead log."""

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
