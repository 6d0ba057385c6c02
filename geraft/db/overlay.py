"""Overlay: the commits that a writer has got with its lease, laid over an older version of the page store."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geraft.pages.commands import decode_commit
from geraft.pages.deltas import EMPTY_PAGE, Delta, decode_deltas
from geraft.pages.state import Head


class Overlay:
    """The version that results from the stored one and those of the commits that follow it.

    head: that version. Its entry_index is 0, as the commits need not be in the log yet.
    """

    def __init__(self, stored: Head, commits: Sequence[bytes]) -> None:
        self.head = stored
        self._stored_count = stored.page_count
        """The number of stored pages that no commit has cut off."""
        self._deltas: dict[int, list[Delta]] = {}
        for commit in map(decode_commit, commits):
            if (commit.base_version, commit.base_token) != self.head[:2] or commit.staged_count:
                continue
            if commit.page_count < self.head.page_count:
                self._stored_count = min(self._stored_count, commit.page_count)
                self._deltas = {number: one for number, one in self._deltas.items() if number <= commit.page_count}
            for delta in decode_deltas(commit.command, commit.deltas_at):
                self._deltas.setdefault(delta.number, []).append(delta)
            self.head = Head(commit.base_version + 1, commit.token, 0, commit.page_count)

    def page(self, number: int, read_stored: Callable[[int], bytes]) -> bytes:
        page = read_stored(number) if number <= self._stored_count else EMPTY_PAGE
        for delta in self._deltas.get(number, ()):
            page = delta.apply_to(page)
        return page
