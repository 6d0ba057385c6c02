"""Calls and admin requests: what crosses into a node, and waits for its answer."""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import IntEnum
from typing import Any, NamedTuple, Protocol

from geraft.core.entries import INDEX_MAX
from geraft.core.membership import MembershipChange
from geraft.errors import CommandTooLarge, ConfigError, OutcomeUnknown
from geraft.threads import waiters
from geraft.threads.waiters import Waiter

ANSWER_GRACE_SECONDS = 0.25
"""Each who waits for an answer waits so much longer than the next one on the way to who gives it, as that one knows why
there is none: a server than its node, a caller of the server than that, and so on."""
SWEEP_GRACE_SECONDS = 5.0
"""For so long past its deadline a call is kept that somebody else should have ended."""


TIMEOUT_MS_MAX = 2**31 - 1


def in_ms(timeout_seconds: float) -> int:
    """As it stands in a request: at least 1, as 0 asks for the receiver's default, and no more than a field holds."""
    timeout_ms = timeout_seconds * 1000
    return int(timeout_ms) if 1 <= timeout_ms <= TIMEOUT_MS_MAX else 1 if timeout_ms < 1 else TIMEOUT_MS_MAX


class CallKind(IntEnum):
    """What a caller asks for; the numbers are those of proto/geraft.proto."""

    APPLY = 1
    COMMIT = 2
    READ = 3
    OPEN_SESSION = 4
    CLOSE_SESSION = 5
    INDEX = 6
    """How far the app is, once it is as far as a read would need: a read that the app is not asked."""
    READ_INDEX = 7
    """How far a read needs the app to be (Raft dissertation 6.4). Asked by followers that answer reads themselves."""
    MARK_FEED = 8
    """A consumer tells how far it is: written as what is of sessions, and answered with how the mark stands then."""
    RECORD_ACT = 9
    """What an admin did is to stand in the log, and to be done if it was to give a client a rule. Of members only."""


NO_SESSION_KINDS = frozenset({CallKind.OPEN_SESSION, CallKind.MARK_FEED, CallKind.RECORD_ACT})
"""Written as what is of sessions, though they name none."""
INDEX_KINDS = frozenset({CallKind.COMMIT, CallKind.CLOSE_SESSION, CallKind.INDEX, CallKind.READ_INDEX})
"""Answered with the index of an entry, and all others with bytes."""
READ_KINDS = frozenset({CallKind.READ, CallKind.INDEX, CallKind.READ_INDEX})
"""They change nothing, so they may be asked again."""


class Consistency(IntEnum):
    """How fresh a read must be; the numbers are those of proto/geraft.proto."""

    LINEARIZABLE = 0
    LEASE = 1
    STALE = 2
    REACHED = 3
    """As STALE, once the asked node has applied the entry that the caller names: what min_index makes of STALE."""


LOCAL = frozenset({Consistency.STALE, Consistency.REACHED})
"""Answered by whoever is asked, without the leader."""

_BY_NAME = {level.name.lower(): level for level in Consistency if level is not Consistency.REACHED}


def checked_consistency(wanted: Consistency | str | None, min_index: int = 0) -> Consistency:
    """What a read needs, of what its caller says; None: linearizable, or stale with a min_index. Raises ConfigError."""
    if wanted is None:
        level: Any = Consistency.STALE if min_index else Consistency.LINEARIZABLE
    else:
        level = _BY_NAME.get(wanted) if isinstance(wanted, str) else wanted
    if not isinstance(level, Consistency):
        raise ConfigError(f"consistency must be one of {', '.join(_BY_NAME)}, not {wanted!r}")
    if min_index == 0:
        return level
    check_index(min_index, "min_index")
    if level not in LOCAL:
        raise ConfigError(
            'min_index is for consistency="stale": other reads see every write that was answered before them'
        )
    return Consistency.REACHED


def check_index(index: int, what: str) -> None:
    """Raises ConfigError unless an entry can have the index."""
    if not isinstance(index, int) or not 0 <= index <= INDEX_MAX:
        raise ConfigError(f"{what} must be the index of an entry, as commit gives it, not {index!r}")


class SessionWrite(NamedTuple):
    """Names a write that is applied once however often it is sent: the session's name, and the write's number there.

    answered_below: the caller has the answers to all writes of a lower number. Of an opening all are 0, of a closing
    the numbers, and of the mark of a feed all.
    """

    session: int
    number: int
    answered_below: int


def check_size(message: bytes, bytes_max: int) -> None:
    """Raises CommandTooLarge. The same sentence at every door."""
    if len(message) > bytes_max:
        raise CommandTooLarge(
            f"{len(message)} bytes are more than the {bytes_max} that command_bytes_max and message_bytes_max allow"
        )


class Account(Protocol):
    """Keeps count of the time that a client takes."""

    def took(self, seconds: float) -> None: ...

    def wait_for_turn(self, is_waited_for: Callable[[], bool]) -> None: ...


class Caller:
    """Somebody beyond the wire, who may be gone before the answer comes; then nobody need look for it any more.

    client: his name, if there may be a rule for what he does with keys (geraft.rights); "" for who may do all. account:
    is told for how long the app was at each read of his, if that counts.
    """

    __slots__ = ("account", "client", "gone")

    def __init__(self, client: str = "", account: Account | None = None) -> None:
        self.client = client
        self.account = account
        self.gone = False

    def leave(self) -> None:
        """Any thread; never blocks."""
        self.gone = True


class Call(Waiter):
    """What a caller asks of the node, and waits for.

    deadline: of monotonic(), until which the node keeps looking for a leader and for an answer. forwarded: a member was
    asked first, so it is not forwarded again. session: set for a write of a session, its opening and its closing.
    caller: who asks, if it is somebody beyond the wire. min_index: for a read with Consistency.REACHED.
    """

    __slots__ = (
        "caller",
        "consistency",
        "deadline",
        "forwarded",
        "is_call",
        "kind",
        "message",
        "min_index",
        "session",
        "wait_for_leader",
    )

    def result(self, timeout_seconds: float | None, on_timeout: Callable[[], BaseException]) -> Any:
        if not self.wait(timeout_seconds):
            late = on_timeout()
            self.is_call = False  # it has failed, and can do so once
            if waiters.failures is not None:
                waiters.failures[type(late).__name__] += 1
            raise late
        error = self.error
        if error is not None:
            try:
                # All who failed together share it: without this each would add its own frames to it.
                raise error.with_traceback(None)
            finally:
                del self, error  # no cycle of the error, this frame and the call
        return self.value

    def __init__(
        self,
        kind: CallKind,
        message: bytes,
        *,
        deadline: float,
        wait_for_leader: bool = True,
        consistency: Consistency = Consistency.LINEARIZABLE,
        forwarded: bool = False,
        session: SessionWrite | None = None,
        caller: Caller | None = None,
        min_index: int = 0,
    ) -> None:
        Waiter.__init__(self)
        self.is_call = True
        self.kind = kind
        self.message = message
        self.deadline = deadline
        self.wait_for_leader = wait_for_leader
        self.consistency = consistency
        self.forwarded = forwarded
        self.session = session
        self.caller = caller
        self.min_index = min_index


class OwnRead(Call):
    """A read whose caller runs process_read himself: answered with None once that may be done here.

    If another member has answered it as a whole, with what that said.
    """

    __slots__ = ()


class RemoteCall(Call):
    """A call that came over the wire. Nobody waits for it in this process: `sink` gets it when it is finished,

    together with the others that finished in the same batch: sink([call, ...]), in any thread, must not block.
    number: what the caller named it.
    """

    __slots__ = ("number",)

    def __init__(
        self,
        kind: CallKind,
        message: bytes,
        *,
        deadline: float,
        number: int,
        sink: Callable[[list[RemoteCall]], None],
        wait_for_leader: bool = True,
        consistency: Consistency = Consistency.LINEARIZABLE,
        forwarded: bool = False,
        session: SessionWrite | None = None,
        caller: Caller | None = None,
        min_index: int = 0,
    ) -> None:
        self.value = None
        self.error = None
        self.done = False
        self._home = sink
        self.is_call = True
        self.kind = kind
        self.message = message
        self.deadline = deadline
        self.wait_for_leader = wait_for_leader
        self.consistency = consistency
        self.forwarded = forwarded
        self.session = session
        self.caller = caller
        self.min_index = min_index
        self.number = number


class Barrier(Call):
    """Answered once the app of this node, which must lead, has all that was answered before."""

    __slots__ = ()

    def __init__(self, deadline: float) -> None:
        super().__init__(CallKind.INDEX, b"", deadline=deadline, wait_for_leader=False, forwarded=True)


class AdminRequest(Waiter):
    """What a caller wants of the leader now and then, and waits for.

    deadline: of monotonic(), until which a leader is looked for. forwarded: it is not forwarded again.
    """

    __slots__ = ("deadline", "forwarded")

    def __init__(self, deadline: float, *, forwarded: bool) -> None:
        super().__init__()
        self.deadline = deadline
        self.forwarded = forwarded

    def timed_out(self) -> OutcomeUnknown:
        """What the caller is told that got no answer within its time."""
        return OutcomeUnknown("the change was not complete in time: look at the members, and ask again if need be")


class Transfer(AdminRequest):
    """Leadership is to be handed over. target: a voter's id, "" for the most caught-up one."""

    __slots__ = ("target",)

    def __init__(self, target: str, deadline: float = math.inf, *, forwarded: bool = True) -> None:
        super().__init__(deadline, forwarded=forwarded)
        self.target = target

    def timed_out(self) -> OutcomeUnknown:
        return OutcomeUnknown("no outcome in time; the transfer may still come about")


class Change(AdminRequest):
    """The members are to change. Answered with the configuration that came of it."""

    __slots__ = ("change",)

    def __init__(self, change: MembershipChange, deadline: float, *, forwarded: bool = False) -> None:
        super().__init__(deadline, forwarded=forwarded)
        self.change = change
