"""The caller's side of exactly-once writes: numbers them, and sends each again until its outcome is known."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from geraft.calls.requests import Call, CallKind, SessionWrite
from geraft.client.retry import ATTEMPT_SECONDS, RETRY_SECONDS_MAX, AttemptTime, retry_until
from geraft.errors import GeraftError, NodeStopped, OutcomeUnknown, ProposalDropped, SessionExpired
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import Waiter, fail, finish

Attempt = Callable[[CallKind, bytes, SessionWrite, float], Any]
"""attempt(kind, command, session, deadline): send it once; its answer. Raises what geraft.errors has for a call."""

AttemptAll = Callable[[list[Call]], list[Any]]

AT_ONCE = 200
"""So many writes of one caller are sent at once: a session has a limit, and others share it."""
CLOSE_SECONDS = 1.0
GONE_SECONDS = 5.0
"""So long after its deadline a call is over, also if the frames of its caller are kept with an exception."""
LOOK_SECONDS = 0.25
"""How often those who wait for a session to be opened look whether somebody still opens it."""


class _Held:
    """What a caller holds while its call lasts, and others know by a weak reference.

    A signal handler may raise into the caller anywhere, into the lines that clean up as well. What is held is let go of
    even then, with the caller's frame.
    """

    __slots__ = ("__weakref__", "until")

    def __init__(self, deadline: float) -> None:
        self.until = deadline + GONE_SECONDS


Holder = weakref.ref[_Held]


def _is_held(holder: Holder) -> bool:
    held = holder()
    return held is not None and held.until > monotonic()


class _Opening(NamedTuple):
    """A session is being opened. waiting: who needs it, too."""

    holder: Holder
    waiting: list[Waiter]


class _Name(NamedTuple):
    """A write as its session knows it. outstanding: the session's, so that a later session is left alone."""

    session: int
    number: int
    outstanding: dict[int, Holder]


class WriteSession:
    """A session of the replicated state, opened at the first write and anew when it has expired.

    attempt: sends a call once. may_retry: whether a call of which nothing happened may fare better the next time.
    For any number of threads and greenlets, each of which waits only for its own write. An exception that a signal
    handler raises into one of them leaves the others alone.
    """

    def __init__(self, attempt: Attempt, may_retry: Callable[[BaseException], bool]) -> None:
        self._attempt = attempt
        self._may_retry_nothing = may_retry
        self._lock = native_lock()
        self._name = 0  # in the replicated state; 0 if none is open
        self._index = 0
        self._next_number = 1
        self._answered_below = 1  # every write of a lower number is over
        self._outstanding: dict[int, Holder] = {}  # by number: who waits for the write
        self._opening: _Opening | None = None
        self._closed = False

    @property
    def id(self) -> int:
        """The index of the entry that opened the session, for people; 0 if none is open."""
        return self._index if self._name else 0

    @property
    def name(self) -> int:
        """What the session's writes carry, and no other session ever had; 0 if none is open."""
        return self._name

    def write(self, kind: CallKind, command: bytes, deadline: float) -> Any:
        """Have the command applied once, whatever happens on the way; blocks until its outcome is known.

        What certainly did not happen and what may have happened is sent again, under the same number, until the
        deadline. Raises NothingHappened if no attempt can have been applied, else OutcomeUnknown; SessionExpired at
        once if the session expired after an attempt that may have been applied.
        """
        now = monotonic()
        until = now + ATTEMPT_SECONDS if deadline - now > ATTEMPT_SECONDS + RETRY_SECONDS_MAX else deadline
        held = _Held(deadline)
        name = None
        with self._lock:
            if self._name:
                name, answered_below = self._take_number(held), self._answered_below
        failed: GeraftError | None = None
        if name is not None:  # most often all goes well, and nothing more has to be made
            try:
                return self._attempt(kind, command, SessionWrite(name.session, name.number, answered_below), until)
            except GeraftError as error:
                failed = error
            finally:
                if failed is None:
                    name.outstanding.pop(name.number, None)
        return _Write(self, kind, command, deadline, held, name, failed).go_on()

    def write_all(self, kind: CallKind, commands: list[bytes], deadline: float, attempt: AttemptAll) -> list[Any]:
        """As write for each of them, but the first attempts all at once, and errors in the places of answers.

        attempt: sends these calls once, and gives what came of each. For fewer than a session may have under way.
        """
        answers: list[Any] = []
        while len(answers) < len(commands):
            left = commands[len(answers) :][:AT_ONCE]
            held = _Held(deadline)
            with self._lock:
                names = [self._take_number(held) for _ in left] if self._name else []
                answered_below = self._answered_below
            if not names:  # the first one opens the session
                answers.append(_caught(self.write, kind, left[0], deadline))
                continue
            now = monotonic()
            until = now + ATTEMPT_SECONDS if deadline - now > ATTEMPT_SECONDS + RETRY_SECONDS_MAX else deadline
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
                    answer = _caught(_Write(self, kind, command, deadline, held, name, answer).go_on)
                else:
                    name.outstanding.pop(name.number, None)
                answers.append(answer)
        return answers

    def close(self) -> None:
        """Drop what the cluster keeps for the session. Blocks for a second at most; writes after it are refused."""
        with self._lock:
            self._closed = True
            name, self._name = self._name, 0
        if name:
            try:
                self._attempt(CallKind.CLOSE_SESSION, b"", SessionWrite(name, 0, 0), monotonic() + CLOSE_SECONDS)
            except GeraftError:
                pass  # it expires one day

    # Of the writes

    def _take_number(self, held: _Held) -> _Name:
        """The next number of the open session. With the lock held."""
        number, outstanding = self._next_number, self._outstanding
        self._next_number = number + 1
        outstanding[number] = weakref.ref(held)
        self._move_on()
        return _Name(self._name, number, outstanding)

    def _move_on(self) -> None:
        """Pass the numbers of writes that are over. With the lock held."""
        lowest, outstanding = self._answered_below, self._outstanding
        while lowest < self._next_number:
            holder = outstanding.get(lowest)
            if holder is not None:
                if _is_held(holder):
                    break
                outstanding.pop(lowest, None)  # its caller was interrupted where it could tell nobody
            lowest += 1
        self._answered_below = lowest

    def begin(self, deadline: float, held: _Held) -> _Name:
        """Name a new write. Opens the session if none is open, once for all who wait."""
        while True:
            waiter: Waiter | None = None
            with self._lock:
                if self._closed:
                    raise NodeStopped("the session was closed")
                if self._name:
                    return self._take_number(held)
                opening = self._opening
                if opening is None or not _is_held(opening.holder):
                    opening = self._opening = _Opening(weakref.ref(held), opening.waiting if opening else [])
                else:
                    waiter = Waiter()
                    opening.waiting.append(waiter)
            if waiter is None:
                self._open(opening, deadline)
                continue
            seconds = min(deadline - monotonic(), LOOK_SECONDS)
            if not waiter.wait(seconds):
                if monotonic() >= deadline:
                    raise ProposalDropped("no session was opened in time")
            elif waiter.error is not None:
                raise waiter.error

    def _open(self, opening: _Opening, deadline: float) -> None:
        failure: BaseException | None = None
        opened = None
        try:
            answer = self._attempt(CallKind.OPEN_SESSION, b"", SessionWrite(0, 0, 0), deadline)
            opened = pb.OpenSessionRep.FromString(answer)
        except OutcomeUnknown as error:  # of the opening: of the write nothing happened
            failure = ProposalDropped(f"the session for the write could not be opened: {error}")
            raise failure from error
        except BaseException as error:
            interrupted = ProposalDropped("the caller who opened the session was interrupted")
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

    def named(self, name: _Name) -> SessionWrite:
        """The write as it is sent now: it tells of all answers that have come since."""
        with self._lock:
            self._move_on()
            answered_below = self._answered_below if name.outstanding is self._outstanding else 0
        return SessionWrite(name.session, name.number, answered_below)

    def expired(self, name: _Name) -> None:
        with self._lock:
            if name.session == self._name:
                self._name = 0

    def send(self, kind: CallKind, command: bytes, name: SessionWrite, deadline: float) -> Any:
        return self._attempt(kind, command, name, deadline)

    def may_retry_nothing(self, error: BaseException) -> bool:
        return not self._closed and self._may_retry_nothing(error)


class _Write:
    """One write and its attempts. unknown: what became of an attempt that may have been applied.

    name, failed: of a first attempt that was made already.
    """

    def __init__(
        self,
        session: WriteSession,
        kind: CallKind,
        command: bytes,
        deadline: float,
        held: _Held,
        name: _Name | None,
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
                    f"{error}; an earlier attempt may have been, before it expired ({self.unknown})"
                ) from error
            # This was the first time that it was sent, and it was refused: a new session is as good.
            raise ProposalDropped(f"{error}; none was before") from error
        except OutcomeUnknown as error:
            self.unknown = error
            raise

    def may_retry(self, error: BaseException) -> bool:
        if isinstance(error, OutcomeUnknown):
            return not isinstance(error, SessionExpired)
        return self._session.may_retry_nothing(error)

    def go_on(self) -> Any:
        """Attempt it until its outcome is known, or the time is up."""
        try:
            return retry_until(self._deadline, self.attempt, self.may_retry)
        finally:
            self.end()

    def end(self) -> None:
        """The write is not sent again."""
        if self._name is not None:
            self._name.outstanding.pop(self._name.number, None)
            self._name = None


def _caught(write: Callable[..., Any], *arguments: Any) -> Any:
    """What it gives, or the error that it raises."""
    try:
        return write(*arguments)
    except GeraftError as error:
        return error
