"""Replication progress of one follower, as its leader tracks it, and its flow control (Raft dissertation 10.2.2)."""

from __future__ import annotations

import math
from collections import deque
from enum import Enum

from geraft.core.snapshots import Snapshot

UNAPPLIED_MAX = 10_000
"""Maximum number of committed entries that a server's app may have left to apply while the server counts as ready to
lead."""


class ReplicationState(Enum):
    PROBE = "probe"
    """The last common entry is unknown: the leader sends one empty append at a time."""
    PIPELINE = "pipeline"
    """The leader sends each batch at once, up to the limit of unacknowledged messages."""
    LOAD = "load"
    """The leader waits for its store to read older entries."""
    SNAPSHOT = "snapshot"
    """The leader's log no longer has the next entry: the follower has to install a snapshot."""


class FollowerProgress:
    """Replication progress of one follower.

    next_index: the index of the next entry to send.
    match_index: the index up to which the follower is known to hold all entries.
    attempt: a counter that rises each time the leader treats its messages in flight as lost, and starts over.
    Rejections of messages with a lower number are ignored.
    loading_index: in state LOAD, the first entry that is being read from the store.
    offered: the snapshot that was offered to the follower. It stays set until the follower has reached the leader's
    newest snapshot.
    """

    __slots__ = (
        "acked_round",
        "applied_index",
        "attempt",
        "cannot_call",
        "disk_space",
        "heard_at_seconds",
        "inflight",
        "inflight_bytes",
        "loading_index",
        "match_index",
        "moved_at_seconds",
        "next_index",
        "offered",
        "state",
        "lease_until_seconds",
        "priority",
        "starved",
    )

    def __init__(self, *, next_index: int, now_seconds: float) -> None:
        self.next_index = next_index
        self.match_index = 0
        self.state = ReplicationState.PROBE
        self.attempt = 1
        self.loading_index = 0
        self.inflight: deque[tuple[int, int]] = deque()  # (last index, bytes) of each message in flight
        self.inflight_bytes = 0
        self.heard_at_seconds = now_seconds
        self.moved_at_seconds = now_seconds  # when a probe was sent, or the oldest message in flight was acknowledged
        self.acked_round = 0
        self.applied_index = 0  # the last entry that its app has applied, by its last reply
        self.lease_until_seconds = -math.inf  # the end of the lease that it has granted, by our clock
        self.priority = 0  # by its last reply
        self.starved = False  # by its last reply
        self.cannot_call = False  # by its last reply
        self.disk_space = 0, 0, 0, 0, 0  # by its last reply
        self.offered: Snapshot | None = None

    def is_ready(self, commit_index: int) -> bool:
        """Return whether the follower's app is close enough to the leader's commit_index to serve callers soon after
        an election."""
        return commit_index - self.applied_index <= UNAPPLIED_MAX

    def sent(self, last_index: int, size_bytes: int, now_seconds: float) -> None:
        """Record a message in flight, and advance next_index past its entries."""
        if not self.inflight:
            self.moved_at_seconds = now_seconds
        self.inflight.append((last_index, size_bytes))
        self.inflight_bytes += size_bytes
        self.next_index = last_index + 1

    def acknowledged(self, match_index: int, now_seconds: float) -> None:
        """Record that the follower holds all entries up to match_index, and remove their messages from the window."""
        self.match_index = max(self.match_index, match_index)
        inflight = self.inflight
        while inflight and inflight[0][0] <= match_index:
            self.inflight_bytes -= inflight.popleft()[1]
            self.moved_at_seconds = now_seconds
        self.next_index = max(self.next_index, self.match_index + 1)

    def probe_from(self, next_index: int) -> None:
        """Discard the record of messages in flight, and probe whether the logs agree before next_index."""
        self.state = ReplicationState.PROBE
        self.attempt += 1
        self.next_index = max(next_index, self.match_index + 1)
        self.inflight.clear()
        self.inflight_bytes = 0

    def await_snapshot_install(self, snapshot: Snapshot, now_seconds: float) -> None:
        """Send no entries until the follower has installed the snapshot."""
        self.probe_from(self.next_index)
        self.state = ReplicationState.SNAPSHOT
        self.offered = snapshot
        self.moved_at_seconds = now_seconds
