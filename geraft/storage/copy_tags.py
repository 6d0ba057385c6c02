"""Random tags that tell apart the copies of a SqliteStorage, so that the write-ahead log (WAL) of one copy is not
applied to the file of another.

The sequence numbers of writes (write_numbers.py) are not enough, because copies that run separately use the same
numbers.

Each write that changes the row of the table `checkpoint` stores a new tag in the id of that row, together with the tag
that it replaces. So a WAL that has changed the row names the tag of its own file, and not that of another copy.

Stores that no release since 0.8.0 has written have the tag 0.
"""

from __future__ import annotations

import re
from typing import Final

TAG_COUNT: Final = 2**27
CHECK_FACTOR: Final = 509
"""A prime that divides each id with tags, and no id with a damaged byte."""
FIRST_ID: Final = 1
"""The id in a new store, which counts as the tag 0."""
NEXT_ID: Final = (
    "CASE stamp WHEN :stamp THEN id ELSE"
    f" ((id / {CHECK_FACTOR} & {TAG_COUNT - 1}) * {TAG_COUNT} + (random() & {TAG_COUNT - 1})) * {CHECK_FACTOR} END"
)
"""SQL for the id after the write with the parameter :stamp. A write that updates the row twice stores only one tag."""

LEAF_WITH_ONE_ROW: Final = re.compile(rb"\x0d..\x00\x01...(..)", re.DOTALL)
"""The header of a table's page. The group is the offset of the row."""
CHECKPOINT_ROW: Final = re.compile(rb".([\x80-\xff]{0,7}[\x00-\x7f]|[\x80-\xff]{8}.)\x05\x00.\x34", re.DOTALL)
"""The size of a row, its id, and the types of its columns up to the stamp. The group is the id."""


def tags_of_id(row_id: int) -> tuple[int, ...]:
    """Return the replaced tag and the current tag in this id; nothing if the id is damaged."""
    if row_id % CHECK_FACTOR and row_id != FIRST_ID:
        return ()
    return divmod(row_id // CHECK_FACTOR, TAG_COUNT)


def tags_in_page(page: bytes) -> tuple[int, ...]:
    """Return the tags in this page; nothing unless it holds the table `checkpoint`, which a VACUUM may have moved.

    Source: https://www.sqlite.org/fileformat2.html, sections 1.6 and 2.1.
    """
    header = LEAF_WITH_ONE_ROW.match(page)
    row = header and CHECKPOINT_ROW.match(page, int.from_bytes(header[1], "big"))
    if not row:
        return ()
    row_id = 0
    for position, byte in enumerate(row[1]):
        row_id = (row_id << 7 | byte & 0x7F) if position < 8 else (row_id << 8 | byte)
    return tags_of_id(row_id)
