"""QueueGroup: takes messages from several queues as if they were one queue."""

from __future__ import annotations

from collections.abc import Iterable
from queue import Empty
from typing import Generic, TypeVar

from geraft.common.logs import Logger
from geraft.errors import OutcomeUnknown
from geraft.structures.coordination.claims import answer_deadline, deadline_after, retry_idempotent
from geraft.structures.queueing.queues import Message, Queue, messages_of
from geraft.structures.queueing.settling import acknowledge_all
from geraft.structures.queueing.takes import Take, Taken
from geraft.threads.native import monotonic
from geraft.watches.notifications import notify, wait_for

log = Logger(__name__)

T = TypeVar("T")

LINE_SECONDS = 0.9
"""Timeout above which a call registers as a waiter in the queues.

Registering costs two writes, but the next message is then assigned to the caller without a further write.
"""


class QueueGroup(Generic[T]):
    """Several queues that are consumed as if they were one queue.

        group = QueueGroup([store.queue("urgent"), store.queue("other")])
        for message in group.take_many(10): ...

    Queues that come first in the list are served first. With take_turns=True, the queues are served round-robin
    instead.
    """

    def __init__(self, queues: Iterable[Queue[T]], *, take_turns: bool = False) -> None:
        self.queues = list(queues)
        if not self.queues:
            raise ValueError("a group needs at least one queue")
        self.is_stopped = False
        self._takes_turns = take_turns
        self._first = 0
        """The position of the queue that is asked first."""
        self._stop_topic = "stop", self.queues[0].name, id(self)

    def take_many(
        self, count: int, block: bool = True, timeout: float | None = None, *, acknowledge: Iterable[Message[T]] = ()
    ) -> list[Message[T]]:
        """Take up to `count` messages from one of the queues, like Queue.take_many(). Waits for at most `timeout`
        seconds.

        Waiting callers are served in the order of their arrival, provided that their timeout is at least a second. The
        call keeps waiting while the cluster can't be reached. Raises queue.Empty after the timeout, and after stop().

        acknowledge: processed messages to acknowledge, like Queue.acknowledge_many(). They must all belong to one
        cluster. They are acknowledged in the same log entry as the first attempt to take messages. If some of them were
        no longer reserved for this caller, a warning is logged, and these messages are delivered again.
        """
        deadline = deadline_after(timeout) if block else 0
        take = self._new_take(count, deadline)
        if processed := list(acknowledge):
            try:
                if late := acknowledge_all(processed, None if self.is_stopped else take):
                    log.warning("%d processed messages come again, as their leases had ended", len(late))
            except OutcomeUnknown as error:
                log.warning("%d processed messages wait for the cluster: %s", len(processed), error)
            except BaseException as error:
                take.fail(error)
                raise
        return self._complete(take, deadline)

    def stop(self) -> None:
        """End all waiting calls. Safe in any thread and in signal handlers."""
        self.is_stopped = True
        notify(self._stop_topic)

    def _new_take(self, count: int, deadline: float | None) -> Take:
        first, waits_long = self._first, deadline is None or deadline - monotonic() > LINE_SECONDS
        return Take(self.queues[first:] + self.queues[:first], count, stands_in_line=waits_long)

    def _complete(self, take: Take, deadline: float | None) -> list[Message[T]]:
        """Return the messages that the request `take` gets, waiting for them until the deadline. Raises queue.Empty."""

        def look() -> list[Taken] | None:
            return [] if self.is_stopped else take.look()

        store = self.queues[0].store
        try:
            take.drop_expired()
            if self.is_stopped:
                take.end()
            elif not take.found and deadline != 0:
                # Only one cluster could wake the caller, so a group of several clusters polls.
                is_one = all(queue.store._geraft_kept() is store._geraft_kept() for queue in self.queues)
                wait_for(look, take.topics | {self._stop_topic}, deadline, store if is_one else None)
            elif not take.found:
                retry_idempotent(take.write, answer_deadline(store, deadline))
            if take.found:
                if self._takes_turns:
                    self._first = (self.queues.index(take.found[0].queue) + 1) % len(self.queues)
                return messages_of(take)
            take.end()
        except BaseException as error:
            take.fail(error)
            raise
        raise Empty
