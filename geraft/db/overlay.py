"""Overlay: applies recent commits in memory on top of this machine's page store, so that a transaction can read a
version of the database that the node has not written to its files yet.

A writer gets such commits with its write lease, and a reader uses those that its process has just made.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from geraft.pages.commands import decode_commit
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES, Delta, decode_deltas
from geraft.pages.files.version import Read
from geraft.pages.state import Head

OWN_BYTES_MAX = 256 * 1024
OWN_COMMITS_MAX = 8
"""Size and number of the commands in an OwnCommit. Each statement decodes them until the page store has them."""


class OwnCommit(NamedTuple):
    """A commit of this process that the cluster has accepted (docs/internals/hazards.md, "A worker reads its own
    write").

    lineage: that of the page store on which the transaction has run.
    commits: the COMMIT commands that lead from a version of that page store to `head`.
    """

    generation: int
    head: Head
    lineage: bytes
    commits: Sequence[bytes]

    @property
    def is_small(self) -> bool:
        return len(self.commits) <= OWN_COMMITS_MAX and sum(map(len, self.commits)) <= OWN_BYTES_MAX


class Overlay:
    """The version that results from the stored one and those of the commits that follow it.

    head: that version. Its entry_index is 0, as the commits need not be in the log yet.
    commits: the commands that lead to it.
    """

    def __init__(self, stored: Head, commits: Sequence[bytes]) -> None:
        self.head = stored
        self.commits: list[bytes] = []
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
            self.commits.append(commit.command)
            self.head = Head(commit.base_version + 1, commit.token, 0, commit.page_count)

    def make_read(self, read_stored: Read, read_changed: Read) -> Read:
        """Return a function that passes each read to read_stored, unless a commit has changed or cut off its page."""
        deltas, stored_count = self._deltas, self._stored_count

        def read(amount: int, offset: int) -> bytes:
            number = offset // PAGE_BYTES + 1
            is_changed = number in deltas or number > stored_count
            return read_changed(amount, offset) if is_changed else read_stored(amount, offset)

        return read

    def page(self, number: int, read_stored: Callable[[int], bytes]) -> bytes:
        page = read_stored(number) if number <= self._stored_count else EMPTY_PAGE
        for delta in self._deltas.get(number, ()):
            page = delta.apply_to(page)
        return page
