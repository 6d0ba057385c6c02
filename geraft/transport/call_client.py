"""Callers' writes and reads over one stream per caller: the asking end. The other one is call_server.py.

What waits when a message leaves goes with it, in both directions: a call costs its share of a message.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

from geraft.calls.requests import INDEX_KINDS, READ_KINDS, SWEEP_GRACE_SECONDS, Call, check_size, in_ms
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
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import fail, finish
from geraft.tracing import followed
from geraft.transport import failures

PACK_BYTES = 1024 * 1024
PACK_COUNT = 4096
"""What one message carries at most, when many calls or answers wait; a single larger one goes alone."""
ITEM_BYTES = 80
"""What a call takes in a message beside its own bytes and the name of its group, or an answer beside its own."""
SWEEP_SECONDS = 1.0
"""How often the asking end looks for calls whose time has long run out."""

Returned = Callable[[list[Call], GeraftError], None]
"""Gets calls that certainly did not happen, and why. In any thread; must not block."""


class Waiting(Protocol):
    """Calls that wait to leave. Who puts or takes has the lock of the stream, or is the one who sends."""

    @property
    def waiting_count(self) -> int: ...

    def put(self, item: Call, size_bytes: int = 0) -> None: ...

    def take_more(self) -> Call | None:
        """The next one, or None."""

    def close(self) -> None: ...


class CallStream(ABC):
    """The asking end of a stream. Calls are handed in by any thread and answered in place.

    returned: who gets back the calls that certainly did not happen here and may elsewhere (never sent, or a read, or
    the other end does not lead); by default they are answered with the error. A write that was sent when the stream
    broke is answered OutcomeUnknown.
    timeout_margin_seconds: how much sooner than our caller the other end shall give up, so that its reason gets here.
    peer: how the other end is named in errors. waiting: for calls that wait.
    """

    def __init__(
        self,
        peer: str,
        waiting: Waiting,
        *,
        forwarded: bool = False,
        timeout_margin_seconds: float = 0.0,
        returned: Returned | None = None,
    ) -> None:
        self._peer = peer
        self._forwarded = forwarded
        self._timeout_margin_seconds = timeout_margin_seconds
        self._returned: Returned = returned or fail
        self._request_bytes_max = 0
        """Of a call that the other end takes; known once the stream is up."""
        self._notes: dict[Call, tuple[str, Returned]] = {}
        """Of calls that name a group, or whom to give them back to: as long as they are unanswered."""
        self._waiting = waiting
        self._lock = native_lock()
        self._sent: dict[int, Call] = {}
        self._next: Call | None = None
        """Taken from those that wait, and not sent yet: the last message was full."""
        self._number = 0
        self._sweep_at = monotonic() + SWEEP_SECONDS
        self._error: GeraftError | None = None

    @property
    def broken(self) -> bool:
        """Whether it takes no more calls: make a new one."""
        return self._error is not None

    @property
    def unanswered(self) -> int:
        """Calls that were sent, or are about to be, and have no answer yet."""
        return len(self._sent) + self._waiting.waiting_count + (self._next is not None)

    def submit(self, calls: list[Call], group: str = "", returned: Returned | None = None) -> None:
        """Send the calls; each is answered once, or given back. Any thread; never blocks.

        group: which of the other end's groups is meant, by default that of the stream. returned: who gets these calls
        back, by default whom the stream has for it.
        """
        with self._lock:
            error = self._error
            if error is None:
                if group or returned is not None:
                    self._notes.update(dict.fromkeys(calls, (group, returned or self._returned)))
                for call in calls:
                    self._waiting.put(call, len(call.message))
        if error is not None:
            (returned or self._returned)(calls, error)
        elif monotonic() > self._sweep_at:
            self._sweep()

    @abstractmethod
    def close(self) -> None:
        """End the stream; calls that were sent are answered as if it had broken. Any thread."""

    def _break(self, error: GeraftError, taken: int | None = None) -> None:
        """End the stream, and answer or return its calls. taken: how many the other end has seen, if it says so."""
        with self._lock:
            if self._error is not None:
                return
            self._error = error
            seen = self._number if taken is None else taken
            sent = [call for number, call in self._sent.items() if number <= seen]
            unsent = [call for number, call in self._sent.items() if number > seen]
            if self._next is not None and self._next not in self._sent.values():
                unsent.append(self._next)
            self._sent, self._next = {}, None
            while (call := self._waiting.take_more()) is not None:
                unsent.append(call)
        self._waiting.close()
        unknown = [call for call in sent if call.kind not in READ_KINDS]
        unsent += [call for call in sent if call.kind in READ_KINDS]
        if unknown:
            self._forget(unknown)
            sentence = f"the connection broke before the answer came ({error}): the write may have happened"
            fail(unknown, OutcomeUnknown(sentence))
        if unsent:
            kept = isinstance(error, Unreachable | UnknownGroup | ProposalDropped | NodeFull)
            self._give_back(unsent, error if kept else Unreachable(str(error)))

    def _give_back(self, calls: list[Call], error: GeraftError) -> None:
        """To each who wanted some of them back, all of those at once."""
        if not self._notes:
            self._returned(calls, error)
            return
        theirs: dict[Returned, list[Call]] = {}
        for call in calls:
            _, returned = self._notes.pop(call, ("", self._returned))
            theirs.setdefault(returned, []).append(call)
        for returned, some in theirs.items():
            returned(some, error)

    def _forget(self, calls: Iterable[Call]) -> None:
        """They are answered."""
        if self._notes:
            for call in calls:
                self._notes.pop(call, None)

    def _messages(self, first: Call) -> Iterator[bytes]:
        """What it is packed into, with all the calls that wait behind it. By one thread or greenlet at a time."""
        with self._lock:
            error = self._error
            if error is None:
                self._next = first
        if error is not None:
            self._give_back([first], error)
            return
        while True:
            with self._lock:
                call = self._next
                if call is None:
                    return  # all have left, or the stream has ended, and they were given back
                is_large = len(call.message) > self._request_bytes_max
                if is_large:
                    self._next = self._waiting.take_more()
                else:
                    number = self._number + 1
                    packed = self._packed(call)
            if is_large:
                self._refuse_large(call)
            else:
                yield self._encoded(packed, number)

    def _packed(self, first: Call) -> list[Call]:
        """It, and what goes with it in one message. Under the lock.

        Whoever sends may be interrupted after any of them, and may never come back: so each is always among those that
        were sent, or those that wait, or the next one.
        """
        packed: list[Call] = []
        size = 0
        call: Call | None = first
        while call is not None:
            length = len(call.message)
            if packed and (size + length > PACK_BYTES or len(packed) >= PACK_COUNT or length > self._request_bytes_max):
                break
            self._number += 1
            self._sent[self._number] = call
            packed.append(call)
            size += length + ITEM_BYTES
            if self._notes and (note := self._notes.get(call)) is not None:
                size += len(note[0])
            self._next = call = self._waiting.take_more()
        return packed

    def _encoded(self, calls: list[Call], number: int) -> bytes:
        """The message with these calls, of which the first has that number."""
        record = pb.CallReq(forwarded=self._forwarded)
        add, notes, margin = record.calls.add, self._notes, self._timeout_margin_seconds
        now = monotonic()
        for call in calls:
            remaining = call.deadline - now
            item = add()  # each field by itself: that takes half the time, and most have their defaults
            item.number = number
            item.kind = call.kind  # type: ignore[assignment]  # the numbers are the same
            item.message = call.message
            item.timeout_ms = in_ms(remaining - (margin if remaining > 5 * margin else remaining / 5))
            if call.consistency:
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
        return record.SerializeToString()

    def _refuse_large(self, call: Call) -> None:
        """The stream would break over it, and with it everybody's calls."""
        self._forget([call])
        try:
            check_size(call.message, self._request_bytes_max)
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
                        failed[key] = (failures.error_from_failure(answer.failure), [])
                    failed[key][1].append(call)
                else:
                    done.append(call)
                    values.append(answer.index if call.kind in INDEX_KINDS else answer.message)
        if done:
            self._forget(done)
            finish(done, values)
        for error, calls in failed.values():
            if isinstance(error, NotLeader | NoLeader | NodeStopped | UnknownGroup):
                self._give_back(calls, error)
            else:
                self._forget(calls)
                fail(calls, error)

    def _sweep(self) -> None:
        """Answer calls whose time ran out long ago: the other end should have, and nobody waits for them."""
        now = monotonic()
        late = []
        with self._lock:
            self._sweep_at = now + SWEEP_SECONDS
            for number, call in list(self._sent.items()):
                if now > call.deadline + SWEEP_GRACE_SECONDS:
                    late.append(self._sent.pop(number))
        if late:
            self._forget(late)
            fail(late, OutcomeUnknown(f"{self._peer} did not answer in time"))
