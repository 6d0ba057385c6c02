"""LoopEvents: passes the events of other threads to the node loop, and decides which of them wake it."""

from __future__ import annotations

from functools import partial

from gevent.event import Event as GeventEvent

from geraft.core.effects import Role
from geraft.core.events import Applied, Event, Persisted
from geraft.core.messages import AppendEntriesReply, PeerMessage
from geraft.core.progress import ReplicationState
from geraft.core.raft import Raft
from geraft.core.replication import agreed_index
from geraft.threads.inbox import Inbox

ACKS_TO_WAIT_MAX = 8
"""Maximum number of messages in flight to a peer at which the peer's acknowledgement need not wake the loop."""


class TickDue:
    """Item in the inbox: time has passed."""


TICK_DUE = TickDue()


class WakeUp:
    """Item in the inbox: wakes a quiescent node, as its keep-alive has stopped or forwarded calls have returned."""


WAKE_UP = WakeUp()


class LoopEvents:
    """Puts events into the node loop's inbox. Any thread; never blocks, except for put_and_wait.

    The threads of a node start before its core and its inbox exist, and end after the loop. So is_open is true only
    while the node runs, and events at other times are dropped.

    The log writer and the threads that receive messages read the role, the commit index and the followers' progress
    here, but only to decide whether to wake the loop. An outdated value only causes a delay, because the loop handles
    every queued event at its next tick at the latest.
    """

    inbox: Inbox
    raft: Raft

    def __init__(self) -> None:
        self.is_open = False
        self.applied_is_urgent = False
        """Whether progress of the app must wake the loop, because a call or the core waits for it. Set by the loop."""

    def connect(self, inbox: Inbox, raft: Raft) -> None:
        self.inbox = inbox
        self.raft = raft

    def put(self, event: object) -> None:
        if self.is_open:
            self.inbox.put(event)

    def put_and_wait(self, event: Event, timeout_seconds: float | None = None) -> None:
        """Add an event, and block until the core has processed it. For a greenlet on the hub, other than the loop.

        If the node ends meanwhile, only the time limit or the end of the calling greenlet ends the wait.
        """
        processed = GeventEvent()
        self.put(event)
        self.put(partial(processed.set))
        processed.wait(timeout_seconds)

    def put_without_waking(self, event: object) -> None:
        """Add an event without waking the loop. It is handled with the next event that wakes the loop, or at the next
        tick."""
        if self.is_open:
            self.inbox.put_without_waking(event)

    def applied(self, index: int) -> None:
        """The app has applied the log up to index."""
        if self.is_open:
            self.inbox.put_without_waking(Applied(index=index))
            if self.applied_is_urgent:
                self.inbox.put(TICK_DUE)

    def persisted(self, event: Persisted) -> None:
        """Report that the log writer has made entries durable.

        This wakes the loop only if an election or a commit is waiting for just this write.
        """
        if not self.is_open:
            return
        self.inbox.put_without_waking(event)  # queued first: if it becomes urgent meanwhile, the loop finds it
        raft = self.raft
        if raft.role is Role.CANDIDATE or (
            (leader := raft.leadership) is not None
            and event.last_entry is not None
            and agreed_index(raft, leader, event.last_entry.index) > raft.commit_index
        ):
            self.inbox.wake()

    def message_arrived(self, message: PeerMessage) -> None:
        """Take a message of a peer, if is_open. Acknowledgements of committed entries do not wake the loop."""
        raft = self.raft
        if (
            type(message) is AppendEntriesReply
            and message.rejected is None
            and message.match_index <= raft.commit_index
            and message.term == raft.term
            and not raft.is_transferring
            and (progress := raft.progress_of(message.sender)) is not None
            and progress.state is ReplicationState.PIPELINE
            and len(progress.inflight) <= ACKS_TO_WAIT_MAX
            and progress.next_index > raft.log.last_entry.index  # otherwise the message makes room for further entries
        ):
            self.inbox.put_without_waking(message)
        else:
            self.inbox.put(message)
