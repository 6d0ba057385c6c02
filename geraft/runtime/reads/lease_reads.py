"""LeaseReads: answers reads under the node's read lease, and keeps that lease while the node has such reads."""

from __future__ import annotations

from collections.abc import Callable

from geraft.calls.requests import Call, Consistency
from geraft.core.events import ReadLeaseWanted
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.runtime.reads.lease_publisher import LeasePublisher


class LeaseReads:
    """The reads with the consistency "lease". Use it only in the node loop, unless a member states otherwise.

    is_allowed: a function that returns whether this node may hold read leases. Any thread may call it. While the node
    may not, no read is counted.
    run_off_hub: a function that runs its argument on a thread that may block.
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        publisher: LeasePublisher,
        *,
        is_allowed: Callable[[], bool],
        run_off_hub: Callable[[Callable[[], None]], None],
    ) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._callers = callers
        self.publisher = publisher
        self.is_allowed = is_allowed
        self._run_off_hub = run_off_hub
        self.inline_count = 0
        """Reads under a lease in their callers' threads. These add to it without a lock, so it may miss some."""
        self.asked_count = 0
        """Reads that this node could not answer under a read lease. Any thread may read it."""
        self._queued_count = 0
        self._count_at_tick = 0

    @property
    def local_count(self) -> int:
        """The reads that were answered under the lease, without a message to another member. Any thread."""
        return self.inline_count + self._queued_count + self.publisher.file_read_count

    def take(self, calls: list[Call]) -> list[Call]:
        """Start the lease reads that the read lease covers, and return the other calls, which the leader answers.

        No lease read waits for a follower's app, as that app may be slow or hang.
        """
        raft = self._raft
        leads = raft.leadership is not None
        leased = [call for call in calls if call.consistency is Consistency.LEASE and (leads or not call.forwarded)]
        if not leased or not self.is_allowed():
            return calls
        self._want_lease()
        until_seconds, read_index = self.publisher.view
        is_reached = leads or read_index <= raft.last_applied
        if is_reached and self._driver.clock() < until_seconds:
            self._queued_count += len(leased)
            for call in leased:
                self._callers.reads.wait_for(read_index, call)
            taken = set(leased)
            return [call for call in calls if call not in taken]
        self.asked_count += len(leased)
        return calls

    def tick(self) -> None:
        """Take or keep the lease if there were lease reads since the last tick that the node loop has not seen."""
        count = self.local_count
        if count != self._count_at_tick:
            self._count_at_tick = count
            self._want_lease()

    def _want_lease(self) -> None:
        if self._driver.before_effects is None:  # a node without lease reads does no work for them
            self._driver.before_effects = self.publisher.publish
            self._run_off_hub(self.publisher.start_sharing)
        self._driver.step(ReadLeaseWanted())
