"""Client side of the stream that carries writes and reads, and its implementation over gRPC (rpc Call). The server
side is call_server.py.

Each message carries all calls that are queued when it is sent, and answers are batched in the same way. This lets many
calls share the cost of one message.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

from geraft.calls.requests import (
    INDEX_KINDS,
    READ_KINDS,
    SWEEP_GRACE_SECONDS,
    Call,
    CallKind,
    Consistency,
    check_message_size,
    timeout_in_ms,
)
from geraft.common.forks import keep_after_fork
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.config import ENVELOPE_BYTES
from geraft.core.entries import Pieces
from geraft.errors import (
    CommandTooLarge,
    GeraftError,
    NodeFull,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    UnknownGroup,
    Unreachable,
)
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import LARGE_BYTES, encode_bytes_field
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import fail, finish
from geraft.tracing import followed
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.dialer import LazyChannel
from geraft.transport.protocol.groups import group_metadata
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.rpcs import BYTES_KEY, wait_until_accepted
from geraft.transport.protocol.wire import BadMessage

log = Logger(__name__)

PACK_BYTES = 1024 * 1024
PACK_COUNT = 4096
"""Maximum number of calls or answers in one message. PACK_BYTES limits their total size; a call or answer above that
size is sent in a message of its own."""
ITEM_BYTES = 80
"""Upper bound for the encoding overhead of one call or answer in a message, without its payload and its group name."""
SWEEP_SECONDS = 1.0
"""Interval at which unanswered calls are checked for an expired deadline."""

ReturnUnexecuted = Callable[[list[Call], GeraftError], None]
"""Callback that receives calls which were certainly not executed, and the reason. Called in any thread; must not
block."""
CheckServer = Callable[[pb.ClusterInfoRep], None]
"""Callback that checks a server's cluster information, and raises WrongCluster if calls must not be sent to that
server. Called in any thread; must not block."""


class CallQueue(Protocol):
    """Queue of calls to be sent. Only the sending thread, or the holder of the stream's lock, may use it."""

    @property
    def waiting_count(self) -> int: ...

    def put(self, item: Call, size_bytes: int = 0) -> None: ...

    def take_more(self) -> Call | None:
        """Remove the next call and return it; None if the queue is empty."""

    def close(self) -> None: ...


class CallStream(ABC):
    """Sends calls from any thread over one stream, and completes each call with its answer.

    A write that was sent before the stream broke fails with OutcomeUnknown.

    returned: a callback for calls that this server certainly did not execute, and that may succeed elsewhere: calls
        that were never sent, reads, and calls to a server that is not the leader. By default these calls fail with the
        error.
    timeout_margin_seconds: the time that is subtracted from the caller's timeout to get the server's timeout, so that
        the server's error arrives before the caller gives up.
    peer: the name of the server in error messages.
    waiting: queue of the calls to be sent.
    check_server: called with the server's cluster information before any call is sent. The information is requested
        over the stream's own connection.
    """

    def __init__(
        self,
        peer: str,
        waiting: CallQueue,
        *,
        forwarded: bool = False,
        timeout_margin_seconds: float = 0.0,
        returned: ReturnUnexecuted | None = None,
        check_server: CheckServer | None = None,
    ) -> None:
        self._peer = peer
        self._check_server = check_server
        self._forwarded = forwarded
        self._timeout_margin_seconds = timeout_margin_seconds
        self._returned: ReturnUnexecuted = returned or fail
        self._request_bytes_max = 0
        """Size of the largest call that the server accepts; 0 until the stream is up."""
        self._packed_bytes_max = 0
        """Size of the largest call that is batched with other calls. Later calls may overtake a larger one."""
        self._own_returns: dict[Call, tuple[str, ReturnUnexecuted]] = {}
        """The group and the `returned` callback of each unanswered call, if they differ from the stream's defaults."""
        self._waiting = waiting
        self._lock = native_lock()
        self._sent: dict[int, Call] = {}
        self._next: Call | None = None
        """Call that was taken from the queue but did not fit into the last message."""
        self._number = 0
        self._sweep_at = monotonic() + SWEEP_SECONDS
        self._error: GeraftError | None = None

    @property
    def broken(self) -> bool:
        """Whether the stream has ended. An ended stream can't be used again."""
        return self._error is not None

    @property
    def error(self) -> GeraftError | None:
        """Why the stream has ended; None if it has not."""
        return self._error

    @property
    def is_up(self) -> bool:
        """Whether the server has accepted the stream, and it has not ended."""
        return self._error is None and self._request_bytes_max > 0

    @property
    def unanswered(self) -> int:
        """Number of queued or sent calls that have no answer yet."""
        return len(self._sent) + self._waiting.waiting_count + (self._next is not None)

    def submit(self, calls: list[Call], group: str = "", returned: ReturnUnexecuted | None = None) -> None:
        """Send the calls. Each call is either answered once or passed to `returned`. Safe in any thread; never
        blocks.

        group: the group on the server that the calls are for; by default the stream's group.
        returned: a callback that receives these calls if they are not executed; by default the stream's callback.
        """
        with self._lock:
            error = self._error
            if error is None:
                if group or returned is not None:
                    self._own_returns.update(dict.fromkeys(calls, (group, returned or self._returned)))
                for call in calls:
                    self._waiting.put(call, len(call.message))
        if error is not None:
            (returned or self._returned)(calls, error)
        elif monotonic() > self._sweep_at:
            self._sweep()

    def flush(self) -> None:  # noqa: B027  # over gRPC, a thread sends each call at once
        """Send the submitted calls now, instead of together with later ones."""

    def withdraw(self, call: Call) -> None:  # noqa: B027  # the queue of a gRPC stream has no way to remove an item
        """Remove a call that still waits for the stream to come up. The call then gets no answer."""

    @abstractmethod
    def close(self) -> None:
        """Close the stream. Calls already sent fail as if the connection had broken. Safe in any thread."""

    def _break(self, error: GeraftError, taken: int | None = None) -> None:
        """End the stream. Each unanswered call fails, or is passed to its `returned` callback.

        taken: the number of calls that the server has received; None if the server did not report it.
        """
        with self._lock:
            if self._error is not None:
                return
            self._error = error
            seen = self._number if taken is None else taken
            for number, passed in self._sent.items():
                if number > seen:
                    break
                seen += len(passed.message) > self._packed_bytes_max  # a later call may have overtaken it
            sent = [call for number, call in self._sent.items() if number <= seen]
            unsent = [call for number, call in self._sent.items() if number > seen]
            following = self._next
            if following is not None and not following.done and following not in self._sent.values():
                unsent.append(following)
            self._sent, self._next = {}, None
            while (call := self._waiting.take_more()) is not None:
                if call is not following:  # an interrupted sender may have left it in both places
                    unsent.append(call)
        self._waiting.close()
        unknown = [call for call in sent if call.kind not in READ_KINDS]
        unsent += [call for call in sent if call.kind in READ_KINDS]
        if unknown:
            self._forget(unknown)
            message = f"the connection broke before the answer came ({error}): the write may have happened"
            fail(unknown, OutcomeUnknown(message))
        if unsent:
            kept = isinstance(error, Unreachable | UnknownGroup | ProposalDropped | NodeFull)
            self._return(unsent, error if kept else Unreachable(str(error)))

    def _return(self, calls: list[Call], error: GeraftError) -> None:
        """Pass unexecuted calls to their `returned` callbacks, in one batch for each callback."""
        if not self._own_returns:
            self._returned(calls, error)
            return
        theirs: dict[ReturnUnexecuted, list[Call]] = {}
        for call in calls:
            _, returned = self._own_returns.pop(call, ("", self._returned))
            theirs.setdefault(returned, []).append(call)
        for returned, some in theirs.items():
            returned(some, error)

    def _forget(self, calls: Iterable[Call]) -> None:
        """Remove answered calls from the stream's bookkeeping."""
        if self._own_returns:
            for call in calls:
                self._own_returns.pop(call, None)

    def _take_next(self) -> Call | None:
        """Move the first call of the queue to _next. The caller holds the lock."""
        self._next = call = self._waiting.take_more()
        return call

    def _messages(self, first: Call | None = None) -> Iterator[bytes]:
        """Pack the queued calls into messages. Only one thread or greenlet may do this at a time.

        first: a call that was already taken from the queue.
        """
        with self._lock:
            error = self._error
            if error is None and first is not None:
                self._next = first
            elif error is None:
                self._take_next()
        if error is not None:
            if first is not None:
                self._return([first], error)
            return
        while True:
            with self._lock:
                call = self._next
                if call is None:
                    return  # all calls were sent, or the stream ended and returned them
                is_large = len(call.message) > self._packed_bytes_max
                if not is_large:
                    number = self._number + 1
                    packed = self._packed(call)
                elif len(call.message) <= self._request_bytes_max:
                    number = self._number = self._number + 1
                    packed = [call]
                    self._sent[number] = call
                    self._take_next()
                else:
                    packed = []
            if is_large and packed:
                self._send_low_priority(self._encoded(packed, number))
            elif is_large:
                # Answered before it leaves _next, so that an interrupted sender leaves no call without an answer.
                self._refuse_large(call)
                with self._lock:
                    if self._next is call:
                        self._take_next()
            else:
                yield self._encoded(packed, number)

    def _send_low_priority(self, message: bytes) -> None:
        """Send a message that later messages may overtake.

        This is called only for a call that is too large to be batched (_packed_bytes_max) but within the server's limit
        (_request_bytes_max).
        """
        raise NotImplementedError

    def _packed(self, first: Call) -> list[Call]:
        """Take the calls for one message from the queue, beginning with `first`. The caller holds the lock.

        A signal handler may raise in the sending thread between any two statements. To avoid losing a call, every call
        is at all times in the queue, in _next or in _sent.
        """
        packed: list[Call] = []
        size = 0
        call: Call | None = first
        while call is not None:
            length = len(call.message)
            if packed and (size + length > PACK_BYTES or len(packed) >= PACK_COUNT or length > self._packed_bytes_max):
                break
            self._number += 1
            self._sent[self._number] = call
            packed.append(call)
            size += length + ITEM_BYTES
            if self._own_returns and (note := self._own_returns.get(call)) is not None:
                size += len(note[0])
            call = self._take_next()
        return packed

    def _encoded(self, calls: list[Call], number: int) -> bytes:
        """Encode a message with these calls. `number` is the number of the first call."""
        record = pb.CallReq(forwarded=self._forwarded)
        add, notes, margin = record.calls.add, self._own_returns, self._timeout_margin_seconds
        is_large = len(calls) == 1 and len(calls[0].message) >= LARGE_BYTES
        now = monotonic()
        for call in calls:
            remaining = call.deadline - now
            # Setting the fields one by one takes half the time of a constructor call, as most keep their defaults.
            item = add()
            item.number = number
            item.kind = call.kind  # type: ignore[assignment]  # the numbers are the same
            if not is_large:
                item.message = call.message
            item.timeout_ms = timeout_in_ms(remaining - (margin if remaining > 5 * margin else remaining / 5))
            if call.consistency is Consistency.LEADER:
                item.consistency = pb.CONSISTENCY_LEASE
                item.leader_only = True
            elif call.consistency:
                item.consistency = call.consistency  # type: ignore[assignment]  # the numbers are the same
            if call.wait_for_leader:
                item.wait_for_leader = True
            if call.min_index:
                item.min_index = call.min_index
            if followed and (context := followed.get(call)) is not None:
                item.trace = context
            if (caller := call.caller) is not None and caller.client:
                item.client = caller.client
            if call.session is not None:
                item.session, item.write_number, item.answered_below = call.session
            if notes and (note := notes.get(call)) is not None:
                item.group = note[0]
            number += 1
        if is_large:  # protobuf would copy the message twice
            large = encode_bytes_field(pb.CallItem.MESSAGE_FIELD_NUMBER, [calls[0].message])
            encoded_item = Pieces([item.SerializeToString(), *large])
            record.ClearField("calls")
            encoded_calls = encode_bytes_field(pb.CallReq.CALLS_FIELD_NUMBER, [encoded_item])
            return b"".join([record.SerializeToString(), *encoded_calls])
        return record.SerializeToString()

    def _refuse_large(self, call: Call) -> None:
        """Fail a call that exceeds the server's limit. Sending it would break the stream for all callers."""
        self._forget([call])
        try:
            check_message_size(call.message, self._request_bytes_max)
        except CommandTooLarge as error:
            fail([call], error)

    def _answered(self, record: pb.CallRep) -> None:
        done, values = [], []
        failed: dict[bytes, tuple[GeraftError, list[Call]]] = {}
        with self._lock:
            sent = self._sent
            for answer in record.answers:
                call = sent.pop(answer.number, None)
                if call is None:
                    continue
                if answer.HasField("failure"):
                    key = answer.failure.SerializeToString()
                    if key not in failed:
                        error = failures.error_from_failure(answer.failure)
                        failed[key] = (failures.with_server_address(self._peer, error), [])
                    failed[key][1].append(call)
                else:
                    done.append(call)
                    values.append(answer.index if call.kind in INDEX_KINDS else answer.message)
        if done:
            self._forget(done)
            finish(done, values)
        for error, calls in failed.values():
            if isinstance(error, NotLeader | NoLeader | NodeStopped | UnknownGroup):
                self._return(calls, error)
            else:
                self._forget(calls)
                fail(calls, error)

    def _sweep(self) -> None:
        """Fail calls whose deadline passed long ago without an answer.

        Reads stay, because their deadline limits only the wait for the start of the query.
        """
        now = monotonic()
        late = []
        with self._lock:
            self._sweep_at = now + SWEEP_SECONDS
            for number, call in list(self._sent.items()):
                if now > call.deadline + SWEEP_GRACE_SECONDS and call.kind is not CallKind.READ:
                    late.append(self._sent.pop(number))
        if late:
            self._forget(late)
            fail(late, OutcomeUnknown(f"{self._peer} did not answer in time"))


_CALL = "/geraft.Raft/Call"
_CLUSTER_INFO = "/geraft.Raft/RequestClusterInfo"


class GrpcCallStream(CallStream):
    """A CallStream over gRPC, for servers that do not support frames.

    group: the group for calls that do not specify one.
    header: metadata that identifies the sending member and the receiver.
    options: further arguments for CallStream.
    """

    def __init__(
        self,
        channel: LazyChannel,
        mode: GrpcMode,
        peer: str,
        *,
        group: str = "",
        header: tuple[tuple[str, bytes], ...] = (),
        **options: Any,
    ) -> None:
        self._outbox = mode.outbox()
        super().__init__(peer, self._outbox, **options)
        self._channel = channel
        self._mode = mode
        self._group = group
        self._metadata: Any = (*group_metadata(group), *header, (BYTES_KEY, str(channel.message_bytes_max)))
        self._up = mode.outbox()
        """A queue that receives one item when the stream is up. Until then no call counts as sent."""
        self._rpc: Any = None
        mode.spawn(self._run, name="geraft call stream")

    def close(self) -> None:
        self._end(f"the connection to {self._peer} was closed")

    def give_up(self) -> None:
        """Close the stream because the server does not respond."""
        self._end(f"{self._peer}: it gives no sign of life")

    def _end(self, message: str) -> None:
        rpc = self._rpc
        if rpc is not None:
            self._mode.enter(rpc.cancel, name="geraft call stream close")
        self._break(Unreachable(message))

    def _break(self, error: GeraftError, taken: int | None = None) -> None:
        super()._break(error, taken)
        self._up.close()

    def _run(self) -> None:
        """Read the answers until the stream ends. Runs in a thread or greenlet of its own."""
        error: GeraftError = Unreachable(f"{self._peer} closed the connection")
        taken: int | None = None
        try:
            channel = self._channel.get()
            open_call: Any = channel.stream_stream(_CALL)
            rpc = self._rpc = keep_after_fork(open_call(self._requests(), metadata=self._metadata))
            if self._error is not None:  # closed in the meantime
                rpc.cancel()
            if bytes_max := wait_until_accepted(rpc):
                self._check_server_of(channel)
                self._request_bytes_max = min(bytes_max, self._channel.message_bytes_max) - ENVELOPE_BYTES
                self._packed_bytes_max = self._request_bytes_max
                self._up.put(True)
            for encoded in rpc:
                self._answered(wire.parse(pb.CallRep.FromString, encoded))
        except grpc.RpcError as failed:
            error = failures.error_from_rpc(failed, self._peer)
            taken = failures.taken_of(failed)
        except GeraftError as refused:
            error = refused
        except BadMessage as bad:
            error = Unreachable(f"{self._peer}: {bad}")
        except Exception as unexpected:
            if not isinstance(unexpected, ValueError):  # a closed channel raises it
                log.exception("the call stream to %s failed", self._peer)
            error = Unreachable(f"{self._peer}: {unexpected}")
        finally:
            self._break(error, taken)

    def _check_server_of(self, channel: Any) -> None:
        """Check that the server which accepted the stream belongs to the expected cluster; otherwise cancel the
        stream.

        The check is a separate RPC on the same channel, and a channel has one connection at a time. So a different
        server can answer the check only after the stream has ended, and then no call is sent.
        """
        if self._check_server is not None:
            try:
                ask = channel.unary_unary(_CLUSTER_INFO)
                encoded = ask(b"", timeout=time_limits.client_hello_seconds, metadata=group_metadata(self._group))
                self._check_server(wire.parse_answer(pb.ClusterInfoRep.FromString, encoded))
            except BaseException:
                self._rpc.cancel()
                raise

    def _requests(self) -> Iterator[bytes]:
        """Yield the messages to send. gRPC iterates over them in its own thread or greenlet."""
        if not next(self._up, False):
            return
        for first in self._outbox:
            yield from self._messages(first)
            if self._error is not None:
                return
