"""ReplyChecker: detects that a user's app gives other replies than in its first run, or than on the other nodes
(docs/internals/hazards.md, rule 53)."""

from __future__ import annotations

from collections.abc import Callable

from geraft.app import RaftApp
from geraft.common.accepted_edits import VARIABLE, are_edits_accepted
from geraft.common.logs import Logger
from geraft.core.entries import EntryId, StateCheck, StateHash
from geraft.errors import ClassEdited
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.reply_checksum import ReplyChecksum, version_in
from geraft.runtime.applying.callbacks import NodeLinks
from geraft.storage.reply_record import ReplyRecord

log = Logger(__name__)

START_ADVICE = (
    "Start the earlier code, and deploy after a clean stop. If only the form of the replies has changed, raise the"
    " app's state_hash_version"
)
RESTORE_ADVICE = (
    "Use the code of that time. If a deploy came between the full backup and that entry, choose a moment before the"
    " deploy or after the next full backup with --at"
)


class ReplyChecker:
    """Compares the checksum in the ClusterState with the reply record and the log. For the applier's thread only.

    name: the name of the app.
    record: the node's reply record.
    differing_index: the first check at which the replies have differed from those in the log; 0 if there is none.
    expected: the recorded hash that the replay at the start has yet to reach; None if there is none. Until then the
    node serves and stores nothing.
    """

    def __init__(self, app: RaftApp, name: str, links: NodeLinks) -> None:
        self._version = app.state_hash_version
        self._name = name
        self._links = links
        self.record = ReplyRecord()
        self._reported_value = 0
        self._unreported: StateHash | None = None
        self._stored_version: int | None = None  # of the checksum in the state from which the app has begun
        self._has_replied = False
        self._replayed = range(0)  # the entries from before the start that only the log can confirm
        self.differing_index = 0
        self.expected: StateHash | None = None

    def begin(self, cluster_state: ClusterState, index: int) -> None:
        """Continue with the state after this entry, and restart its checksum if it has none of the app's version."""
        replies = cluster_state.replies
        self._stored_version = None if replies is None else replies.version
        if cluster_state.rules.summed_replies and (replies is None or replies.version != self._version):
            cluster_state.replies = ReplyChecksum(self._version, index)
        self._reported_value = 0

    def resume(
        self, record: ReplyRecord, applied_index: int, last_index: int, term_at: Callable[[int], int | None]
    ) -> None:
        """Take over the record of the node, and expect its newest hash that the log leads to.

        applied_index: the last entry in the app's state. last_index: the last entry that has to be compared.
        """
        self.record = record
        self.expected = record.find_newest(applied_index, last_index, term_at)
        self._replayed = range((self.expected.index if self.expected else applied_index) + 1, last_index + 1)

    def forget(self) -> None:
        """Drop what the node has recorded, as the state of another node has replaced its own."""
        self.expected = None
        self.record.clear()

    def after_batch(self, cluster_state: ClusterState, last_entry: EntryId) -> None:
        """Note the checksum for the record, or compare it during the replay. Raises ClassEdited."""
        replies = cluster_state.replies
        self._has_replied |= replies is not None and bool(replies.added)
        hash = b"" if replies is None else replies.hash
        if (expected := self.expected) is not None:
            if last_entry.index < expected.index:
                return
            if last_entry.index == expected.index:
                self.compare(cluster_state, expected)
            self.expected = None
        if replies is not None:
            self.record.note(last_entry, hash)
            if replies.value != self._reported_value:
                self._reported_value, self._unreported = replies.value, StateHash(last_entry.index, hash)

    def before_answers(self) -> None:
        """Write the record, and report the checksum to the core."""
        self.record.write()
        if self._unreported is not None:
            self._links.events.replies_given(self._unreported)
            self._unreported = None

    def check_restore(self, cluster_state: ClusterState, first_run: StateHash) -> None:
        """Like compare(), but also raise if commands were applied whose replies can't be compared."""
        versions = {self._stored_version, version_in(first_run.hash)} - {None, self._version}
        if versions and self._has_replied:
            found = f"the app {self._name!r} has state_hash_version {self._version}"
            self._refuse(
                f"{found}, and can't be compared with the first run of the commands up to entry {first_run.index},"
                f" which had version {versions.pop()}",
                RESTORE_ADVICE,
            )
        self.compare(cluster_state, first_run)

    def compare(self, cluster_state: ClusterState, first_run: StateHash) -> None:
        """Raise ClassEdited unless the state after an entry has the checksum of the first run, or another method."""
        if cluster_state.replies is not None and first_run.contradicts(StateHash(0, cluster_state.replies.hash)):
            self.refuse_edit(first_run.index)

    def check(self, cluster_state: ClusterState, check: StateCheck, index: int) -> bool:
        """Apply the check at this index. Return whether it proves that the state is wrong. Raises ClassEdited."""
        replies, agreed = cluster_state.replies, check.agreed
        if replies is None:
            return False
        own = next((one for one in replies.checked if agreed is not None and one.index == agreed.index), None)
        if own is not None and agreed is not None and own.contradicts(agreed):
            self.differing_index = self.differing_index or agreed.index
            if agreed.index in self._replayed:
                self.refuse_edit(agreed.index)
            elif agreed.full and self.expected is None:
                return True
        if check.full:
            replies = cluster_state.replies = ReplyChecksum(self._version, index)
        self._links.events.replies_checked(replies.note_check(index))
        return False

    def refuse_edit(self, index: int) -> None:
        """Raise ClassEdited for other replies up to this entry, unless the operator has accepted them."""
        self._refuse(
            f"the app {self._name!r} gives other replies to the commands up to entry {index} than in their first run,"
            " so its code was edited or is not deterministic",
            RESTORE_ADVICE if self._links.cluster is None else START_ADVICE,
        )

    def _refuse(self, found: str, advice: str) -> None:
        if not are_edits_accepted(self._name):
            raise ClassEdited(
                f"{found}. Nothing was changed. {advice}. To accept the other results, set {VARIABLE}={self._name} once"
            )
        log.warning("%s, which %s accepts", found, VARIABLE)
