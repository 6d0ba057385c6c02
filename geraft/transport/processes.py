"""What leads to another process, for the nodes of many groups: each peer's link has a share of it.

All that leaves in one moment, of whatever groups, goes in one message. Two streams lead there: one for appends, one for
what must not wait behind them, heartbeats above all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from geraft.calls.requests import Call
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport import wire
from geraft.transport.call_client import CallStream, Returned
from geraft.transport.dialer import LazyChannel
from geraft.transport.grpc_calls import GrpcCalls
from geraft.transport.grpc_mode import Outbox, mode_for
from geraft.transport.keepalive import KeepAlive
from geraft.transport.lazy_grpc import grpc
from geraft.transport.peer_streams import Link, PeerStream
from geraft.transport.wire import BadMessage

log = Logger(__name__)

METHOD = "/geraft.Raft/Carry"
MESSAGE_BATCH_BYTES = 1024 * 1024
"""About what one message carries when much waits; a larger item goes alone."""
MESSAGE_BATCH_ITEMS = 4096
ITEM_BYTES = 16
"""What an item takes beside its message, at most."""
ITEMS_WAITING_MAX = 100_000
"""On one stream."""
BIG_KINDS = frozenset({pb.ITEM_KIND_APPEND_ENTRY_REQ, pb.ITEM_KIND_APPEND_ENTRY_REP})
"""What goes over the first stream; all else goes over the second."""


def message_batches(outbox: Outbox) -> Iterator[bytes]:
    """Messages with what waits in the outbox, (kind, bytes) each, until it is closed."""
    for kind, encoded in outbox:
        record = pb.MessageBatch()
        size_bytes = 0
        while True:
            record.items.add(kind=kind, message=encoded)
            size_bytes += len(encoded) + ITEM_BYTES
            if size_bytes >= MESSAGE_BATCH_BYTES or len(record.items) >= MESSAGE_BATCH_ITEMS:
                break
            more = outbox.take_more()
            if more is None:
                break
            if size_bytes + len(more[1]) + ITEM_BYTES > MESSAGE_BATCH_BYTES:
                yield record.SerializeToString()
                record, size_bytes = pb.MessageBatch(), 0
            kind, encoded = more
        yield record.SerializeToString()


class ProcessStream(PeerStream):
    """A stream to another process. It is kept up as long as a link of a group needs it."""

    def __init__(self, link: ProcessLink, *, bytes_max: int, big: bool) -> None:
        super().__init__(
            link,
            METHOD,
            link.take,
            bytes_max=bytes_max,
            newest_waits=False,
            reports=big,
            opening_count_max=ITEMS_WAITING_MAX,
            waiting_count_max=ITEMS_WAITING_MAX,
        )
        self._process = link
        self._feels_keepalive = not big

    def put_item(self, kind: int, encoded: bytes) -> None:
        """Any thread; never blocks. Dropped while the stream is not up, nor about to be, or when too much waits."""
        if kind == pb.ITEM_KIND_QUIESCE_REQ:
            # Never dropped by a stream that lives: the follower would take keep-alives for heartbeats of who is
            # quiescent no more.
            outbox = self._outbox
            if outbox is not None:
                outbox.put((kind, encoded), len(encoded))
        else:
            self._put((kind, encoded), len(encoded), monotonic())

    @property
    def _wanted(self) -> bool:
        return self._process.in_use

    def _requests(self, outbox: Outbox) -> Iterator[bytes]:
        return message_batches(outbox)

    def _came_up(self, outbox: Outbox) -> None:
        if self._feels_keepalive:
            self._process.keepalive = KeepAlive(self._process.hub.post)
        super()._came_up(outbox)

    def _went_down(self, reason: str) -> None:
        keepalive = self._process.keepalive
        if self._feels_keepalive and keepalive is not None:
            self._process.keepalive = None
            keepalive.end()
        super()._went_down(reason)


class ProcessLink:
    """Everything open towards one other process, for all groups: the links of their peers put into it and get from it.

    users: links that have a share of it, counted by the multiplexer. released: told of each that has one no more.
    """

    def __init__(
        self,
        hub: HubThread,
        config: Config,
        address: str,
        released: Callable[[ProcessLink], None],
        channel: LazyChannel,
    ) -> None:
        self._released = released
        self.hub = hub
        self.mode = mode_for(hub)
        self.peer = self.address = address
        self.channel = channel
        self.message_bytes_max = config.message_bytes_max
        self.keepalive: KeepAlive | None = None
        """The process's, while the second stream is up."""
        self.users = 0
        self._lock = native_lock()
        self._links: dict[tuple[str, str], Link] = {}
        self._calls: CallStream | None = None
        self._big = ProcessStream(self, bytes_max=2 * config.inflight_bytes_max, big=True)
        self._small = ProcessStream(self, bytes_max=config.inflight_bytes_max, big=False)

    @property
    def in_use(self) -> bool:
        return self.users > 0

    @property
    def up(self) -> bool:
        """Whether appends get through."""
        return self._big.up

    @property
    def members(self) -> list[tuple[str, str]]:
        """Whom the links lead to there, each with its group. Any thread."""
        return list(self._links)

    def put(self, kind: int, encoded: bytes) -> None:
        """Send a message of some group. Any thread; never blocks."""
        (self._big if kind in BIG_KINDS else self._small).put_item(kind, encoded)

    def share(self, group: str, link: Link) -> Share:
        """What a link of that group has of it; it gets what comes for it from now on."""
        with self._lock:
            self._links = {**self._links, (group, link.peer): link}
        self._big.open()
        self._small.open()
        if self._big.up:
            link.connected()
        return Share(self, group, link)

    def leave(self, group: str, link: Link) -> None:
        """The link has no share any more."""
        with self._lock:
            if self._links.get((group, link.peer)) is link:
                self._links = {key: other for key, other in self._links.items() if other is not link}
        self._released(self)

    def forward(self, calls: list[Call], group: str, returned: Returned) -> None:
        """Send calls of a group's callers; each is answered, or returned. Any thread; never blocks."""
        with self._lock:
            if self._calls is None or self._calls.broken:
                self._calls = GrpcCalls(self.channel, self.mode, self.address, forwarded=True)
            stream = self._calls
        stream.submit(calls, group, returned)

    def close(self) -> None:
        """Close it. Called where gRPC may be used."""
        self._big.close()
        self._small.close()
        with self._lock:
            calls = self._calls
        if calls is not None:
            calls.close()
        self.channel.close()

    def beat(self) -> None:
        """Tell the process that we live. Hub only."""
        if self._small.up:
            self._small.put_item(pb.ITEM_KIND_KEEPALIVE_REQ, b"")

    # What the streams report

    def connected(self) -> None:
        self._tell(lambda link: link.connected())

    def disconnected(self, reason: str) -> None:
        self._tell(lambda link: link.disconnected(reason))

    def failed(self, error: Any) -> None:
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            sentence = f"what listens at {self.address} holds no groups: make its nodes by a RaftHost"
            self._tell(lambda link: link.not_heard(sentence))
        else:
            self._tell(lambda link: link.failed(error))

    def _tell(self, tell: Callable[[Link], None]) -> None:
        """Each group; one that can't be told keeps no other from it, and the stream from coming up again."""
        for link in self._links.values():
            try:
                tell(link)
            except Exception:
                log.exception("a node could not be told of its link to %s", link.peer)

    # What comes back

    def take(self, encoded: bytes) -> None:
        """Raises BadMessage, which ends the stream."""
        for item in wire.parse(pb.MessageBatch.FromString, encoded).items:
            kind = item.kind
            if kind == pb.ITEM_KIND_KEEPALIVE_REP:
                if self.keepalive is not None:
                    self.keepalive.seen()
            elif kind == pb.ITEM_KIND_NOT_HEARD:
                self._take_not_heard(item.message)
            elif kind in wire.REPLY_KINDS:
                self._take_reply(kind, item.message)
            else:
                raise BadMessage(f"an item of kind {kind} is no reply")

    def _take_reply(self, kind: int, encoded: bytes) -> None:
        record = wire.parse(wire.PARSERS[kind][0], encoded)
        link = self._links.get((record.header.group, record.header.sender))
        if link is None:
            return
        try:
            link.take(kind, record)
        except BadMessage as error:  # of this group: the others go on
            link.not_heard(f"node {link.peer} answered what is no reply: {error}")
        except Exception:  # the same
            log.exception("a reply of %s could not be handled", link.peer)

    def _take_not_heard(self, encoded: bytes) -> None:
        record = wire.parse(pb.NotHeard.FromString, encoded)
        link = self._links.get((record.group, record.receiver))
        if link is None:
            return
        link.not_heard(record.sentence, passing=record.unknown_group)


class Share:
    """One peer's share of what leads to its process: a streams.Connection."""

    def __init__(self, process: ProcessLink, group: str, link: Link) -> None:
        self._process = process
        self._group = group
        self._link = link
        self.channel: LazyChannel = process.channel
        self.put = process.put
        self.unanswered = 0
        """The calls go on when the share is given back."""

    @property
    def up(self) -> bool:
        return self._process.up

    @property
    def stands(self) -> bool:
        return self._process.up

    @property
    def message_bytes_max(self) -> int:
        return self._process.message_bytes_max

    @property
    def keepalive(self) -> KeepAlive | None:
        return self._process.keepalive

    def forward(self, calls: list[Call], returned: Returned) -> None:
        self._process.forward(calls, self._group, returned)

    def tune(self, config: Config) -> None:
        """Nothing that can be tuned belongs to one group."""

    def close(self) -> None:
        self._process.leave(self._group, self._link)
