"""Reads the pages of a version for SQLite, with few Python calls and few system calls.

Each system call releases the interpreter lock, for which the caller then waits if another thread computes. So pages
that lie close together in a file are read in runs. A block never changes, so a run is never outdated.
"""

from __future__ import annotations

from collections.abc import Callable
from os import pread

from zlib_ng.zlib_ng import crc32

from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files.open_files import ENTRY
from geraft.pages.files.version import Read, Version
from geraft.threads.signal_handlers import raise_interrupt

SCAN_PAGES = 16
"""The number of pages from which a reader counts as a scan."""
SINGLE_PAGES = 5
"""The number of pages that are read singly at first, as a query by key needs few."""
RUN_BLOCKS = 24
"""The length of a run. It stays below the 128 KiB for which the C library would map new memory."""
NEAR_BLOCKS = 4
"""A scan reads a run if the block of a page is at most this far from that of the page before."""


def make_fast_read(version: Version, read_otherwise: Read, on_scan: Callable[[], object]) -> Read:
    """Return a function for one thread that reads whole pages after the first one, by their offset in the database.

    The function verifies each page that it returns. It passes any other read, and any that fails, to read_otherwise.
    SQLite calls it for each page of a query, so it has shifts in place of the size of a page.

    on_scan: a function that is called after every SCAN_PAGES pages.
    """
    leaves = version._leaves
    descriptors = version.files.descriptors
    size_bytes = version.head.page_count * PAGE_BYTES
    unpack_entry = ENTRY.unpack_from
    count = last_slot = 0
    run = -1, 0, b""  # its file, its first slot, and its blocks

    def read(amount: int, offset: int) -> bytes:
        nonlocal count, last_slot, run
        if amount == 4096 and 0 < offset < size_bytes:
            count += 1
            if not count % SCAN_PAGES:
                on_scan()
            leaf = leaves.get(offset >> 20) or version._load_leaf(offset >> 20)
            file, slot, checksum = unpack_entry(leaf, offset >> 8 & 0xFF0)
            run_file, first_slot, blocks = run
            try:
                if file != run_file or not 0 <= slot - first_slot < RUN_BLOCKS:
                    if count <= SINGLE_PAGES or abs(slot - last_slot) > NEAR_BLOCKS:
                        first_slot, blocks = slot, pread(descriptors[file], 4096, slot << 12)
                    else:
                        first_slot = slot - slot % RUN_BLOCKS  # so that the run serves a scan in either direction
                        blocks = pread(descriptors[file], RUN_BLOCKS << 12, first_slot << 12)
                        run = file, first_slot, blocks
                last_slot = slot
                at = slot - first_slot << 12
                page = blocks[at : at + 4096]
                if crc32(page, (offset >> 12) + 1) == checksum:
                    return page
            except (KeyError, OSError) as error:
                raise_interrupt(error)
        return read_otherwise(amount, offset)

    return read
