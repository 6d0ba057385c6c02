"""LeaseRenewer: a thread that renews the leases of this process in a cluster, and reports lost ones."""

from __future__ import annotations

import os
from _queue import Empty, SimpleQueue
from collections import Counter
from collections.abc import Iterable
from math import inf
from typing import Any, NamedTuple
from weakref import ref

import gevent

from geraft import signals
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.errors import (
    AccessDenied,
    ConfigError,
    FeatureLevelTooLow,
    GeraftError,
    LeaseLost,
    NodeForked,
    NodeStopped,
    NothingHappened,
    OutcomeUnknown,
)
from geraft.structures.coordination.group_renewals import GROUP_CLAIMS_MIN, RenewedGroup
from geraft.structures.coordination.lease_groups import NamedClaim
from geraft.structures.coordination.lease_state import BROKEN, GONE, WAITING, ClaimStatus, LeaseCommands
from geraft.structures.queueing.queue_state import QueueState
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend, user_code_backend
from geraft.threads.native import fork_generation, fork_lock, monotonic, native_rlock, start_native_thread
from geraft.threads.waiters import Waiter, finish

log = Logger(__name__)

CLOCK_DRIFT_MAX = 0.1
"""Maximum relative difference in speed between the clocks of two machines, as in Config."""
SAFE_FRACTION = (1 - CLOCK_DRIFT_MAX) / (1 + CLOCK_DRIFT_MAX)
"""The fraction of a lease's duration during which its holder can rely on it, even if the holder's clock is slow and the
cluster's is fast.
"""
RENEWALS_PER_LEASE = 3
"""How often a lease is renewed within its duration."""
CLAIM_BYTES = 12
IDLE_SECONDS = 5.0
"""How long the thread waits for another lease before it ends."""
ATTEMPT_SECONDS = 2.0
"""Time limit of one attempt to renew."""
END_AGAIN_SECONDS = 0.5
"""Pause before a retry, after an attempt to end the leases of queue messages has failed."""


class Token(NamedTuple):
    """A fencing token: each later holder of the same lock or message gets a higher token.

    A process may lose its lock without noticing, for example during a long pause. To protect another system from such a
    process, send the token with each write. Let that system refuse any token lower than the highest it has seen.
    """

    generation: int
    number: int


class Lease:
    """A claim in a cluster, and the time for which its holder can rely on it.

    asked_at: the time at which this process sent the request that the cluster acknowledged. The lease is counted from
    that time, on a clock that continues while the machine sleeps.
    """

    def __init__(
        self, kind: str, name: str, seconds: float, exclusive: bool, sender: object, claim: bytes = b""
    ) -> None:
        self.kind = kind
        self.exclusive = exclusive
        self.name = name
        self.seconds = seconds
        self.claim = claim or os.urandom(CLAIM_BYTES)
        self.owner = gevent.getcurrent()
        """The thread or greenlet that acquired it."""
        self.depth = 1
        """How many times the owner has acquired a reentrant lock."""
        self.sender = sender
        self.holder: ref[Any] | None = None
        """A weak reference to the object whose deletion ends the lease; None if there is no such object."""
        self.token: Token | None = None
        self.gone = False
        self.outlasts_outages = False
        """Whether renewals continue after the lease has expired on the local clock, until the cluster reports that
        it has ended.

        The lease may still be valid then, because log time stands still while several voters have no leader. Set this
        only if the holder is certain to end the lease itself. Other kinds of holders may rely on the lease expiring
        after they have got LeaseLost.
        """
        self.is_reported = False
        """Whether the signal lease_lost was sent since the lease was last valid."""
        self.ending: tuple[Any, ...] = ("claim_end",)
        """The command that ends the lease in the background: the command's name, then its arguments that follow the
        structure name and claim id."""
        self.renew_at = 0.0
        self._safe_until = 0.0
        self._forks = fork_generation()

    def renewed(self, asked_at: float, status: ClaimStatus, seconds: float = 0.0) -> None:
        """Record the cluster's answer to a request or renewal that was sent at `asked_at`.

        seconds: the duration that the cluster has granted; 0 for the usual duration of this lease.
        """
        if status in (GONE, BROKEN):
            self.gone = True
            return
        seconds = seconds or self.seconds
        self.renew_at = asked_at + seconds / RENEWALS_PER_LEASE
        self._safe_until = asked_at + seconds * SAFE_FRACTION
        if len(status) == 2:
            self.token = Token(*status)

    def granted(self, status: ClaimStatus, seconds: float) -> None:
        """Record that the waiting claim was granted.

        seconds: the duration of the lease from the next renewal on.
        """
        self.token, self.seconds = Token(*status), seconds

    @property
    def is_abandoned(self) -> bool:
        """Whether the `holder` object was deleted while the lease was still held. This happens if an exception
        prevents the release."""
        return self.holder is not None and self.holder() is None

    @property
    def holds(self) -> bool:
        """Whether the lease is certainly still valid. False in a forked child: the lease belongs to the parent."""
        return not self.gone and monotonic() < self._safe_until and self._forks == fork_generation()

    @property
    def seconds_left(self) -> float:
        return self._safe_until - monotonic()

    def check(self) -> None:
        """Raise LeaseLost if the lease may have ended."""
        if not self.holds:
            raise LeaseLost(f"the {self.kind} {self.name!r} may be held by another process: its lease has ended")


class LeasedItem:
    """An item that is reserved for one caller, such as a queue message or a run of a scheduled job. This process keeps
    renewing the reservation (the claim lease).
    """

    def __init__(self, lease: Lease) -> None:
        self._lease = lease

    @property
    def token(self) -> Token:
        """The fencing token. Each later holder of the same item gets a higher token."""
        assert self._lease.token is not None
        return self._lease.token

    def check(self) -> None:
        """Raise LeaseLost if another process may hold the item now. Does not block."""
        self._lease.check()


class LeaseRenewer:
    """Renews all leases of this process in one cluster, in a background thread. Safe in any thread.

    One command renews all leases that are due. Held leases of the same duration form a lease group, so the size of that
    command does not depend on their number. The background thread exits a few seconds after the last lease has ended.
    If a signal handler raises inside one of the methods that callers use, the other leases are still renewed.
    """

    def __init__(self, store: LeaseCommands) -> None:
        self._store = store
        self._lock = native_rlock()  # reentrant, as a signal handler may acquire a lease
        self._leases: dict[bytes, Lease] = {}
        self._inbox: SimpleQueue[Any] = SimpleQueue()
        """The input queue of the renewing thread.

        It holds leases to end, and waiters to wake once these leases have ended. Any other item makes the thread check
        all leases again.
        """
        self._ending: list[Lease] = []
        """Leases that the thread has yet to end."""
        self._groups: dict[float, RenewedGroup] = {}
        """The lease groups by the duration of their leases. A thread removes a group while it renews it."""
        self._may_use_groups = True
        """False after an access rule has refused a renewal in groups, which needs the right to write all keys."""
        self._wakes_at = inf
        self._runs = False
        self.forks = fork_generation()
        self._threads: ThreadBackend = NATIVE_THREADS

    def add(self, lease: Lease, holder: object = None) -> None:
        """Renew the lease from now on.

        holder: an object whose deletion ends the lease; None if there is no such object.
        """
        if holder is not None:
            self.hold(lease, holder)
        self._leases[lease.claim] = lease
        if lease.renew_at < self._wakes_at:
            self._inbox.put(None)
        self._run_thread()

    def hold(self, lease: Lease, holder: object) -> None:
        """Renew the lease only while the object `holder` exists. This replaces an earlier holder object."""
        # Python would discard an exception of a signal handler in a Python callback. This one is C code.
        lease.holder = ref(holder, self._inbox.put)

    def forget(self, lease: Lease) -> None:
        """Stop renewing the lease."""
        self._leases.pop(lease.claim, None)
        lease.holder = None

    def end(self, lease: Lease) -> None:
        """End the lease in the background."""
        self.forget(lease)
        self._inbox.put(lease)
        self._run_thread()

    def end_failed(self, leases: Iterable[Lease], error: BaseException) -> None:
        """End the leases that a failed call may have acquired.

        An error that did not come from the cluster means that a signal handler interrupted the call, and its command
        may still be applied. In that case this method blocks until the leases have ended, so that other callers can
        acquire the claims.
        """
        ended = None if isinstance(error, GeraftError) else Waiter()
        for lease in leases:
            self.forget(lease)
            self._inbox.put(lease)
        self._inbox.put(ended)
        self._run_thread()
        if ended is not None:
            ended.wait(time_limits.local_interrupt_seconds)

    def of(self, kind: str, name: str, exclusive: bool) -> list[Lease]:
        """Return the leases that this process holds under the name, the latest first."""
        place = kind, name, exclusive
        leases = [one for one in [*self._leases.values()] if one.token is not None]
        return [one for one in reversed(leases) if (one.kind, one.name, one.exclusive) == place]

    def _run_thread(self) -> None:
        """Start the thread if it is not running."""
        try:
            self._threads = user_code_backend()
        except ConfigError:
            pass  # the backend of an earlier caller reports lost leases
        begins = False
        try:
            with self._lock:
                begins, self._runs = not self._runs, True
            if begins:
                start_native_thread(self._run, name="geraft leases")
        except BaseException:
            if begins:
                self._runs = False  # the next caller starts it; a second thread is harmless
            raise

    def _run(self) -> None:
        idle_since = monotonic()
        while True:
            news = self._wait_for_inbox()
            try:
                self._ending += [one for one in news if isinstance(one, Lease)]
                for lease in [one for one in [*self._leases.values()] if one.is_abandoned]:
                    self.forget(lease)
                    self._ending.append(lease)
                self._end_pending()
                for waiter in [one for one in news if isinstance(one, Waiter)]:
                    finish([waiter], [None])
                self._renew(self._due())
            except Exception:
                log.exception("leases can't be renewed")
                Waiter().wait(1.0)
            if self._ending or any(not one.gone for one in [*self._leases.values()]):
                idle_since = monotonic()
            elif monotonic() - idle_since >= IDLE_SECONDS:
                with self._lock:
                    if self._inbox.empty():
                        self._runs = False
                        return

    def _wait_for_inbox(self) -> list[Any]:
        """Remove and return all items of `_inbox`. If the inbox is empty, wait for an item, but only until the
        thread's next work is due."""
        news = []
        try:
            news.append(self._inbox.get(timeout=self._pause_seconds()))
            while True:
                news.append(self._inbox.get_nowait())
        except Empty:
            return news

    def _due(self) -> list[Lease]:
        """Return the leases to renew now.

        As soon as one lease is due, the result also includes every lease that is due within half of its renewal
        interval. Leases that were acquired at different times therefore soon share one renewal command.
        """
        now = monotonic()
        renewable = [one for one in [*self._leases.values()] if not one.gone]
        if not any(one.renew_at <= now for one in renewable):
            return []
        return [one for one in renewable if one.renew_at - now <= one.seconds / RENEWALS_PER_LEASE / 2]

    def _pause_seconds(self) -> float:
        """Return how long the thread may sleep. Adding a lease that is due earlier wakes it."""
        self._wakes_at = inf  # a lease that is added during the calculation wakes the thread in any case
        now = monotonic()
        due = [one.renew_at for one in [*self._leases.values()] if not one.gone]
        self._wakes_at = min([*due, now + (END_AGAIN_SECONDS if self._ending else IDLE_SECONDS)])
        return max(self._wakes_at - now, 0.0)

    def _end_pending(self) -> None:
        """End the leases in `_ending`. The lease of a queue message stays in that list until the cluster has
        answered."""
        ending, self._ending = self._ending, []
        for command in dict.fromkeys(one.ending[0] for one in ending):
            leases = [one for one in ending if one.ending[0] == command]
            try:
                end = getattr(self._store_with_timeout(ATTEMPT_SECONDS), command)
                end.many([(one.name, one.claim, *one.ending[1:]) for one in leases])
            except GeraftError as error:
                self._ending += [one for one in leases if one.kind == QueueState.kind and is_outage(error)]
                log.info("%d leases could not be ended, the first of %r: %s", len(leases), leases[0].name, error)

    def _renew(self, due: list[Lease]) -> None:
        if not due:
            return
        asked_at = monotonic()
        due = self._with_their_groups(due)
        claims, tokens = [(one.name, one.claim, one.seconds) for one in due], [one.token for one in due]
        statuses: Iterable[ClaimStatus | None]
        may_recover = True
        lost: Counter[tuple[str, str, bool]] = Counter()
        try:
            statuses = self._send_renewal(due, claims, tokens)
        except GeraftError as error:
            log.info("%d leases could not be renewed, trying again: %s", len(due), error)
            statuses, may_recover = [None] * len(due), is_outage(error)
        for lease, (_, _, seconds), token, status in zip(due, claims, tokens, statuses, strict=True):
            # After the end of the lease, a delayed take may have used its claim for another message.
            held = token if status == WAITING else lease.token
            if status is None:
                lease.renew_at = monotonic() + min(lease.seconds / 20, 1.0)
            elif lease.kind == QueueState.kind and held is not None and status != list(held):
                lease.gone = True
            else:
                lease.renewed(asked_at, status, seconds)
            if lease.holds:
                lease.is_reported = False
            elif self._leases.get(lease.claim) is lease:
                # It stays in _leases until its holder releases it, and gets LeaseLost.
                lease.gone = lease.gone or not (lease.outlasts_outages and may_recover)
                if lease.token is not None and not lease.is_reported:
                    lost[lease.kind, lease.name, lease.gone] += 1
                    self._report_lost(lease)
        for (kind, name, is_gone), count in lost.items():
            if not is_gone:
                log.warning("%d messages of the queue %r wait for the renewal of their leases", count, name)
            elif count > 1:
                log.warning("%d leases of the %s %r are lost: they have ended", count, kind, name)
            else:
                log.warning("the %s %r is lost: its lease has ended", kind, name)

    def _with_their_groups(self, due: list[Lease]) -> list[Lease]:
        """Return the due leases, and the other leases that this process still holds in the groups of these.

        A group whose leases have all ended is forgotten. The nodes let it expire.
        """
        leases = dict.fromkeys(due)
        due_seconds = {one.seconds for one in due if one.token is not None}
        for seconds, group in [*self._groups.items()]:
            known = (self._leases.get(claim) for _, claim in group.members)
            held = (one for one in known if one is not None and not one.gone)
            if (first := next(held, None)) is None:
                if group.members or seconds not in due_seconds:
                    self._groups.pop(seconds, None)
            elif seconds in due_seconds:
                leases |= dict.fromkeys([first, *held])
        return list(leases)

    def _send_renewal(
        self, due: list[Lease], claims: list[tuple[str, bytes, float]], tokens: list[Token | None]
    ) -> Iterable[ClaimStatus | None]:
        """Renew the claims in one entry, and return their statuses; None for those that the cluster has not renewed."""
        by_seconds: dict[float, dict[NamedClaim, ClaimStatus]] = {}
        for (name, claim, seconds), token in zip(claims, tokens, strict=True):
            if token is not None:
                by_seconds.setdefault(seconds, {})[name, claim] = list(token)
        for seconds in [seconds for seconds, held in by_seconds.items() if len(held) < GROUP_CLAIMS_MIN]:
            del by_seconds[seconds]
            self._groups.pop(seconds, None)  # the nodes let it expire
        if by_seconds and self._may_use_groups:
            try:
                statuses = self._renew_in_groups(self._store_for_attempt(due), claims, by_seconds)
                return [statuses.get(one[:2]) for one in claims]
            except AccessDenied, FeatureLevelTooLow:  # a holder must never lose its claims to a refusal
                self._may_use_groups = False
        return self._store_for_attempt(due).claims_renew(claims)

    def _renew_in_groups(
        self,
        store: LeaseCommands,
        claims: list[tuple[str, bytes, float]],
        by_seconds: dict[float, dict[NamedClaim, ClaimStatus]],
    ) -> dict[NamedClaim, ClaimStatus]:
        """Renew the claims, and return the statuses of the renewed ones.

        by_seconds: the claims that form a group, with their fencing tokens, by the duration of their leases.
        """
        singles = [one for one in claims if one[:2] not in by_seconds.get(one[2], ())]
        groups = {seconds: self._groups.pop(seconds, RenewedGroup(seconds)) for seconds in by_seconds}
        try:
            renewals = [group.begin_renewal(by_seconds[seconds]) for seconds, group in groups.items()]
            of_singles, answers = store.claims_renew_in_groups(singles, renewals)
            statuses = {one[:2]: status for one, status in zip(singles, of_singles, strict=True)}
            for group, answer in zip(groups.values(), answers, strict=True):
                statuses |= group.end_renewal(answer)
            return statuses
        finally:
            self._groups.update(groups)

    def _store_for_attempt(self, due: list[Lease]) -> LeaseCommands:
        """Return the store with a time limit that ends with the first lease whose loss has to be reported on time."""
        punctual = [one for one in due if not one.outlasts_outages or (one.token and not one.is_reported)]
        left_seconds = min((one.seconds_left for one in punctual), default=ATTEMPT_SECONDS)
        return self._store_with_timeout(min(max(left_seconds, 0.1), ATTEMPT_SECONDS))

    def _store_with_timeout(self, timeout_seconds: float) -> LeaseCommands:
        return self._store.with_options(timeout_seconds=timeout_seconds)

    def _report_lost(self, lease: Lease) -> None:
        lease.is_reported = True
        if signals.lease_lost.receivers and not signals.lease_lost.is_muted:
            details: dict[str, Any] = {"kind": lease.kind, "name": lease.name, "token": lease.token}

            def send() -> None:
                signals.lease_lost.send(lease.sender, **details)

            self._threads.start(send, name="geraft lease lost")


def is_outage(error: BaseException) -> bool:
    """Return whether the error of a call means that the cluster does not answer now, but may do so later."""
    return isinstance(error, NothingHappened | OutcomeUnknown) and not isinstance(error, NodeStopped | NodeForked)


def renewer_of(store: LeaseCommands) -> LeaseRenewer:
    """Return the LeaseRenewer shared by all objects that reach the cluster through the same node or client."""
    kept = store._geraft_kept()
    keeper: LeaseRenewer | None = kept.get("keeper")
    if keeper is None or keeper.forks != fork_generation():  # leases and thread belong to the parent process
        with fork_lock():
            keeper = kept.get("keeper")
            if keeper is None or keeper.forks != fork_generation():
                keeper = kept["keeper"] = LeaseRenewer(store)
    return keeper
