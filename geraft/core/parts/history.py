"""History: the evidence by which a follower detects a leader that lacks committed entries (docs/internals/hazards.md,
rule 39).

Raft rules out such a leader, unless members were started from older copies of their stores. Comparing terms and indexes
in the logs is then not enough. The leader may have cut the entries that differ, and a term may have had two leaders.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from geraft.core.entries import TERM_MARKS_MAX, EntryId, TermMark


class History:
    """The marks of a log's last terms, including terms whose entries were cut.

    marks: in ascending order, without a gap up to the term of the last entry. Unknown marks are missing at the start.
    earlier_commit_index: the last entry that an earlier run of this server is known to have seen committed.
    """

    __slots__ = ("_offered", "earlier_commit_index", "marks")

    def __init__(self, earlier_commit_index: int = 0) -> None:
        self.earlier_commit_index = earlier_commit_index
        self.marks: tuple[TermMark, ...] = ()
        self._offered: Sequence[TermMark] = ()

    def begin_term(self, mark: TermMark) -> None:
        """Record the first entry of a term."""
        # Each founder writes the entries of term 1 itself, and the first release did not store the time of entries.
        is_comparable = mark.term > 1 and mark.wall_us > 0
        self.marks = (*self.marks, mark)[-TERM_MARKS_MAX:] if is_comparable else ()

    def end_at(self, last_entry: EntryId, marks: Iterable[TermMark]) -> None:
        """Adopt the marks up to last_entry, or none if they do not reach its term."""
        kept = tuple(mark for mark in marks if mark.first_index <= last_entry.index)
        self.marks = kept if kept and kept[-1].term == last_entry.term else ()

    def note_offer(self, marks: Sequence[TermMark]) -> None:
        """Keep the marks that came with the offer of a snapshot."""
        self._offered = marks

    def reset_to(self, last_entry: EntryId) -> None:
        """Record that the offered snapshot has replaced the log."""
        self.end_at(last_entry, self._offered)

    def shows_second_leader(self, theirs: Sequence[TermMark]) -> bool:
        """Return whether another server has a different mark for one of our terms."""
        ours = {mark.term: mark for mark in self.marks}
        return any(ours.get(mark.term, mark) != mark for mark in theirs)

    def differs_from(self, theirs: Sequence[TermMark], committed: EntryId) -> bool:
        """Return whether a leader's marks prove that it lacks our committed entry, or that a term had two leaders."""
        if self.shows_second_leader(theirs):
            return True
        begun = [mark.term for mark in theirs if mark.first_index <= committed.index]
        if begun:
            return begun[-1] != committed.term
        return any(mark.term <= committed.term for mark in theirs)
