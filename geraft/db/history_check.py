"""HistoryCheck: keeps a query from reading this machine's copy of a database if that copy may hold commits which the
leader's log lacks, for example after the leader was reset to an older disk image (docs/internals/hazards.md, rule 48).
"""

from __future__ import annotations

from geraft.pages.sources import Source
from geraft.pages.state import Head


class HistoryCheck:
    """Compares the sources of the answers that one process gets for one database. Safe in any thread.

    A term is identified by the time of its first entry, because a cluster that was reset uses its numbers again.

    home_id: the id of the node that writes the page store.
    """

    def __init__(self, home_id: str) -> None:
        self._home_id = home_id
        self._home_term_us = 0
        """The start of the last term that the log of that node was seen to have."""
        self._unmatched: Source | None = None
        """The source of the last current answer, unless that log is known to have its term."""
        self.term_began_us = 0
        """The start of the term of the last current answer."""

    def note_answer(self, source: Source, *, is_current: bool) -> None:
        """Take the source of an answer.

        is_current: False for the answer to a stale read.
        """
        if not source.term_began_us:
            if is_current or source.node_id == self._home_id:
                self._unmatched = None  # there is nothing to compare
            return
        if source.node_id == self._home_id:
            self._home_term_us = source.term_began_us
        if is_current:
            self.term_began_us = source.term_began_us
        unmatched = source if is_current else self._unmatched
        if unmatched is not None and unmatched.term_began_us == self._home_term_us:
            self._unmatched = None
        elif is_current:
            self._unmatched = source

    def allows(self, head: Head | None) -> bool:
        """Return whether this local version is known to belong to the history of the last current answer."""
        unmatched = self._unmatched
        return unmatched is None or (head is not None and head.token == unmatched.token)
