"""ClaimHandle: the common part of locks, semaphores, elections, parties and barriers: acquire, wait and release."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import TracebackType
from typing import Any, ClassVar, Self

import gevent

from geraft.calls.timeouts import Deadline
from geraft.client.outages import LongWithoutLeader
from geraft.client.retry import retry_until
from geraft.common.time_limits import time_limits
from geraft.errors import DiskFull, LeaseLost, NodeStopped, NothingHappened, OutcomeUnknown
from geraft.objects.link import ON_LEADER
from geraft.structures.base.handle import StructureHandle, call_store, checked_seconds, without_stale_reads
from geraft.structures.base.state import StructureState
from geraft.structures.coordination.block_exit import BlockExit, BlockExitCall, pending, pending_exit
from geraft.structures.coordination.claim_state import ClaimCommands, claim_topic
from geraft.structures.coordination.lease_renewer import Lease, LeaseRenewer, Token, renewer_of
from geraft.structures.coordination.lease_state import WAITING, ClaimStatus
from geraft.threads.native import monotonic
from geraft.watches.notifications import wait_for

LEASE_SECONDS = 15.0
"""How long the claims of a process remain held after its death."""
LOOK_SECONDS = 1.0
"""Time limit of each query that a waiting caller sends. The limit is short so that the caller's own timeout is also
respected while the cluster has no leader."""
RELEASE_SECONDS = 5.0
"""How long release() waits for the cluster. After that time, a background thread completes the release."""


class ClaimHandle(StructureHandle[ClaimCommands]):
    """The base class of locks and other structures that a caller acquires and releases. The caller's right to the
    structure, called a claim lease, expires unless it is renewed. A thread of this process renews it.

    Within a process, objects with the same name share what they hold, if they come from the same Structures object. For
    example, you can acquire a lock through one Lock object, and release it through another.
    """

    exclusive: ClassVar[bool] = True
    """Whether only one holder is allowed at a time."""
    thread_bound: ClassVar[bool] = False
    """Whether only the thread that acquired a claim may release it."""
    retakes_lost_place: ClassVar[bool] = True
    """Whether a waiting caller queues again if the claim lease of its waiting claim has expired."""
    may_read_stale: ClassVar[bool] = False
    """Whether this kind of structure allows the consistency "stale", which reads a copy that may be out of date. Locks
    do not allow it, because a held lock could seem free in such a copy.
    """
    not_held: ClassVar[str] = ""
    """The error message for a release() without a held claim, if the corresponding class in `threading` defines one."""
    limit = 0
    """The maximum number of holders, as sent to the nodes."""

    def __init__(self, store: ClaimCommands, name: str, *, lease_seconds: float = LEASE_SECONDS) -> None:
        super().__init__(store if self.may_read_stale else without_stale_reads(store), name)
        self.lease_seconds = checked_seconds(lease_seconds, "lease_seconds")

    @property
    def token(self) -> Token:
        """The caller's fencing token, a value that is higher for each later holder. Raises LeaseLost if the caller may
        no longer be a holder.
        """
        lease = self._lease()
        lease.check()
        assert lease.token is not None
        return lease.token

    @property
    def lost(self) -> bool:
        """Whether the caller may have lost a lock or similar structure that it has acquired and not yet released."""
        lease = self._own()
        return lease is not None and not lease.holds

    def check(self) -> None:
        """Raise LeaseLost if the caller may have lost the lock or similar structure. Raises RuntimeError if the caller
        has not acquired it. Does not block.

        During a long task, call this method before each step that must not run concurrently with another holder.
        """
        self._lease().check()

    def acquire(self) -> bool:
        """Block until the caller holds the lock or similar structure."""
        return self._take(None)

    def release(self) -> None:
        """Release the lock or similar structure. This undoes the latest acquire() of this thread.

        If this thread has acquired nothing, the method undoes an acquire() of another thread in the process. An RLock
        does not allow that. Raises RuntimeError if there is nothing to release, and LeaseLost if the caller had already
        lost the lock or similar structure. The release takes place even if a signal handler raises during the call, for
        example at a task's time limit.
        """
        lease: Lease | None = None
        depth: int | None = None
        try:
            lease = self._own()
            if lease is not None:
                depth = lease.depth - 1
                lease.depth = depth
                if not depth:
                    self._give_back(lease)
        except BaseException:
            lease = lease or self._own()
            if lease is not None:
                lease.depth = lease.depth - 1 if depth is None else depth
                if not lease.depth:
                    self._renewer.end(lease)
            raise
        if lease is None:
            raise RuntimeError(self.not_held or f"this process does not hold the {self.kind} {self.name!r}")

    def __enter__(self) -> Self:
        self.acquire()
        pending.end = None
        return self

    __exit__ = BlockExit()

    def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the claim at the end of a with block. Raises LeaseLost if the lease had ended, unless the block
        itself raised.
        """
        try:
            self.release()
        except RuntimeError:  # includes LeaseLost; in a forked child nothing is held
            if error is None:
                raise

    # For subclasses

    @property
    def _renewer(self) -> LeaseRenewer:
        return renewer_of(self.store)

    def _leases(self) -> list[Lease]:
        """Return the leases that this process holds on this structure, the latest first."""
        return self._renewer.of(self.kind, self.name, self.exclusive)

    def _releasable_leases(self) -> list[Lease]:
        """Return the leases that this thread or greenlet may release: first its own leases, then the leases of other
        threads.

        Within each group, the most recently acquired lease comes first.
        """
        leases = self._leases()
        if len(leases) < 2 and not self.thread_bound:
            return leases
        caller = gevent.getcurrent()
        own = [one for one in leases if one.owner is caller]
        return own if self.thread_bound else own + [one for one in leases if one.owner is not caller]

    def _own(self) -> Lease | None:
        """Return the lease that release would end; None if there is none."""
        return next(iter(self._releasable_leases()), None)

    def _keep_past_blocks(self) -> None:
        """Detach this thread's leases from their `with` blocks, so that the leases are renewed until release().

        The end of a block releases the most recently acquired lease. If the thread acquires again inside the block, the
        block's own lease may therefore have to outlive the block. Does nothing if the thread is just entering a `with`
        block.
        """
        if pending_exit(self) is None:
            for lease in self._leases():
                if lease.owner is gevent.getcurrent():
                    lease.holder = None

    def _lease(self) -> Lease:
        lease = self._own()
        if lease is None:
            raise RuntimeError(f"this process does not hold the {self.kind} {self.name!r}")
        return lease

    def _take(self, deadline: float | None, about: Any = None) -> bool:
        """Acquire a claim; return whether it was granted before the deadline.

        deadline: the time at which to give up. None means no limit, and 0 means not to wait for other holders.
        """
        block = pending_exit(self)
        claim = b""
        while True:
            lease = Lease(self.kind, self.name, self.lease_seconds, self.exclusive, self)
            lease.claim = claim or lease.claim  # a new claim would queue behind the existing one
            try:  # includes the return, as a signal handler may raise anywhere, and the claim would stay held
                found = self._claim(lease, deadline, about, block)
                if found is not None:
                    return found
                if not self.retakes_lost_place:
                    self._renewer.end(lease)
                    return False
                self._renewer.forget(lease)
                claim = lease.claim
            except BaseException as error:
                self._renewer.end_failed([lease], error)
                raise

    def _claim(self, lease: Lease, deadline: float | None, about: Any, block: BlockExitCall | None) -> bool | None:
        """Make one attempt to acquire a claim; return whether it was granted.

        Returns None if the claim's lease expired during the wait. The caller then has to try again.
        """
        wait = deadline is None or deadline > monotonic()

        def claim() -> None:
            asked_at = monotonic()
            parts = (self.kind, self.name, lease.claim, lease.seconds, self.exclusive, self.limit, wait, about)
            lease.renewed(asked_at, call_store(self.store.claim, *parts))

        retry_idempotent(claim, answer_deadline(self.store, deadline))
        if lease.gone:
            return False
        self._renewer.add(lease, block)
        if lease.token is not None:
            return True if lease.holds else None  # the answer may have come after the lease had ended
        # The leader wakes this caller, so it has to answer as well: the node in this directory may lag.
        store = self.store
        if self.retakes_lost_place:
            store = store.with_options(consistency=ON_LEADER, timeout_seconds=LOOK_SECONDS)

        def look() -> bool | None:
            if lease.token is None and not lease.gone:
                status = call_store(store.claim_standing, lease.name, lease.claim)
                if len(status) == 2:
                    lease.token = Token(*status)
                elif status != WAITING:
                    lease.gone = True
            return True if lease.token is not None or lease.gone else None

        if not wait_for(look, claim_topic(lease.name, lease.claim), deadline, self.store):
            try:
                status = call_store(self.store.claim_end, lease.name, lease.claim, True)
            except NothingHappened, OutcomeUnknown:
                status = []
            if len(status) < 2:
                self._renewer.end(lease)
                return False
            lease.token = Token(*status)  # it was granted at the last moment
        return True if lease.holds else None

    def _give_back(self, lease: Lease) -> None:
        """Stop renewing the lease, and end its claim.

        Raises LeaseLost if the lease had already ended. If this method raises any exception, the caller has to end the
        lease in the background.
        """
        self._renewer.forget(lease)
        lease.check()
        self._end_claim(lease)

    def _end_claim(self, lease: Lease) -> None:
        """End the claim, in the background if the cluster does not answer. Raises LeaseLost if it had ended before."""
        attempts = 0

        def end() -> ClaimStatus:
            nonlocal attempts
            attempts += 1
            return call_store(self.store.claim_end, lease.name, lease.claim, False)

        try:
            status = retry_idempotent(end, monotonic() + RELEASE_SECONDS)
        except NothingHappened, OutcomeUnknown:
            self._renewer.end(lease)
            return
        if not status and attempts == 1:  # a repeated attempt may find the claim ended by an earlier one
            raise LeaseLost(
                f"the {self.kind} {self.name!r} was lost before it was released: its lease ended, or it was deleted"
            )


def retry_idempotent[R](attempt: Callable[[], R], deadline: float) -> R:
    """Call `attempt` until its outcome is known, or the deadline has passed. For commands that are safe to repeat."""
    began_at = monotonic()

    def may_retry(error: BaseException) -> bool:
        if isinstance(error, LongWithoutLeader):  # only a caller that chose to wait longer than a call goes on
            return deadline > began_at + error.timeout_seconds
        return isinstance(error, NothingHappened | OutcomeUnknown) and not isinstance(error, NodeStopped | DiskFull)

    return retry_until(deadline, attempt, may_retry)


def answer_deadline(store: StructureState, deadline: float | None) -> float:
    """Return the deadline for the cluster's answers during an acquire.

    deadline: the time until which the caller waits for other holders.

    Even a non-blocking caller waits for the cluster for the usual time limit of a call, because the election of a new
    leader takes a second or two.
    """
    return math.inf if deadline is None else max(deadline, monotonic() + call_seconds(store))


def call_seconds(store: StructureState) -> float:
    """Return the time limit of the store's calls."""
    link = store._geraft_link_or_none()
    return time_limits.call_seconds if link is None else link.call_seconds


def with_deadline[Commands: StructureState](store: Commands, deadline: float | None) -> Commands:
    """Return the store with a shorter time limit for its calls, if the deadline is near."""
    left_seconds = time_limits.call_seconds if not deadline else deadline - monotonic()
    return (
        store
        if left_seconds >= time_limits.call_seconds
        else store.with_options(timeout_seconds=max(left_seconds, 0.01))
    )


def deadline_after(timeout_seconds: float | None) -> float | None:
    """Convert a timeout in seconds to a deadline.

    None (no limit) and 0 (do not wait for other holders) are returned unchanged. With 0, the caller still waits for the
    cluster's answer.
    """
    return Deadline.after(timeout_seconds) if timeout_seconds else timeout_seconds
