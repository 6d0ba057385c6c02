"""Exactly-once writes, client side: numbers the writes of a session, and repeats each until its outcome is known."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from geraft.calls.requests import Call, CallKind, SessionWrite
from geraft.calls.timeouts import timeout_error
from geraft.client.retry import RETRY_SECONDS_MAX, AttemptTime, retry_until
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, NodeStopped, OutcomeUnknown, ProposalDropped, ReentrantCall, SessionExpired
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import holds, monotonic, native_rlock
from geraft.threads.runner import Runner
from geraft.threads.waiters import Waiter, fail, finish

Attempt = Callable[[CallKind, bytes, SessionWrite, float], Any]
"""Function that sends a write once, and returns its answer or raises the errors of a call. Its arguments are the
kind, the command, the session data and the deadline."""

AttemptAll = Callable[[list[Call]], list[Any]]

BATCH_WRITES_MAX = 200
"""Maximum number of writes that one caller sends at a time. It is limited because all callers share the session's
limit of unconfirmed writes."""
CLOSE_SECONDS = 1.0
GONE_SECONDS = 5.0
"""Time after its deadline at which a call counts as ended, even if an exception still keeps its stack frame alive."""
LOOK_SECONDS = 0.25
"""Interval at which waiting callers check that the caller which opens the session is still running."""


class _RunningCall:
    """A marker object that exists as long as a call runs. Other callers hold weak references to it, to detect the
    end of the call.

    Cleanup code can't report that reliably, because a signal handler may raise even there. This object is freed in any
    case, together with the stack frame of the call.
    """

    __slots__ = ("__weakref__", "until")

    def __init__(self, deadline: float) -> None:
        self.until = deadline + GONE_SECONDS


RunningCallRef = weakref.ref[_RunningCall]


def _is_running(holder: RunningCallRef) -> bool:
    held = holder()
    return held is not None and held.until > monotonic()


class _Opening(NamedTuple):
    """The state of a session while it is being opened.

    holder: a weak reference to the call that opens the session.
    waiting: the waiters of the other callers that need the session.
    runner: the greenlet of that call.
    """

    holder: RunningCallRef
    waiting: list[Waiter]
    runner: Runner


class _NumberedWrite(NamedTuple):
    """The identity of a write: its session, and its number in that session.

    outstanding: that session's table of running writes. The write keeps its own reference to the table, so that it
    can't change the table of a later session.
    """

    session: int
    number: int
    outstanding: dict[int, RunningCallRef]


class WriteSession:
    """A client session in the replicated state. It is opened at the first write, and opened again after it has
    expired.

    Safe in any thread and greenlet; each caller waits only for its own write. If a signal handler raises in one caller,
    the other callers are not affected.

    attempt: a function that sends a call once.
    may_retry: a function that returns whether an error means that the call changed nothing, and may succeed when it is
        repeated.
    """

    def __init__(self, attempt: Attempt, may_retry: Callable[[BaseException], bool]) -> None:
        self._attempt = attempt
        self._may_retry_nothing = may_retry
        self._lock = native_rlock()
        self._name = 0  # in the replicated state; 0 if none is open
        self._index = 0
        self._next_number = 1
        self._answered_below = 1  # all writes with lower numbers have ended
        self._outstanding: dict[int, RunningCallRef] = {}  # the running calls by the numbers of their writes
        self._opening: _Opening | None = None
        self._closed = False

    @property
    def id(self) -> int:
        """The index of the entry that opened the session, for display; 0 if no session is open."""
        return self._index if self._name else 0

    @property
    def name(self) -> int:
        """The unique id that the session's writes carry; 0 if none is open."""
        return self._name

    def write(self, kind: CallKind, command: bytes, deadline: float) -> Any:
        """Apply a command exactly once; blocks until its outcome is known.

        Attempts that failed or whose outcome is unknown are repeated with the same number until the deadline. At the
        deadline, raises a NothingHappened error if no attempt can have been applied, else OutcomeUnknown. Raises
        SessionExpired at once if the session expired after an attempt that may have been applied.
        """
        if holds(self._lock):
            raise ReentrantCall()
        now = monotonic()
        until = _end_of_first_attempt(now, deadline)
        held = _RunningCall(deadline)
        name = None
        with self._lock:
            if self._name:
                name, answered_below = self._take_number(held), self._answered_below
        failed: GeraftError | None = None
        if name is not None:  # fast path: most writes succeed at the first attempt
            try:
                return self._attempt(kind, command, SessionWrite(name.session, name.number, answered_below), until)
            except GeraftError as error:
                failed = error
            finally:
                if failed is None:
                    name.outstanding.pop(name.number, None)
        return _WriteAttempts(self, kind, command, deadline, held, name, failed).repeat_until_resolved()

    def write_all(self, kind: CallKind, commands: list[bytes], deadline: float, attempt: AttemptAll) -> list[Any]:
        """Write all commands like `write`, but send their first attempts in one batch.

        Returns the answer of each command, or its error if the command failed.

        attempt: a function that sends calls once, and returns their answers.
        """
        if holds(self._lock):
            raise ReentrantCall()
        answers: list[Any] = []
        while len(answers) < len(commands):
            left = commands[len(answers) :][:BATCH_WRITES_MAX]
            held = _RunningCall(deadline)
            with self._lock:
                names = [self._take_number(held) for _ in left] if self._name else []
                answered_below = self._answered_below
            if not names:  # the first one opens the session
                answers.append(_result_or_error(self.write, kind, left[0], deadline))
                continue
            now = monotonic()
            until = _end_of_first_attempt(now, deadline)
            calls = [
                Call(kind, command, deadline=until, session=SessionWrite(name.session, name.number, answered_below))
                for command, name in zip(left, names, strict=True)
            ]
            try:
                found = attempt(calls)
            except GeraftError as error:
                found = [error] * len(calls)
            for command, name, answer in zip(left, names, found, strict=True):
                if isinstance(answer, GeraftError):
                    answer = _result_or_error(
                        _WriteAttempts(self, kind, command, deadline, held, name, answer).repeat_until_resolved
                    )
                else:
                    name.outstanding.pop(name.number, None)
                answers.append(answer)
        return answers

    def close(self) -> None:
        """Close the session in the cluster. Blocks for at most a second; later writes are refused."""
        with self._lock:
            self._closed = True
            name, self._name = self._name, 0
        if name:
            try:
                self._attempt(CallKind.CLOSE_SESSION, b"", SessionWrite(name, 0, 0), monotonic() + CLOSE_SECONDS)
            except GeraftError:
                pass  # the session will expire

    # For the writes

    def _take_number(self, held: _RunningCall) -> _NumberedWrite:
        """Assign the next write number of the open session, and register the write as running. The caller holds the
        lock."""
        number, outstanding = self._next_number, self._outstanding
        self._next_number = number + 1
        outstanding[number] = weakref.ref(held)
        self._advance_answered_below()
        return _NumberedWrite(self._name, number, outstanding)

    def _advance_answered_below(self) -> None:
        """Advance _answered_below past writes that have ended. The caller holds the lock."""
        lowest, outstanding = self._answered_below, self._outstanding
        while lowest < self._next_number:
            holder = outstanding.get(lowest)
            if holder is not None:
                if _is_running(holder):
                    break
                outstanding.pop(lowest, None)  # a signal handler interrupted its caller before it could clean up
            lowest += 1
        self._answered_below = lowest

    def begin(self, deadline: float, held: _RunningCall) -> _NumberedWrite:
        """Assign a number to a new write, and return the write's identity.

        Opens the session first if necessary. If several callers need the session, one of them opens it and the others
        wait.
        """
        while True:
            waiter: Waiter | None = None
            with self._lock:
                if self._closed:
                    raise NodeStopped("the session was closed")
                if self._name:
                    return self._take_number(held)
                opening = self._opening
                if opening is None or not _is_running(opening.holder):
                    opening = self._opening = _Opening(weakref.ref(held), opening.waiting if opening else [], Runner())
                elif opening.runner.is_interrupted:  # the signal handler opens a session of its own
                    opening = self._opening = _Opening(weakref.ref(held), [], Runner())
                else:
                    waiter = Waiter()
                    opening.waiting.append(waiter)
            if waiter is None:
                self._open(opening, deadline)
                continue
            seconds = min(deadline - monotonic(), LOOK_SECONDS)
            if not waiter.wait(seconds):
                if monotonic() >= deadline:
                    raise timeout_error(ProposalDropped, "no session was opened")
            elif waiter.error is not None:
                raise waiter.error

    def _open(self, opening: _Opening, deadline: float) -> None:
        failure: BaseException | None = None
        opened = None
        try:
            answer = self._attempt(CallKind.OPEN_SESSION, b"", SessionWrite(0, 0, 0), deadline)
            opened = pb.OpenSessionRep.FromString(answer)
        except OutcomeUnknown as error:  # of the opening; the write was not sent
            failure = ProposalDropped(f"the session for the write could not be opened: {error}")
            raise failure from error
        except BaseException as error:
            interrupted = ProposalDropped("the caller that opened the session was interrupted")
            failure = error if isinstance(error, GeraftError) else interrupted
            raise
        finally:
            with self._lock:
                if opened is not None:
                    self._name, self._index = opened.session, opened.index
                    self._next_number = self._answered_below = 1
                    self._outstanding = {}
                if self._opening is opening:
                    self._opening = None
            if failure is None:
                finish(opening.waiting, [None] * len(opening.waiting))
            else:
                fail(opening.waiting, failure)

    def named(self, name: _NumberedWrite) -> SessionWrite:
        """Return the session data to send with the write, including an up-to-date answered_below."""
        with self._lock:
            self._advance_answered_below()
            answered_below = self._answered_below if name.outstanding is self._outstanding else 0
        return SessionWrite(name.session, name.number, answered_below)

    def expired(self, name: _NumberedWrite) -> None:
        with self._lock:
            if name.session == self._name:
                self._name = 0

    def send(self, kind: CallKind, command: bytes, name: SessionWrite, deadline: float) -> Any:
        return self._attempt(kind, command, name, deadline)

    def may_retry_nothing(self, error: BaseException) -> bool:
        return not self._closed and self._may_retry_nothing(error)


class _WriteAttempts:
    """The state of one write across all attempts to send it.

    name: the write's session and number, if a first attempt was already made in a batch; else None.
    failed: the error of that first attempt.
    unknown: the error of an attempt that may have been applied; None if there was no such attempt.
    """

    def __init__(
        self,
        session: WriteSession,
        kind: CallKind,
        command: bytes,
        deadline: float,
        held: _RunningCall,
        name: _NumberedWrite | None,
        failed: GeraftError | None,
    ) -> None:
        self._session = session
        self._kind = kind
        self._command = command
        self._deadline = deadline
        self._time = AttemptTime(deadline)
        self._held = held
        self._name = name
        self._failed = failed
        if failed is not None:
            self._time.next()
        self.unknown: OutcomeUnknown | None = None

    def attempt(self) -> Any:
        session = self._session
        if self._name is None:
            self._name = session.begin(self._time.next(), self._held)
        try:
            if self._failed is not None:
                failed, self._failed = self._failed, None
                raise failed
            return session.send(self._kind, self._command, session.named(self._name), self._time.next())
        except SessionExpired as error:
            session.expired(self._name)
            self.end()
            if self.unknown is not None:
                raise SessionExpired(
                    f"{error}; an earlier attempt may have been applied before the session expired ({self.unknown})"
                ) from error
            # The only attempt was refused, so the write can be repeated in a new session.
            raise ProposalDropped(f"{error}; there was no earlier attempt") from error
        except OutcomeUnknown as error:
            self.unknown = error
            raise

    def may_retry(self, error: BaseException) -> bool:
        if isinstance(error, OutcomeUnknown):
            return not isinstance(error, SessionExpired)
        return self._session.may_retry_nothing(error)

    def repeat_until_resolved(self) -> Any:
        """Repeat the write until its outcome is known, or the deadline has passed."""
        try:
            return retry_until(self._deadline, self.attempt, self.may_retry)
        finally:
            self.end()

    def end(self) -> None:
        """End the write: it is not sent again."""
        if self._name is not None:
            self._name.outstanding.pop(self._name.number, None)
            self._name = None


def _result_or_error(write: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result, or the error that was raised."""
    try:
        return write(*arguments)
    except GeraftError as error:
        return error


def _end_of_first_attempt(now: float, deadline: float) -> float:
    """Return the deadline of a first attempt. It gets all the time if too little would remain for a second one."""
    seconds = time_limits.client_attempt_seconds
    return now + seconds if deadline - now > seconds + RETRY_SECONDS_MAX else deadline
