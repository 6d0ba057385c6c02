"""CostlyEntries: finds and makes the verdicts about costly commands (replicated/costly_commands.py)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from geraft.common.logs import Logger
from geraft.core.entries import INDEX_MAX, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.replicated.costly_commands import CostlyCommand, Exhausted, LeaderFirst
from geraft.replicated.encoding import Verdict, decode_verdict
from geraft.replicated.sessions import SessionTable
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
"""Interval at which a leader proposes its verdict again. Raft refuses proposals during a transfer of leadership."""


class ClusterView(NamedTuple):
    """What CostlyEntries needs of its node. Any thread.

    committed_index: returns the last committed entry that the log store holds. is_leader: whether this node leads.
    propose: appends a verdict if this node leads.
    """

    committed_index: Callable[[], int]
    is_leader: Callable[[], bool]
    propose: Callable[[Verdict], None]


class CostlyEntries(LeaderFirst):
    """Applies costly commands as the log's verdicts say. For the applier's thread.

    cluster: None for a replay, which accepts commands without a verdict. pause: waits for some seconds, and returns a
    snapshot of the leader if one was fetched meanwhile. Raises if the node stops.
    """

    def __init__(
        self, storage: RaftStorage, cluster: ClusterView | None, pause: Callable[[float], Snapshot | None]
    ) -> None:
        self._storage = storage
        self._cluster = cluster
        self._pause = pause
        self._index = 0  # the entry whose verdict was searched last
        self._searched_index = 0  # last entry in which it was searched
        self._verdict: bool | None = None

    @property
    def leads(self) -> bool:
        return self._cluster is not None and self._cluster.is_leader()

    def is_refused(self, index: int) -> bool:
        """Whether the log refuses the entry that was applied last."""
        return self._index == index and self._verdict is False

    def accept(self, index: int) -> bool:
        return self._decide(Verdict(index, accepted=True))

    def apply(self, costly: CostlyCommand, index: int, process: Callable[[], Any]) -> Any:
        """Apply or refuse the command of the entry at index and return the answer. Blocks until there is a verdict.

        process: calls process_write again.
        """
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
                self._decide(Verdict(index, accepted=False))
        return costly.apply() if verdict else costly.refuse()

    def _decide(self, proposed: Verdict) -> bool:
        """Have the log decide about an entry: propose a verdict while this node leads, and return the first one."""
        proposed_at, seconds = -REPEAT_SECONDS, POLL_SECONDS
        while (verdict := self._find(proposed.entry_index)) is None:
            assert self._cluster is not None, "a replay finds a verdict"
            now = monotonic()
            if now - proposed_at >= REPEAT_SECONDS and self.leads:
                proposed_at = now
                self._cluster.propose(proposed)
            self._wait(proposed.entry_index, seconds)
            seconds = min(2 * seconds, POLL_SECONDS_MAX)
        return verdict

    def _find(self, index: int) -> bool | None:
        """Return the first committed verdict about the entry; None if there is none yet."""
        if self._index != index:
            self._index, self._searched_index, self._verdict = index, index, None
        committed_index = INDEX_MAX if self._cluster is None else self._cluster.committed_index()
        while self._verdict is None and self._searched_index < committed_index:
            batches = read_log(self._storage, self._searched_index + 1, committed_index, READ_BYTES)
            if not batches:
                break  # the log ends here, or was compacted
            for batch in batches:
                if batch.kind is EntryKind.VERDICT and self._verdict is None:
                    verdicts = map(decode_verdict, batch.commands)
                    self._verdict = next((accepted for about, accepted in verdicts if about == index), None)
            self._searched_index = batches[-1].last_index
        if self._verdict is None and self._cluster is None:
            self._verdict = True
        return self._verdict

    def _wait(self, index: int, seconds: float) -> None:
        """Wait for further entries. The leader may have compacted the verdict: then it sends a snapshot, which says
        whether the entry was refused."""
        snapshot = self._pause(seconds)
        if snapshot is not None and snapshot.index >= index and self._verdict is None:
            self._verdict = index not in SessionTable.decode(snapshot.sessions).refused
