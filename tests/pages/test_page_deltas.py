"""The encoding of changed pages: its shortcuts give the same bytes as a comparison of each block."""

from __future__ import annotations

import random

import pytest

from geraft.pages import deltas
from geraft.pages.deltas import (
    BLOCK_BYTES,
    EMPTY_PAGE,
    HEAD,
    PAGE_BYTES,
    decode_deltas,
    encode_difference,
    encode_new,
    encode_whole,
)

OLD, NEW = (random.Random(seed).randbytes(PAGE_BYTES) for seed in (1, 2))


def compare_each_block(old: bytes, new: bytes) -> bytes:
    blocks = [slice(at, at + BLOCK_BYTES) for at in range(0, PAGE_BYTES, BLOCK_BYTES)]
    changed = {index: new[block] for index, block in enumerate(blocks) if old[block] != new[block]}
    return HEAD.pack(7, sum(1 << index for index in changed)) + b"".join(changed.values())


@pytest.mark.parametrize("old", [OLD, EMPTY_PAGE], ids=["changed", "new"])
@pytest.mark.parametrize("kept_bytes", [0, 4, 63, 64, 127, 1000, 4000])
def test_only_blocks_that_differ_are_encoded(old: bytes, kept_bytes: int) -> None:
    for at in range(0, PAGE_BYTES - kept_bytes + 1, 32):
        new = NEW[:at] + old[at : at + kept_bytes] + NEW[at + kept_bytes :]
        encoded = encode_new(7, new) if old is EMPTY_PAGE else encode_difference(7, old, new)
        assert encoded == compare_each_block(old, new)
        assert [delta.apply_to(old) for delta in decode_deltas(encoded)] == [new]


def test_unchanged_page_is_omitted_and_new_page_of_zeros_is_not() -> None:
    assert encode_difference(7, OLD, OLD) == b""
    assert encode_new(7, EMPTY_PAGE) == HEAD.pack(7, 1) + bytes(BLOCK_BYTES)


def test_full_pages_are_not_compared_block_by_block(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deltas, "range", lambda *_: pytest.fail("the blocks were compared"), raising=False)
    assert encode_new(7, NEW) == encode_difference(7, OLD, NEW) == encode_whole(7, NEW)
