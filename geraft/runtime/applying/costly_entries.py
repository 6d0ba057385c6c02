"""CostlyEntries: applies a command that may exhaust a node's time or memory only if the leader accepts it. The leader
proposes its decision as a log entry (the verdict), and every node looks for that entry in the log.

replicated/costly_commands.py describes the protocol.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geraft.common.logs import Logger
from geraft.core.entries import INDEX_MAX, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.costly_commands import CostlyCommand, Exhausted, LeaderFirst
from geraft.replicated.encoding import EntryVerdict, decode_verdict
from geraft.runtime.applying.callbacks import ClusterAccess, NodeLinks
from geraft.runtime.log_io import read_log
from geraft.storage.base import RaftStorage
from geraft.threads.native import monotonic

log = Logger(__name__)

READ_BYTES = 4 * 1024 * 1024
"""Bytes read from the log at a time."""
POLL_SECONDS = 0.001
"""First interval between two searches of the log. It doubles up to POLL_SECONDS_MAX."""
POLL_SECONDS_MAX = 0.02
REPEAT_SECONDS = 1.0
"""Interval at which a leader repeats the proposal of its verdict. A proposal may have been refused, for example
during a transfer of leadership."""
ASK_SECONDS = 0.1
"""Interval at which a node that waits for a verdict asks the leader whether it has applied the entry."""


class CostlyEntries(LeaderFirst):
    """Applies or refuses costly commands according to their verdicts in the log. Use it only on the applier's
    thread.

    pause: a function that sleeps for the given seconds. It returns a snapshot if one was fetched from the leader
    meanwhile, and raises if the node stops.
    """

    def __init__(self, storage: RaftStorage, links: NodeLinks, pause: Callable[[float], Snapshot | None]) -> None:
        self._storage = storage
        self._links = links
        self._pause = pause
        self._index = 0  # the entry whose verdict was searched last
        self._verdict: bool | None = None
        self._searched_index = 0  # last entry of the log that was searched
        self._found: dict[int, bool] = {}  # first verdicts about later entries, by index
        self.snapshot_index = 0
        """Index of the last snapshot that was fetched from the leader while the applier waited for a verdict."""
        self._refused_in_snapshot: tuple[int, ...] = ()
        self._leader_progress = 0, 0  # as in ClusterAccess.ask_leader; set by any thread
        self._asked_at = 0.0

    @property
    def cluster(self) -> ClusterAccess | None:
        """The access to the running node. It is None in a replay, where a command without a verdict is accepted."""
        return self._links.cluster

    @property
    def leads(self) -> bool:
        return self.cluster is not None and self.cluster.is_leader()

    def accept(self, index: int) -> bool:
        return self._decide(EntryVerdict(index, accepted=True))

    def propose_refusal(self, index: int) -> None:
        if self.cluster is not None:
            self.cluster.propose(EntryVerdict(index, accepted=False))

    def apply(self, costly: CostlyCommand, index: int, process: Callable[[], Any], cluster_state: ClusterState) -> Any:
        """Apply or refuse the command of the entry at index and return the answer. Blocks until there is a verdict.

        process: calls process_write again.
        cluster_state: the state in which a refusal is noted.
        """
        answer = self._follow_verdict(costly, index, process)
        is_refused = self._index == index and self._verdict is False
        if is_refused:
            cluster_state.refuse(index)
        return answer

    def _follow_verdict(self, costly: CostlyCommand, index: int, process: Callable[[], Any]) -> Any:
        seconds = POLL_SECONDS
        while (verdict := self._find(index)) is None:
            if not self.leads:
                self._wait(index, seconds)
                seconds = min(2 * seconds, POLL_SECONDS_MAX)
                continue
            try:
                return costly.attempt() if costly.is_certain else process()
            except CostlyCommand as again:
                costly = again
            except Exhausted as error:
                log.warning("entry %d is refused on all nodes: %s", index, error)
                self._decide(EntryVerdict(index, accepted=False))
        return costly.apply() if verdict else costly.refuse()

    def _decide(self, proposed: EntryVerdict) -> bool:
        """Block until the log has a verdict about the entry, and return whether the first such verdict accepts the
        entry.

        While this node leads, it proposes the verdict `proposed`.
        """
        proposed_at = -REPEAT_SECONDS
        seconds = POLL_SECONDS
        while (verdict := self._find(proposed.entry_index)) is None:
            assert self.cluster is not None, "a replay finds a verdict"
            now = monotonic()
            if now - proposed_at >= REPEAT_SECONDS and self.leads:
                proposed_at = now
                self.cluster.propose(proposed)
            self._wait(proposed.entry_index, seconds)
            seconds = min(2 * seconds, POLL_SECONDS_MAX)
        return verdict

    def _find(self, index: int) -> bool | None:
        """Return whether the entry is accepted; None if that is not known yet."""
        if self._index != index:
            if index < self._index:
                self._searched_index = 0
                self._found = {}
            self._index = index
            self._verdict = None
            self._asked_at = monotonic()
        if self._verdict is None:
            self._verdict = self._search_log(index)
        if self._verdict is None:
            self._verdict = self._infer(index)
        return self._verdict

    def _search_log(self, index: int) -> bool | None:
        """Return whether the first committed verdict about the entry accepts it; None if there is no verdict yet.

        Verdicts about later entries are remembered, so that each part of the log is read only once.
        """
        committed_index = INDEX_MAX if self.cluster is None else self.cluster.committed_index()
        if self._searched_index <= index:
            self._searched_index = index
            self._found = {}
        while index not in self._found and self._searched_index < committed_index:
            batches = read_log(self._storage, self._searched_index + 1, committed_index, READ_BYTES)
            if not batches:
                break  # the log ends here, or was compacted
            self._found = {about: accepted for about, accepted in self._found.items() if about >= index}
            for batch in batches:
                if batch.kind is EntryKind.VERDICT:
                    for about, accepted in map(decode_verdict, batch.commands):
                        self._found.setdefault(about, accepted)
            self._searched_index = batches[-1].last_index
        return self._found.get(index)

    def _infer(self, index: int) -> bool | None:
        """Infer whether an entry is accepted when no verdict about it was found in the log; None if that is not
        possible.

        If a fetched snapshot includes the entry, the snapshot may have replaced the verdict. The snapshot's list of
        refused entries then decides.

        Otherwise the leader's progress decides. A leader moves past a refused entry only after the verdict is
        committed, and its log has all committed entries. So if the leader has applied an entry while its log had no
        verdict about it, the entry is accepted.
        """
        if index <= self.snapshot_index:
            return index not in self._refused_in_snapshot
        applied_index, last_index = self._leader_progress
        if self.cluster is None or (index <= applied_index and last_index <= self._searched_index):
            return True
        return None

    def _wait(self, index: int, seconds: float) -> None:
        """Wait for further entries, a snapshot, or the leader's progress."""
        assert self.cluster is not None, "a replay finds a verdict"
        # An answer that covers the entry is kept for a while, so that this node's log can reach the end that it names.
        interval_seconds = REPEAT_SECONDS if index <= self._leader_progress[0] else ASK_SECONDS
        if monotonic() - self._asked_at >= interval_seconds and not self.leads:
            self._asked_at = monotonic()
            self.cluster.ask_leader(self._take_progress)
        if (snapshot := self._pause(seconds)) is not None:
            self.snapshot_index = snapshot.index
            self._refused_in_snapshot = ClusterState.decode(snapshot.sessions).refused

    def _take_progress(self, applied_index: int, last_index: int) -> None:
        self._leader_progress = applied_index, last_index
