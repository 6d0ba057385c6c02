"""LeaseReads: answers reads under the node's read lease, and keeps that lease while the node has such reads."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from geraft.calls.requests import Call, CallKind, Consistency, InlineRead, LeasePath
from geraft.core.events import ReadLeaseWanted
from geraft.errors import ReadTimeout
from geraft.runtime.applying.applier import Applier
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.runtime.reads.lease_publisher import LeasePublisher, ReadLeaseView
from geraft.runtime.reads.passing_reads import PassingReads, ReadPast
from geraft.runtime.reads.read_workers import ReadWorkers
from geraft.runtime.reads.sole_voter import SoleVoterPublisher
from geraft.threads.inbox import Inbox
from geraft.threads.waiters import fail


class LeaseReads:
    """The reads with the consistency "lease". Use it only in the node loop, unless a member states otherwise.

    is_allowed: a function that returns whether this node may hold read leases. Any thread may call it. While the node
    may not, no read is counted.
    read_past: the function of the app that answers a read in spite of pending entries; None if it has none.
    has_workers: whether other processes may read the app's files, and so can use the record of a sole voter.
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        publisher: LeasePublisher,
        inbox: Inbox,
        applier: Applier,
        readers: ReadWorkers,
        *,
        is_allowed: Callable[[], bool],
        read_past: ReadPast | None,
        has_workers: bool = False,
    ) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._callers = callers
        self.publisher = publisher
        self.sole_voter = SoleVoterPublisher(driver.raft, publisher)
        self._has_workers = has_workers
        self._shows_lease = self._shows_sole_voter = self._is_sharing = False
        self.is_allowed = is_allowed
        self._inbox = inbox
        self._applier = applier
        self._readers = readers
        self._read_past = read_past
        self.counts = {LeasePath.LOCAL: 0, LeasePath.ASKED: 0}
        """The number of reads on each path. Several threads add to it without a lock, so it may miss some."""
        self._passing: list[PassingReads] = []  # queued since the last tick
        self._passing_before: list[PassingReads] = []  # queued between the last two ticks
        self._count_at_tick = 0

    @property
    def local_count(self) -> int:
        """The reads that were answered under the lease, without a message to another member. Any thread."""
        return self.counts[LeasePath.LOCAL] + self.publisher.file_read_count

    @property
    def asked_count(self) -> int:
        """The reads that had to ask the leader or a quorum. Any thread."""
        return self.counts[LeasePath.ASKED]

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
        until_seconds, read_index, tail = view = self.publisher.view
        has_lease = self._driver.clock() < until_seconds
        others = [call for call in calls if call.consistency is not Consistency.LEASE or (call.forwarded and not leads)]
        passing: list[Call] = []
        for call in leased:
            if has_lease and (leads or read_index <= raft.last_applied):
                # A client marks its calls as forwarded if it has looked for the leader itself.
                self._count(call, LeasePath.ASKED if call.forwarded else LeasePath.LOCAL)
                self._callers.reads.wait_for(read_index, call)
            elif has_lease and tail is not None and _may_try_passing(call):
                call.lease_path = LeasePath.PASSING
                passing.append(call)
            else:
                self._count(call, LeasePath.ASKED)
                others.append(call)
        if passing:
            reads = PassingReads(passing, partial(self.read_past, view), self._hand_back)
            self._passing.append(reads)
            self._readers.read_past(reads)
        return others

    def _count(self, call: Call, path: LeasePath) -> None:
        """Count a read, unless this node or the member that forwarded it has done so, or its caller will."""
        if call.lease_path not in self.counts:
            call.lease_path = path
            if call.is_call and not (call.caller is not None and call.caller.is_member):
                self.counts[path] += 1

    def read_past(self, view: ReadLeaseView, request: bytes) -> bytes | None:
        """Answer and count a read whose answer the pending entries can't change; otherwise return None.

        Runs wherever process_read may run, and raises the same errors.

        view: a lease that was valid at some time since the read began.
        """
        applier = self._applier
        if view.tail is None or self._read_past is None or applier.state_error:
            return None
        applied_index = min(applier.applied_index, view.read_index - 1)
        pending = view.tail.entries_after(applied_index, applier.cluster_state.time.generation)
        answer = None if pending is None else self._read_past(request, pending)
        if answer is not None:
            self.counts[LeasePath.LOCAL] += 1
        return answer

    def _hand_back(self, call: Call) -> None:
        """Return a read to the node loop. Any thread."""
        inbox = self._inbox
        inbox.put(call)
        if inbox.closed and inbox.take_back(call):
            fail([call], ReadTimeout("the node stopped during the read: ask another node"))

    def _take_back_late_reads(self) -> None:
        """Take back the reads that have found no reader thread for a whole tick, as the app may block all of them."""
        for reads in self._passing_before:
            self._callers.new_reads += reads.claim()
        self._passing_before, self._passing = self._passing, []

    def tick(self) -> None:
        """Take or keep the lease if there were lease reads since the last tick that the node loop has not seen."""
        self._take_back_late_reads()
        count = self.local_count
        if count != self._count_at_tick:
            self._count_at_tick = count
            self._want_lease()

    def _want_lease(self) -> None:
        self._shows_lease = True
        self._start_publishing(shares=True)
        self._driver.step(ReadLeaseWanted())

    def note_linearizable_read(self) -> None:
        """If this node is the only voter, show its commit index from the next step on, so later reads need not ask."""
        if not self._shows_sole_voter and self._raft.is_only_voter and self.is_allowed():
            self._shows_sole_voter = True
            self._start_publishing(shares=self._has_workers)

    def _start_publishing(self, *, shares: bool) -> None:
        self._driver.before_effects = self._publish  # a node without such reads does no work for them
        if shares and not self._is_sharing:
            self._is_sharing = True
            self._applier.queue.put(self.publisher.start_sharing)

    def _publish(self) -> None:
        if self._shows_lease:
            self.publisher.publish()
        if self._shows_sole_voter:
            self.sole_voter.publish()
            self._shows_sole_voter = self.sole_voter.commit_index is not None


def _may_try_passing(call: Call) -> bool:
    """Return whether no thread has tried to pass the pending entries for this read. The caller of an InlineRead has."""
    return call.kind is CallKind.READ and call.lease_path is None and type(call) is not InlineRead
