"""What members say to a node: admitted, decoded, handed in, and answered where it came from.

The same for a stream of its own and for a share of one: both bring records, and are where replies go.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Protocol, TypeVar

from geraft.common.logs import Logger
from geraft.core.membership import Refusal
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    RequestVote,
    RequestVoteReply,
)
from geraft.errors import Rejected
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import native_lock
from geraft.transport import failures, wire
from geraft.transport.grpc_mode import GrpcMode, Outlet
from geraft.transport.keepalive import QuiesceOffer
from geraft.transport.lazy_grpc import grpc
from geraft.transport.services import Services
from geraft.transport.votes import AwaitedVotes

log = Logger(__name__)

M = TypeVar("M")

Reply = AppendEntriesReply | HeartbeatReply | RequestVoteReply


def refusal_sentence(refusal: Refusal, header: pb.Header, services: Services) -> str:
    """Why a message is not heard, and what to do about it."""
    match refusal:
        case Refusal.FOREIGN_CLUSTER:
            return (
                f"node {services.node_id} belongs to cluster {services.cluster_id}, not to {header.cluster_id} of"
                f" {header.sender}: correct the address under which {header.sender} looks for {header.receiver},"
                " or the bootstrap list, which must be the same on all of a cluster's first voters"
            )
        case Refusal.WRONG_RECEIVER:
            return (
                f"this is node {services.node_id}, not {header.receiver}: correct the address under which"
                f" {header.sender} looks for {header.receiver}"
            )
        case Refusal.STORE_REPLACED:
            return (
                f"node {header.sender} answers from another store than the one this cluster knows (its log and vote"
                " were lost): it can't come back under its old id; remove it and add it under a new id, or start it"
                " with the data directory that it had when it stopped"
            )
    raise AssertionError(f"no sentence for {refusal!r}")


def refusal_of(header: pb.Header, services: Services) -> str:
    """Why we do not hear the sender of this header; "" if we do."""
    refusal: Refusal | None
    if header.cluster_id != services.cluster_id:
        refusal = Refusal.FOREIGN_CLUSTER
    elif header.receiver != services.node_id:
        refusal = Refusal.WRONG_RECEIVER
    else:
        refusal = services.admit(header.sender, header.sender_store)
    return "" if refusal is None else refusal_sentence(refusal, header, services)


def check_heard(header: pb.Header, services: Services) -> None:
    """Raises failures.Refused unless we hear the sender."""
    sentence = refusal_of(header, services)
    if sentence:
        raise failures.Refused(grpc.StatusCode.FAILED_PRECONDITION, Rejected(sentence))


class Replies(Protocol):
    """Takes the replies to a member: a stream of its own, or one that it shares. Any thread; never blocks."""

    def put(self, kind: int, encoded: bytes) -> None:
        """Send a reply. kind: a pb.ItemKind."""

    def close(self) -> None:
        """Another stream of the member has taken its place; for those that others share nothing changes."""


class UnreadLimit:
    """Lets replies out, and cuts off whoever sends and does not read what comes back.

    cancel: ends the stream, whatever it waits for.
    """

    def __init__(self, outbox: Outlet, mode: GrpcMode, cancel: Callable[[], object], waiting_max: int) -> None:
        self._outbox = outbox
        self._mode = mode
        self._cancel = cancel
        self._waiting_max = waiting_max

    def put(self, item: Any, size_bytes: int, who: str) -> None:
        """Any thread; never blocks."""
        outbox = self._outbox
        if outbox.waiting_count < self._waiting_max:
            outbox.put(item, size_bytes)
        elif not outbox.closed:
            log.warning("%s does not read its replies, and is cut off: %d wait", who, outbox.waiting_count)
            outbox.close()
            self._mode.enter(self._cancel, name="geraft cut off")


class Inbound:
    """The way in of one node. Any thread; never blocks."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._lock = native_lock()
        appends: dict[str, Replies] = {}
        heartbeats: dict[str, Replies] = {}
        votes: dict[str, Replies] = {}
        self._quiesces: dict[str, Replies] = {}
        self._replies: dict[type, dict[str, Replies]] = {
            AppendEntries: appends,
            OfferSnapshot: appends,
            AppendEntriesReply: appends,
            Heartbeat: heartbeats,
            HeartbeatReply: heartbeats,
            RequestVote: votes,
            RequestVoteReply: votes,
            QuiesceOffer: self._quiesces,
        }
        """Where the newest stream of each member is, by what comes over it and by what goes back."""
        self.awaited_votes = AwaitedVotes()

    def admit(self, record: Any, decode: Callable[[Any], M]) -> M:
        """The message in the record. Raises BadMessage for what no member could have sent, and failures.Refused for
        whom we do not hear."""
        message = decode(record)
        check_heard(record.header, self._services)
        return message

    def deliver(self, message: Any, replies: Replies) -> None:
        """Hand in a message that was admitted; what its sender is answered goes there from now on."""
        members = self._replies[type(message)]
        if members.get(message.sender) is not replies:
            with self._lock:
                replaced = members.get(message.sender)
                members[message.sender] = replies
            if replaced is not None:
                replaced.close()
        if isinstance(message, QuiesceOffer):
            self._services.deliver_note(message)
        else:
            self._services.deliver(message)

    def reply(self, to: str, message: Reply) -> None:
        """Send a reply on the newest stream of that member, or on the call that waits for it; dropped if there is
        none."""
        if isinstance(message, RequestVoteReply) and self.awaited_votes.answer(to, message):
            return
        replies = self._replies[type(message)].get(to)
        if replies is not None:
            services = self._services
            replies.put(wire.KINDS[type(message)], wire.encode(message, services.cluster_id, to, services.group))

    def answer_quiesce(self, to: str, term: int, number: int, quiescent: bool) -> None:
        """Tell a leader whether we are quiescent, as its offer of that number wants."""
        replies = self._quiesces.get(to)
        if replies is not None:
            header = wire.header_to(to, self._services, term)
            answer = pb.QuiesceRep(header=header, number=number, quiescent=quiescent)
            replies.put(pb.ITEM_KIND_QUIESCE_REP, answer.SerializeToString())

    def forget(self, gone: Collection[Replies]) -> None:
        """Streams have ended: nothing more goes there. A successor may be taking over in another thread."""
        with self._lock:
            for members in self._replies.values():
                for sender, replies in list(members.items()):
                    if replies in gone:
                        members.pop(sender, None)

    def hears(self, member: str) -> bool:
        """Whether a stream stands over which the member was heard."""
        return any(member in members for members in self._replies.values())

    def senders_on(self, replies: Replies) -> list[str]:
        """Whom the stream has brought messages of."""
        with self._lock:
            return [sender for members in self._replies.values() for sender, each in members.items() if each is replies]
