"""Connections between processes that hold nodes of many groups.

All nodes of a process share one server and one link to each other process. Messages of all groups that are sent at the
same moment travel in one batch. Two streams lead to each process, over separate connections: one for appends, one for
everything that must not wait behind them, such as heartbeats. The second stream also detects that the other process has
stopped responding. Forwarded calls of clients use the first connection.

Both ends of a stream exchange signs of life a few times a second. They replace the heartbeats of all quiescent groups
(runtime/loop/quiescence.py), so an idle group causes no traffic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import gevent

from geraft.calls.requests import Call
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core.entries import Pieces
from geraft.errors import GeraftError, UnknownGroup
from geraft.names import ID_CHARACTERS_MAX
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport.clients.call_client import GrpcCallStream, ReturnUnexecuted
from geraft.transport.clients.call_server import CallService
from geraft.transport.members.keepalive import ProcessKeepalive
from geraft.transport.members.liveness import PeerExitDetector
from geraft.transport.members.peer_inbound import UnreadReplyLimit
from geraft.transport.members.peer_streams import GrpcPeerStream, PeerConnectionOwner
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.dialer import Dialer, LazyChannel
from geraft.transport.protocol.groups import GROUP_CHARACTERS_MAX, group_in_metadata, unknown_group
from geraft.transport.protocol.grpc_mode import GrpcMode, mode_for
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import Outbox
from geraft.transport.protocol.rpcs import Context, OpenStreams, accept_stream
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.services import Services
from geraft.transport.serving.authorization import authorizer_for, check_sender
from geraft.transport.serving.health import HostHealth
from geraft.transport.serving.limits import WATCH_SECONDS, ConcurrencySlot, ServerLimits
from geraft.transport.serving.server import SERVICE, RaftHandlers

log = Logger(__name__)

CARRY_METHOD = "/geraft.Raft/Carry"
MESSAGE_BATCH_BYTES = 1024 * 1024
"""Approximate size limit for one batch. A larger message is sent in a batch of its own."""
MESSAGE_BATCH_ITEMS = 4096
ITEM_BYTES = 16
"""Upper bound for the encoding overhead of one item in a batch, without its message."""
ITEMS_WAITING_MAX = 100_000
"""Maximum number of queued items on one stream."""
APPEND_KINDS = frozenset({pb.ITEM_KIND_APPEND_ENTRY_REQ, pb.ITEM_KIND_APPEND_ENTRY_REP})
"""Item kinds that use the stream for appends. All other kinds use the second stream."""


def message_batches(outbox: Outbox) -> Iterator[bytes]:
    """Yield encoded batches of the outbox's items until the outbox is closed. Each item is a pb.ItemKind and an
    encoded message."""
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


class ProcessStream(GrpcPeerStream):
    """A stream to another process, kept open while a group uses the link."""

    def __init__(self, link: ProcessLink, *, bytes_max: int, big: bool) -> None:
        super().__init__(
            link,
            CARRY_METHOD,
            link.take,
            bytes_max=bytes_max,
            newest_waits=False,
            reports=big,
            channel=link.patient_channel if big else link.channel,
            opening_count_max=ITEMS_WAITING_MAX,
            waiting_count_max=ITEMS_WAITING_MAX,
        )
        self._process = link
        self._tracks_keepalive = not big

    def put_item(self, kind: int, encoded: bytes) -> None:
        """Queue a message. Dropped if the stream is neither up nor being opened, or if its queue is full. Safe in any
        thread; never blocks."""
        if kind == pb.ITEM_KIND_QUIESCE_REQ:
            # Never dropped while the stream is up. Otherwise the follower would take signs of life for heartbeats of a
            # leader that is not quiescent any more.
            outbox = self._outbox
            if outbox is not None:
                outbox.put((kind, encoded), len(encoded))
        else:
            self._put((kind, encoded), len(encoded), monotonic())

    @property
    def _is_wanted(self) -> bool:
        return self._process.in_use

    def _requests(self, outbox: Outbox) -> Iterator[bytes]:
        return message_batches(outbox)

    def _on_up(self, outbox: Outbox) -> None:
        if self._tracks_keepalive:
            self._process.keepalive = ProcessKeepalive(self._process.hub.post)
        super()._on_up(outbox)

    def _on_down(self, reason: str) -> None:
        keepalive = self._process.keepalive
        if self._tracks_keepalive and keepalive is not None:
            self._process.keepalive = None
            keepalive.end()
        if self._tracks_keepalive:
            self._process.is_silent()
        super()._on_down(reason)


class ProcessLink:
    """The link to one other process, shared by the peer links of all groups.

    users: number of peer links that use this link, counted by the multiplexer.
    released: a function that is called each time a peer link stops using this link.
    """

    def __init__(
        self,
        hub: HubThread,
        config: Config,
        address: str,
        released: Callable[[ProcessLink], None],
        channel: LazyChannel,
        patient_channel: LazyChannel,
    ) -> None:
        self._released = released
        self.hub = hub
        self.mode = mode_for(hub)
        self.peer = self.address = address
        self.channel = channel
        self.patient_channel = patient_channel
        self.message_bytes_max = config.message_bytes_max
        self.keepalive: ProcessKeepalive | None = None
        """Tracker of the other process's signs of life; None unless the heartbeat stream is up."""
        self.users = 0
        self._lock = native_lock()
        self._links: dict[tuple[str, str], PeerConnectionOwner] = {}
        self._calls: GrpcCallStream | None = None
        self._big = ProcessStream(self, bytes_max=2 * config.inflight_bytes_max, big=True)
        self._small = ProcessStream(self, bytes_max=config.inflight_bytes_max, big=False)

    @property
    def in_use(self) -> bool:
        return self.users > 0

    @property
    def up(self) -> bool:
        """Whether appends can be sent."""
        return self._big.up

    @property
    def members(self) -> list[tuple[str, str]]:
        """The peers in that process, as (group, member id). Safe in any thread."""
        return list(self._links)

    def put(self, kind: int, encoded: bytes) -> None:
        """Send a message of any group. Safe in any thread; never blocks."""
        (self._big if kind in APPEND_KINDS else self._small).put_item(kind, encoded)

    def connection_for(self, group: str, link: PeerConnectionOwner) -> GroupConnection:
        """Return the connection for the peer link of one group, and deliver that group's replies to the link from now
        on."""
        with self._lock:
            self._links = {**self._links, (group, link.peer): link}
        self._big.open()
        self._small.open()
        if self._big.up:
            link.connected()
        return GroupConnection(self, group, link)

    def leave(self, group: str, link: PeerConnectionOwner) -> None:
        """Stop delivering replies to this link."""
        with self._lock:
            if self._links.get((group, link.peer)) is link:
                self._links = {key: other for key, other in self._links.items() if other is not link}
        self._released(self)

    def forward(self, calls: list[Call], group: str, returned: ReturnUnexecuted) -> None:
        """Forward client calls of a group. Each call is answered or returned unexecuted. Safe in any thread; never
        blocks."""
        with self._lock:
            if self._calls is None or self._calls.broken:
                self._calls = GrpcCallStream(self.patient_channel, self.mode, self.address, forwarded=True)
            stream = self._calls
        stream.submit(calls, group, returned)

    def close(self) -> None:
        """Close all streams and channels. Call this only where gRPC may be used."""
        self._big.close()
        self._small.close()
        with self._lock:
            calls = self._calls
        if calls is not None:
            calls.close()
        self.channel.close()
        self.patient_channel.close()

    def keep_connected(self) -> bool:
        """Open the second stream (for heartbeats) if it is closed. Returns whether it is up."""
        self._small.open()
        return self._small.up

    def is_silent(self) -> None:
        """Handle an unresponsive process: end the append stream and the call stream, because the heartbeat stream
        has ended.

        Only the heartbeat stream can detect that the process does not respond.
        """
        self._big.give_up()
        with self._lock:
            calls = self._calls
        if calls is not None:
            calls.give_up()

    def send_sign_of_life(self) -> None:
        """Send a sign of life to the process. Runs on the hub."""
        if self._small.up:
            self._small.put_item(pb.ITEM_KIND_KEEPALIVE_REQ, b"")

    # Events of the streams

    def connected(self) -> None:
        self._notify_links(lambda link: link.connected())

    def disconnected(self, reason: str) -> None:
        self._notify_links(lambda link: link.disconnected(reason))

    def failed(self, error: Any) -> None:
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            reason = f"what listens at {self.address} holds no groups: make its nodes by a RaftHost"
            self._notify_links(lambda link: link.sender_rejected(reason))
        else:
            self._notify_links(lambda link: link.failed(error))

    def _notify_links(self, notify: Callable[[PeerConnectionOwner], None]) -> None:
        """Notify every group's link. An error in one of them must affect neither the others nor the stream."""
        for link in self._links.values():
            try:
                notify(link)
            except Exception:
                log.exception("the link to %s could not process a connection event", link.peer)

    # Replies

    def take(self, encoded: bytes) -> None:
        """Deliver a batch of replies. Raises BadMessage, which ends the stream."""
        for item in wire.parse(pb.MessageBatch.FromString, encoded).items:
            kind = item.kind
            if kind == pb.ITEM_KIND_KEEPALIVE_REP:
                if self.keepalive is not None:
                    self.keepalive.seen()
            elif kind == pb.ITEM_KIND_NOT_HEARD:
                self._take_sender_rejection(item.message)
            elif kind in wire.REPLY_KINDS:
                self._take_reply(kind, item.message)
            else:
                raise BadMessage(f"an item of kind {kind} is not a reply")

    def _take_reply(self, kind: int, encoded: bytes) -> None:
        record = wire.parse(wire.PARSERS[kind][0], encoded)
        link = self._links.get((record.header.group, record.header.sender))
        if link is None:
            return
        try:
            link.take(kind, record)
        except BadMessage as error:  # concerns one group; the others continue
            link.sender_rejected(f"node {link.peer} sent an invalid reply: {error}")
        except Exception:  # as above
            log.exception("a reply from %s could not be processed", link.peer)

    def _take_sender_rejection(self, encoded: bytes) -> None:
        record = wire.parse(pb.NotHeard.FromString, encoded)
        link = self._links.get((record.group, record.receiver))
        if link is None:
            return
        link.sender_rejected(record.sentence, passing=record.unknown_group)


class GroupConnection:
    """The PeerConnection of one group's link, over the shared link to the peer's process."""

    def __init__(self, process: ProcessLink, group: str, link: PeerConnectionOwner) -> None:
        self._process = process
        self._group = group
        self._link = link
        self.channel: LazyChannel = process.channel
        self.unanswered = 0
        """Always 0, because closing this connection does not interrupt any forwarded call."""

    def put(self, kind: int, encoded: bytes | Pieces) -> None:
        if kind == pb.ITEM_KIND_TIMEOUT_NOW_REQ:
            self._link.ask(
                "TimeoutNow", bytes(encoded), None
            )  # TimeoutNow has no reply: the receiver just starts an election
        else:
            self._process.put(kind, bytes(encoded))

    @property
    def up(self) -> bool:
        return self._process.up

    @property
    def any_up(self) -> bool:
        return self._process.up

    @property
    def message_bytes_max(self) -> int:
        return self._process.message_bytes_max

    @property
    def keepalive(self) -> ProcessKeepalive | None:
        return self._process.keepalive

    def forward(self, calls: list[Call], returned: ReturnUnexecuted) -> None:
        self._process.forward(calls, self._group, returned)

    def keep_connected(self, returned: ReturnUnexecuted) -> bool:
        return self._process.keep_connected()

    def tune(self, config: Config) -> None:
        """Do nothing: the connection is shared by all groups, and has no tunable setting that is specific to one
        group."""

    def close(self) -> None:
        self._process.leave(self._group, self._link)


CALL_METHOD = f"/{SERVICE}/Call"
ELECTIONS_AT_A_TIME = 10
"""Number of groups that start their elections together after a process has ended. The next set of groups follows
ELECTIONS_SECONDS later."""
ELECTIONS_SECONDS = 0.05


class InboundProcessStream:
    """Server side of a stream from another process. All nodes of this process send their replies over it.

    cancel: a function that ends the stream at once.
    proven_member: the id of the authenticated member, which all nodes of that process share; "" if the sender is not a
        member, None without authentication.
    """

    def __init__(
        self,
        multiplexer: Multiplexer,
        outbox: Outbox,
        mode: GrpcMode,
        cancel: Callable[[], object],
        proven_member: str | None,
    ) -> None:
        self._proven_member = proven_member
        self._multiplexer = multiplexer
        self._outbox = outbox
        self._limit = UnreadReplyLimit(outbox, mode, cancel, ITEMS_WAITING_MAX)
        self.keepalive = ProcessKeepalive(multiplexer.hub.post)
        self.error: Exception | None = None
        """Why this server ends the stream."""
        self.slot: ConcurrencySlot | None = None
        """The stream's concurrency slot. Until the stream has carried a message from a member, a new stream may
        evict it from the slot."""

    def put(self, kind: int, encoded: bytes) -> None:
        """Send a reply. The stream is closed if the other process does not read its replies. Safe in any thread; never
        blocks."""
        self._limit.put((kind, encoded), len(encoded), "a process")

    def close(self) -> None:
        """Do nothing: the stream must stay open, because other nodes use it too."""

    def read(self, requests: Iterator[bytes]) -> None:
        """Deliver every message of the stream until it ends."""
        try:
            for encoded in requests:
                for item in wire.parse(pb.MessageBatch.FromString, encoded).items:
                    self._take(item.kind, item.message)
                if self._outbox.closed:
                    break
        except BadMessage as error:
            self.error = error
        except grpc.RpcError:
            pass  # the other process has disconnected
        except Exception as error:
            if not self._outbox.closed:
                log.exception("a batch from another process could not be processed")
                self.error = error
        finally:
            self._multiplexer.ended(self)
            self._outbox.close()

    def _take(self, kind: int, encoded: bytes) -> None:
        if kind == pb.ITEM_KIND_KEEPALIVE_REQ:
            self.keepalive.seen()
            self.put(pb.ITEM_KIND_KEEPALIVE_REP, b"")
        elif kind == pb.ITEM_KIND_QUIESCE_REQ:
            record = wire.parse(pb.QuiesceReq.FromString, encoded)
            self._deliver(record, lambda record: wire.quiesce_offer(record, self.keepalive))
        elif kind in wire.REQUEST_KINDS:
            parser, decode = wire.PARSERS[kind]
            self._deliver(wire.parse(parser, encoded), decode)
        else:
            raise BadMessage(f"an item of kind {kind} is not a request")

    def _deliver(self, record: Any, decode: Callable[[Any], Any]) -> None:
        """Deliver a message to its group. An error is reported to the sender and does not affect other groups."""
        header: pb.Header = record.header
        handlers = self._multiplexer.groups.get(header.group)
        if handlers is None:
            named = header.group[:GROUP_CHARACTERS_MAX]
            reason = f"no node of the group {named!r} runs at {self._multiplexer.address} (yet)"
        else:
            try:
                check_sender(header.sender, self._proven_member)
                handlers.inbound.deliver(handlers.inbound.admit(record, decode), self)
                slot = self.slot
                if slot is not None and slot.idle_since is not None:
                    slot.idle_since = None if handlers.services.is_member(header.sender) else monotonic()
                return
            except failures.EXPECTED as error:
                reason = str(error)
            except Exception as error:
                log.exception("a message from peer %s could not be processed", header.sender)
                reason = f"internal error of node {handlers.services.node_id}: {error}"
        refused = pb.NotHeard(
            group=header.group[:GROUP_CHARACTERS_MAX],
            receiver=header.receiver[:ID_CHARACTERS_MAX],
            sentence=reason,
            unknown_group=handlers is None,
        )
        self.put(pb.ITEM_KIND_NOT_HEARD, refused.SerializeToString())


class GroupServer:
    """One group's view of the shared server. It has the interface of RaftServer."""

    def __init__(self, multiplexer: Multiplexer, group: str, handlers: RaftHandlers) -> None:
        self._multiplexer = multiplexer
        self._group = group
        self._handlers = handlers

    @property
    def address(self) -> str:
        return self._multiplexer.address

    def start(self) -> None:
        """Accept calls for the group."""
        self._multiplexer.open(self._group, self._handlers)

    def stop(self, grace_seconds: float = 0.5, timeout_seconds: float = 5.0) -> None:
        """Accept no more calls for the group; the server continues."""
        self._multiplexer.shut(self._group, self._handlers)


class Multiplexer(grpc.GenericRpcHandler):
    """Routes incoming RPCs to the node of their group, and keeps one link to each other process.

    address: the address of the shared server; set once it is known.
    """

    def __init__(self, hub: HubThread, config: Config, tls: Tls | None = None, *, hosted: bool = False) -> None:
        """Create a multiplexer without any groups.

        hosted: True if the gRPC server belongs to the host application.
        """
        self.tls = tls
        self.authorizer = authorizer_for(tls, hosted=hosted)
        self._dialer = Dialer.of(config, tls=tls)
        self.hub = hub
        self.config = config
        self.address = ""
        self._mode = mode_for(hub)
        self.server_limits = ServerLimits(config)
        self.health = HostHealth(self._mode, self.server_limits.health, SERVICE)
        self.groups: dict[str, RaftHandlers] = {}
        self._inner: dict[str, grpc.GenericRpcHandler] = {}
        self._lock = native_lock()
        self._links: dict[str, ProcessLink] = {}
        self._inbound: set[InboundProcessStream] = set()
        self._endings = PeerExitDetector(self._is_connected, lambda address: address, self._process_exited)
        self._open = OpenStreams(self._mode)
        self._calls = CallService(
            self.services_of, self._mode, config.message_bytes_max, self.server_limits, self.authorizer
        )

    # Incoming RPCs

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """Handlers for the process's gRPC server."""
        return [self, *self.health.handlers()]

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        method: Any = handler_call_details.method
        if method == CARRY_METHOD:
            return grpc.stream_stream_rpc_method_handler(self._serve_process)
        if not method.startswith(f"/{SERVICE}/"):
            return None
        group = group_in_metadata(handler_call_details.invocation_metadata)
        if not group and method == CALL_METHOD:
            return grpc.stream_stream_rpc_method_handler(self._calls.serve)
        inner = self._inner.get(group)
        if inner is not None:
            return inner.service(handler_call_details)

        def refuse(requests: Any, context: Context) -> Any:
            failures.abort(context, self.unknown(group))

        return grpc.stream_stream_rpc_method_handler(refuse)

    def unknown(self, group: str) -> UnknownGroup:
        """Return the error for an RPC to a group that has no node in this process."""
        return unknown_group(group, "this server", self._inner)  # clients add the address

    def services_of(self, group: str) -> Services:
        """The node of the group. Raises UnknownGroup."""
        handlers = self.groups.get(group)
        if handlers is None:
            raise self.unknown(group)
        return handlers.services

    def group_server(self, group: str, handlers: RaftHandlers) -> GroupServer:
        return GroupServer(self, group, handlers)

    def open(self, group: str, handlers: RaftHandlers) -> None:
        with self._lock:
            self.groups = {**self.groups, group: handlers}
            self._inner = {**self._inner, group: handlers.generic_handler()}

    def shut(self, group: str, handlers: RaftHandlers) -> None:
        with self._lock:
            if self.groups.get(group) is handlers:
                self.groups = {key: value for key, value in self.groups.items() if key != group}
                self._inner = {key: value for key, value in self._inner.items() if key != group}

    def _serve_process(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """Serve the stream of another process. The handler's thread or greenlet sends the replies; a second one reads
        the messages."""
        with self._open.opened(context) as outbox:
            inbound = InboundProcessStream(
                self, outbox, self._mode, context.cancel, self.authorizer.proven_member(context)
            )
            inbound.slot = slot = self.server_limits.processes.enter(context)
            try:
                with self._lock:
                    self._inbound.add(inbound)
                # Start the reader first: accept_stream raises if the other process has gone, and only the reader
                # reports the end of the stream.
                self._mode.spawn(inbound.read, requests, name="geraft process reader")
                accept_stream(context, "", self.config.message_bytes_max)
                yield from message_batches(outbox)
            finally:
                slot.release()
        if inbound.error is not None:
            failures.abort(context, inbound.error)

    def ended(self, inbound: InboundProcessStream) -> None:
        """Clean up after a stream from another process. Safe in any thread."""
        with self._lock:
            self._inbound.discard(inbound)
        senders: set[tuple[str, str]] = set()
        for group, handlers in self.groups.items():
            senders.update((group, sender) for sender in handlers.inbound.senders_over(inbound))
            handlers.inbound.forget((inbound,))
        inbound.keepalive.end()
        try:
            self.hub.post(self._check_processes, senders)
        except GeraftError:
            pass  # the hub has ended

    # Detection of processes that have ended

    def _check_processes(self, senders: set[tuple[str, str]]) -> None:
        for address, link in list(self._links.items()):
            if not senders.isdisjoint(link.members):
                self._endings.connection_ended(address)

    def _is_connected(self, address: str) -> bool:
        link = self._links.get(address)
        if link is None or link.up:
            return link is not None
        heard = (
            self.groups[group].inbound.has_stream_from(member) for group, member in link.members if group in self.groups
        )
        return any(heard)

    def _process_exited(self, address: str) -> None:
        """Notify the groups that a process has ended, in the same order in every process.

        Hundreds of simultaneous elections would delay each other, so the groups are notified in batches.
        """
        link = self._links.get(address)
        elections = 0
        for group, member in sorted(link.members) if link is not None else ():
            if group in self.groups and self.groups[group].services.peer_gone(member):
                elections += 1
                if elections % ELECTIONS_AT_A_TIME == 0:
                    gevent.sleep(ELECTIONS_SECONDS)

    # Links to other processes

    def link_to(self, address: str, id: str) -> ProcessLink:
        """Return the link to the process at this address. Call `release` after use. Safe in any thread.

        id: id of the member that is expected at the address.
        """
        with self._lock:
            link = self._links.get(address)
            if link is None:
                channels = self._dialer.channel(address, id), self._dialer.patient_channel(address, id)
                link = self._links[address] = ProcessLink(self.hub, self.config, address, self.release, *channels)
            link.users += 1
            return link

    def release(self, link: ProcessLink) -> None:
        """Release the link. The last release closes it. Call this only where gRPC may be used."""
        with self._lock:
            link.users -= 1
            if link.users or self._links.get(link.address) is not link:
                return
            del self._links[link.address]
        link.close()

    # Signs of life

    def run(self) -> None:
        """Send signs of life, and check those of other processes. Runs as a greenlet on the hub."""
        watched_at = monotonic()
        while True:
            gevent.sleep(self.config.heartbeat_interval_seconds)
            if monotonic() - watched_at > WATCH_SECONDS:
                watched_at = monotonic()
                self.server_limits.end_idle()
            for link in list(self._links.values()):
                try:
                    link.send_sign_of_life()
                except Exception:  # concerns one process; the others continue
                    log.exception("no sign of life could be sent to the process at %s", link.address)
            now = monotonic()
            for keepalive in self._keepalives():
                try:
                    keepalive.check(now)
                except Exception:
                    log.exception("the signs of life of a process could not be checked")

    def _keepalives(self) -> list[ProcessKeepalive]:
        """Return the ProcessKeepalive of each stream from or to this process. Safe while other threads add and
        remove streams."""
        felt = [link.keepalive for link in list(self._links.values())]
        return [
            *(keepalive for keepalive in felt if keepalive is not None),
            *(each.keepalive for each in list(self._inbound)),
        ]

    @property
    def quiescent_count(self) -> int:
        """Return the number of quiescent nodes. A node counts once for each process whose signs of life it depends
        on."""
        return sum(keepalive.quiescent_count for keepalive in self._keepalives())

    def close(self) -> None:
        """End all streams. Call this only where gRPC may be used."""
        self._open.close()
        self._calls.open.close()
        with self._lock:
            links, self._links = list(self._links.values()), {}
        for link in links:
            link.close()
