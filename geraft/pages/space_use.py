"""SpaceUse: which commands of databases and structures add data, and which remove data.

The first page of an SQLite file holds its number of pages, and how many of them are free. Each transaction sends that
page first. Source: https://www.sqlite.org/fileformat2.html, section 1.3.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from geraft.objects.calls import peek_method_names
from geraft.pages.commands import MARK, Kind, decode_commit, decode_request
from geraft.pages.deltas import HEAD, PAGE_BYTES
from geraft.pages.state import DatabaseState
from geraft.replicated.space_needs import ADDS, CHANGES, REMOVES, SpaceNeed

COUNTS = struct.Struct(">28xI4xI")
SHRUNK_SHARE = 3 / 4
"""A small transaction that shrinks its database to this share frees more than it takes, as a drop does. It may use the
room for upkeep. So may a large one that shrinks it at all, because that starts only with room for two copies."""
ADDING_METHODS = frozenset(
    [
        "change_and_put",
        "dict_set",
        "dict_set_default",
        "dict_update",
        "dicts_change",
        "dicts_change_and_expire",
        "list_insert",
        "list_replace",
        "queue_put",
        "set_add",
        "sorted_put",
        "sorted_set_default",
    ]
)
"""Commands of caches are not among them, so that pages which fill a cache stay readable."""
REMOVING_METHODS = frozenset(
    [
        "cache_clear",
        "cache_delete",
        "delete",
        "dict_clear",
        "dict_pop",
        "dict_pop_last",
        "list_delete",
        "list_pop",
        "list_remove",
        "queue_acknowledge",
        "queue_clear",
        "set_keep",
        "set_pop",
        "set_remove",
        "sorted_clear",
        "sorted_pop",
        "sorted_remove",
    ]
)


class SpaceUse:
    """Judges commands for a leader, from what this node has applied. state_of: as in DatabasesApp."""

    def __init__(self, state_of: Callable[[str], DatabaseState]) -> None:
        self._state_of = state_of
        self._free_pages: dict[str, int] = {}
        self._of_staged: dict[str, SpaceNeed] = {}
        """The need of the last large transaction of each database."""

    def note_pages(self, name: str, command: bytes, at: int) -> None:
        """Note the pages of an applied command, which begin at this offset."""
        if counts := _counts(command, at):
            self._free_pages[name] = counts[1]

    def need_of(self, command: bytes) -> SpaceNeed:
        if not command.startswith(MARK):
            names = peek_method_names(command)
            return ADDS if names & ADDING_METHODS else REMOVES if names and names <= REMOVING_METHODS else CHANGES
        try:
            kind, name, _, at = decode_request(command)
            commit = decode_commit(command) if kind is Kind.COMMIT else None
        except ValueError:
            return CHANGES
        counts = _counts(command, commit.deltas_at if commit else at)
        if commit is not None:  # staged pages have their space already
            return (
                SpaceNeed(0.0)
                if commit.staged_count
                else self._judge(name, commit.page_count, counts[1] if counts else 0)
            )
        if kind is not Kind.STAGE:
            return REMOVES
        if counts is None:
            return self._of_staged.get(name, CHANGES)
        growth = counts[0] - self._state_of(name).head.page_count
        need = self._of_staged[name] = REMOVES if growth < 0 else self._judge(name, *counts)
        return need._replace(size_bytes=PAGE_BYTES * (counts[0] if growth < 0 else growth))  # VACUUM sends all pages

    def _judge(self, name: str, page_count: int, free_pages: int) -> SpaceNeed:
        before = self._state_of(name).head.page_count
        if page_count > before:
            return ADDS
        need = REMOVES if page_count < before or free_pages > self._free_pages.get(name, 0) else CHANGES
        return need._replace(needs_upkeep=page_count > before * SHRUNK_SHARE)


def _counts(command: bytes, at: int) -> tuple[int, ...] | None:
    """Return the numbers of all pages and of free pages, if the pages at the offset begin with the file's header."""
    if len(command) < at + HEAD.size + COUNTS.size:
        return None
    number, mask = HEAD.unpack_from(command, at)
    return COUNTS.unpack_from(command, at + HEAD.size) if number == 1 and mask & 1 else None
