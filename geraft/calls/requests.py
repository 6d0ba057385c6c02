"""Calls and admin requests that callers send to a node. Each is also the waiter for its answer."""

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
"""Extra time by which each component on the path of a call waits longer than the next one.

A client waits longer than its server, and the server waits longer than its node. So the innermost timeout expires
first, and the caller gets that error, which has the reason for the delay.
"""
SWEEP_GRACE_SECONDS = 5.0
"""Time for which a call is kept after its deadline, in case another component still answers it."""


TIMEOUT_MS_MAX = 2**31 - 1


def timeout_in_ms(timeout_seconds: float) -> int:
    """Convert a timeout to milliseconds for a protobuf field.

    The result is at least 1, because 0 would select the receiver's default timeout, and at most the field's maximum.
    """
    timeout_ms = timeout_seconds * 1000
    return int(timeout_ms) if 1 <= timeout_ms <= TIMEOUT_MS_MAX else 1 if timeout_ms < 1 else TIMEOUT_MS_MAX


class CallKind(IntEnum):
    """Kinds of calls. The numbers are those of proto/geraft.proto."""

    APPLY = 1
    COMMIT = 2
    READ = 3
    OPEN_SESSION = 4
    CLOSE_SESSION = 5
    INDEX = 6
    """A read that does not run the app. It returns the applied index as soon as a read of that consistency could be
    answered."""
    READ_INDEX = 7
    """Asks the leader for the index that a linearizable read must wait for (Raft dissertation 6.4). Sent by followers
    that answer reads themselves."""
    MARK_FEED = 8
    """Stores the position of a feed's consumer, as a session command. Returns the stored mark."""
    RECORD_ACT = 9
    """Writes an admin action into the log. If the action changes access rules, they take effect when the entry is
    applied. Sent by members only."""
    WAIT = 10
    """Waits on the leader until an entry after min_index notifies one of the given topics. The call's message lists
    the topics. Returns the commit index."""
    LEASE = 11
    """Acquires, renews or releases the write lease of a database, without a log entry (pages/leases/)."""


NO_SESSION_KINDS = frozenset({CallKind.OPEN_SESSION, CallKind.MARK_FEED, CallKind.RECORD_ACT})
"""Kinds of calls that are written as session commands, but belong to no session."""
INDEX_KINDS = frozenset({CallKind.COMMIT, CallKind.CLOSE_SESSION, CallKind.INDEX, CallKind.READ_INDEX, CallKind.WAIT})
"""Kinds of calls that are answered with the index of an entry. All other kinds are answered with bytes."""
READ_KINDS = frozenset({CallKind.READ, CallKind.INDEX, CallKind.READ_INDEX, CallKind.WAIT, CallKind.LEASE})
"""Kinds of calls that append no entry, so they may be repeated."""


class Consistency(IntEnum):
    """Consistency of a read (docs/concepts/consistency.md).

    The values of this enum are the numbers that the network protocol uses (proto/geraft.proto). The exception is
    LEADER, which the protocol sends as a separate flag.
    """

    LINEARIZABLE = 0
    """The read sees every write that was acknowledged before the read began."""
    LEASE = 1
    """Like LINEARIZABLE, but relies on clocks, so that a node with a read lease answers without asking others.

    The read still asks the leader in these cases:

    - The node has no read lease. It needs about 0.3 seconds to get its first one, and stops renewing it after a minute
      without such reads. After it has delayed writes, it gets none for 1 to 64 seconds.
    - A write that may change the result is in progress. Writes to other cache keys, other structures or other
      databases do not count.
    - More than 64 entries or 256 KiB wait to be applied on the node.
    - The read comes from a Client that sends its reads to the leader, as it does unless read_from is "any".

    Until ten minutes after the cluster's last read lease, each new leader waits for read leases to expire before it
    commits.
    """
    STALE = 2
    """The read sees the state of the asked node, which may lack the newest writes."""
    REACHED = 3
    """Like STALE, but waits until the node has applied the entry at min_index. A STALE read with a min_index becomes
    REACHED."""
    LEADER = 4
    """Like LINEARIZABLE, but only the leader answers. Such a read never delays an election, because it does not ask the
    followers to withhold their votes from other nodes, as a `LEASE` read may do. geraft uses this level for its own
    reads."""


LOCAL_CONSISTENCIES = frozenset({Consistency.STALE, Consistency.REACHED})
"""Consistency levels that any node can serve without the leader."""

_BY_NAME = {level.name.lower(): level for level in (Consistency.LINEARIZABLE, Consistency.LEASE, Consistency.STALE)}


def checked_consistency(wanted: Consistency | str | None, min_index: int = 0) -> Consistency:
    """Return the consistency of a read from its arguments. Raises ConfigError.

    None stands for LINEARIZABLE, or for STALE if there is a min_index.
    """
    if wanted is None:
        level: Any = Consistency.STALE if min_index else Consistency.LINEARIZABLE
    else:
        level = _BY_NAME.get(wanted) if isinstance(wanted, str) else wanted
    if not isinstance(level, Consistency):
        raise ConfigError(f"consistency must be one of {', '.join(_BY_NAME)}, not {wanted!r}")
    if min_index == 0:
        return level
    check_index(min_index, "min_index")
    if level not in LOCAL_CONSISTENCIES:
        raise ConfigError(
            'min_index requires consistency="stale", because other reads see every write that was already answered'
        )
    return Consistency.REACHED


def check_index(index: int, what: str) -> None:
    """Raise ConfigError unless the number can be the index of an entry."""
    if not isinstance(index, int) or not 0 <= index <= INDEX_MAX:
        raise ConfigError(f"{what} must be the index of an entry, as returned by commit(), not {index!r}")


class SessionWrite(NamedTuple):
    """Identifies a write by its session and its number in that session, so that it is applied once however often it
    is
    sent.

    All three fields are 0 for NO_SESSION_KINDS. `number` and `answered_below` are 0 in the call that closes a session.

    answered_below: a write number below which the client has received all answers.
    """

    session: int
    number: int
    answered_below: int


def check_message_size(message: bytes, bytes_max: int) -> None:
    """Raise CommandTooLarge if the message is longer than bytes_max."""
    if len(message) > bytes_max:
        raise CommandTooLarge(
            f"{len(message)} bytes are more than the {bytes_max} that command_bytes_max and message_bytes_max allow"
        )


class LeasePath(IntEnum):
    """How a node has handled a lease read. A read may reach the node loop several times, but is counted only once."""

    PASSING = 1
    """A reader thread may try to pass the pending entries. After a conflict, the read takes one of the other paths."""
    LOCAL = 2
    ASKED = 3


class UsageMeter(Protocol):
    """Measures the time that the reads of a client take, and delays a client whose reads take too much time."""

    def took(self, seconds: float) -> None: ...

    def wait_for_turn(self, is_waited_for: Callable[[], bool]) -> None: ...


class RemoteCaller:
    """The remote client that made a call. Once its connection has ended, the answer is no longer needed.

    client: the client's name if access rules may apply to it (geraft.rights); "" for an unrestricted client.
    account: the UsageMeter that measures the client's reads; None if they are not measured.
    is_member: whether the calls arrive through another member, which has forwarded them.
    """

    __slots__ = ("account", "client", "gone", "is_member")

    def __init__(self, client: str = "", account: UsageMeter | None = None, *, is_member: bool = False) -> None:
        self.is_member = is_member
        self.client = client
        self.account = account
        self.gone = False

    def leave(self) -> None:
        """Note that the client is gone. Safe in any thread; never blocks."""
        self.gone = True


class Call(Waiter):
    """A call to a node, and the waiter for its answer.

    deadline: the time, on the clock `monotonic`, until which the node waits for a leader and an answer. A query
        that has started by then is still answered.
    forwarded: True if a member has forwarded the call. It is then not forwarded again.
    session: the session data, for the writes of a session and for the calls that open and close a session.
    caller: the remote client, if any.
    min_index: the log index that a read with Consistency.REACHED waits for, or after which a WAIT call looks for
        entries.
    """

    __slots__ = (
        "caller",
        "consistency",
        "deadline",
        "forwarded",
        "is_call",
        "kind",
        "lease_path",
        "message",
        "min_index",
        "session",
        "wait_for_leader",
    )

    def result(self, timeout_seconds: float | None, on_timeout: Callable[[], BaseException]) -> Any:
        if not self.wait(timeout_seconds):
            late = on_timeout()
            self.is_call = False  # the timeout is counted here, and a later failure is not counted again
            if waiters.call_failures is not None:
                waiters.call_failures[type(late).__name__] += 1
            raise late
        error = self.error
        if error is not None:
            try:
                # Several callers share the error: without this, each would append its own frames to the traceback.
                raise error.with_traceback(None)
            finally:
                del self, error  # avoids a reference cycle of error, frame and call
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
        caller: RemoteCaller | None = None,
        min_index: int = 0,
    ) -> None:
        Waiter.__init__(self)
        self.is_call = True
        self.lease_path: LeasePath | None = None
        self.kind = kind
        self.message = message
        self.deadline = deadline
        self.wait_for_leader = wait_for_leader
        self.consistency = consistency
        self.forwarded = forwarded
        self.session = session
        self.caller = caller
        self.min_index = min_index


class InlineRead(Call):
    """A read for which the caller runs process_read itself.

    The answer None means that the caller may now run the read on this node. Any other answer comes from another member,
    which has served the read instead.
    """

    is_passed_on = False
    """Whether the node loop has passed the read to the leader or to a reader thread, which may be running it."""


class RemoteCall(Call):
    """A call of a remote client. No thread of this process waits for it; a callback receives it when it is finished.

    sink: that callback. It gets a list of all calls that finished in one batch. It is called in any thread, and must
        not block.
    number: the number by which the client identifies the call.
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
        caller: RemoteCaller | None = None,
        min_index: int = 0,
    ) -> None:
        self.value = None
        self.error = None
        self.done = False
        self._deliver_to = sink
        self.is_call = True
        self.lease_path = None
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


class AppliedBarrier(Call):
    """A barrier on the leader. It completes once the app has applied every write that was answered before the
    barrier was submitted."""

    __slots__ = ()

    def __init__(self, deadline: float) -> None:
        super().__init__(CallKind.INDEX, b"", deadline=deadline, wait_for_leader=False, forwarded=True)


class AdminRequest(Waiter):
    """An admin request to the leader, and the waiter for its answer.

    deadline: the time, on the clock `monotonic`, until which the node looks for a leader.
    forwarded: True if a member has forwarded the request. It is then not forwarded again.
    """

    __slots__ = ("deadline", "forwarded")

    def __init__(self, deadline: float, *, forwarded: bool) -> None:
        super().__init__()
        self.deadline = deadline
        self.forwarded = forwarded

    def timed_out(self) -> OutcomeUnknown:
        """Return the error for a caller whose timeout expired."""
        return OutcomeUnknown(
            "the change was not complete in time: check the members, and repeat the request if needed"
        )


class TransferRequest(AdminRequest):
    """A request to transfer leadership.

    target: the id of the voter that is to lead; "" for the voter whose log is most up to date.
    """

    __slots__ = ("target",)

    def __init__(self, target: str, deadline: float = math.inf, *, forwarded: bool = True) -> None:
        super().__init__(deadline, forwarded=forwarded)
        self.target = target

    def timed_out(self) -> OutcomeUnknown:
        return OutcomeUnknown("the transfer was not complete in time, and may still succeed")


class MembershipRequest(AdminRequest):
    """Change the members. Answered with the resulting configuration."""

    __slots__ = ("change",)

    def __init__(self, change: MembershipChange, deadline: float, *, forwarded: bool = False) -> None:
        super().__init__(deadline, forwarded=forwarded)
        self.change = change
