"""The bytes of changed pages in a command.

Each page is its number (32 bits), a mask (64 bits) and one block of 64 bytes for each set bit of the mask, the lowest
bit first. The remaining blocks are taken from the committed page, or are zeros if there is no such page. This format is
compact, because a small transaction changes few blocks. It avoids a compression library, because the validity of a
command would then depend on that library.
"""

from __future__ import annotations

import struct
from operator import ne
from typing import NamedTuple

PAGE_BYTES = 4096
BLOCK_BYTES = 64
GROUP_BYTES = 512
"""Size of the pieces in which two pages are compared first. Only pieces that differ are then compared block by
block."""
EMPTY_PAGE = bytes(PAGE_BYTES)
EMPTY_BLOCK = bytes(BLOCK_BYTES)
WHOLE = 2**64 - 1
"""The mask with all bits set, which means that the delta replaces the whole committed page."""
HEAD = struct.Struct(">IQ")
BLOCK_ENDS = struct.Struct("=" + f"{BLOCK_BYTES - 4}xi" * (PAGE_BYTES // BLOCK_BYTES))
"""The last four bytes of each block of a page."""


class Delta(NamedTuple):
    """The change of one page.

    number: the page number, starting at 1 as in SQLite.
    """

    number: int
    mask: int
    blocks: bytes

    def apply_to(self, page: bytes) -> bytes:
        """Return the changed page."""
        if self.mask == WHOLE:
            return self.blocks
        changed, mask = bytearray(page), self.mask
        for start in range(0, len(self.blocks), BLOCK_BYTES):
            lowest = mask & -mask
            at = (lowest.bit_length() - 1) * BLOCK_BYTES
            changed[at : at + BLOCK_BYTES] = self.blocks[start : start + BLOCK_BYTES]
            mask ^= lowest
        return bytes(changed)


def encode_whole(number: int, page: bytes) -> bytes:
    """Encode a page without reference to the committed one."""
    return HEAD.pack(number, WHOLE) + page


def encode_difference(number: int, old: bytes, new: bytes) -> bytes:
    """Encode the blocks in which the page differs from the committed one; b"" if there are none."""
    # A page that SQLite reuses from its free list differs in each block. Two bytes rule that out for most others.
    may_be_reused = old[-1] != new[-1] and old[GROUP_BYTES] != new[GROUP_BYTES]
    if may_be_reused and all(map(ne, BLOCK_ENDS.unpack(old), BLOCK_ENDS.unpack(new), strict=False)):
        return encode_whole(number, new)
    mask, blocks = 0, []
    for group in range(0, PAGE_BYTES, GROUP_BYTES):
        if not old.startswith(new[group : group + GROUP_BYTES], group):
            for at in range(group, group + GROUP_BYTES, BLOCK_BYTES):
                block = new[at : at + BLOCK_BYTES]
                if not old.startswith(block, at):
                    mask |= 1 << at // BLOCK_BYTES
                    blocks.append(block)
    return HEAD.pack(number, mask) + b"".join(blocks) if mask else b""


def encode_new(number: int, page: bytes) -> bytes:
    """Encode a page beyond the end of the committed file. It is encoded even if it has only zeros."""
    if EMPTY_BLOCK not in page:
        return encode_whole(number, page)
    return encode_difference(number, EMPTY_PAGE, page) or HEAD.pack(number, 1) + EMPTY_BLOCK


def decode_deltas(encoded: bytes, at: int = 0) -> list[Delta]:
    """Decode the pages from this offset on. Raises ValueError unless they are complete and their numbers ascend."""
    deltas, last = [], 0
    while at < len(encoded):
        if at + HEAD.size > len(encoded):
            raise ValueError("the head of a page is incomplete")
        number, mask = HEAD.unpack_from(encoded, at)
        start = at + HEAD.size
        at = start + mask.bit_count() * BLOCK_BYTES
        if number <= last or not mask or at > len(encoded):
            raise ValueError(f"page {number} is empty, incomplete or out of order")
        deltas.append(Delta(number, mask, encoded[start:at]))
        last = number
    return deltas
