"""What the nodes of many groups share in one process: a server, a link to each other process, and its keep-alives.

Both ends of a stream between two processes tell each other that they live, a few times a second. Those keep-alives
stand for the heartbeats of every quiescent group (runtime/quiescence.py), so an idle group costs nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import gevent

from geraft.common.logs import Logger
from geraft.config import Config
from geraft.errors import GeraftError, UnknownGroup
from geraft.names import ID_CHARACTERS_MAX
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport import failures, wire
from geraft.transport.authorization import access_for, check_sender
from geraft.transport.call_server import CallStreams
from geraft.transport.dialer import Dialer
from geraft.transport.groups import GROUP_CHARACTERS_MAX, group_of, unknown_group
from geraft.transport.grpc_mode import GrpcMode, Outbox, mode_for
from geraft.transport.health import Health
from geraft.transport.inbound import UnreadLimit
from geraft.transport.keepalive import KeepAlive
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import WATCH_SECONDS, Place, Rooms
from geraft.transport.liveness import Endings
from geraft.transport.opening import say_up
from geraft.transport.processes import ITEMS_WAITING_MAX, METHOD, ProcessLink, message_batches
from geraft.transport.rpcs import Context, OpenStreams
from geraft.transport.server import SERVICE, RaftHandlers
from geraft.transport.services import Services
from geraft.transport.wire import BadMessage

log = Logger(__name__)

CALL_METHOD = f"/{SERVICE}/Call"
ELECTIONS_AT_A_TIME = 10
"""When a process has ended: of so many of its groups, and after ELECTIONS_SECONDS of the next ones."""
ELECTIONS_SECONDS = 0.05


class Arrivals:
    """The receiving end of a stream of another process, and where the replies to all its nodes go.

    cancel: ends the stream, whatever it waits for. proven_member: as in AcceptedStream; the nodes of a process that has
    credentials share its id.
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
        self._limit = UnreadLimit(outbox, mode, cancel, ITEMS_WAITING_MAX)
        self.keepalive = KeepAlive(multiplexer.hub.post)
        self.error: Exception | None = None
        """Why the stream is ended by us."""
        self.place: Place | None = None
        """Kept for good once a member has been heard; until then others may take it."""

    def put(self, kind: int, encoded: bytes) -> None:
        """Send it back. Any thread; never blocks. Who sends and does not read what comes back is cut off."""
        self._limit.put((kind, encoded), len(encoded), "a process")

    def close(self) -> None:
        """Nothing: others use the stream."""

    def read(self, requests: Iterator[bytes]) -> None:
        """Hand in every item of the stream, until it ends."""
        try:
            for encoded in requests:
                for item in wire.parse(pb.MessageBatch.FromString, encoded).items:
                    self._take(item.kind, item.message)
                if self._outbox.closed:
                    break
        except BadMessage as error:
            self.error = error
        except grpc.RpcError:
            pass  # the other side is gone
        except Exception as error:
            if not self._outbox.closed:
                log.exception("what came from another process could not be handed in")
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
            self._hand_in(record, lambda record: wire.quiesce_offer(record, self.keepalive))
        elif kind in wire.REQUEST_KINDS:
            parser, decode = wire.PARSERS[kind]
            self._hand_in(wire.parse(parser, encoded), decode)
        else:
            raise BadMessage(f"an item of kind {kind} is no request")

    def _hand_in(self, record: Any, decode: Callable[[Any], Any]) -> None:
        """What is wrong with a message of one group is told, and ends nothing for the others."""
        header: pb.Header = record.header
        handlers = self._multiplexer.groups.get(header.group)
        if handlers is None:
            named = header.group[:GROUP_CHARACTERS_MAX]
            sentence = f"no node of the group {named!r} runs at {self._multiplexer.address} (yet)"
        else:
            try:
                check_sender(header.sender, self._proven_member)
                handlers.inbound.deliver(handlers.inbound.admit(record, decode), self)
                place = self.place
                if place is not None and place.silent_since is not None:
                    place.silent_since = None if handlers.services.is_member(header.sender) else monotonic()
                return
            except failures.EXPECTED as error:
                sentence = str(error)
            except Exception as error:
                log.exception("a message of peer %s could not be handled", header.sender)
                sentence = f"internal error of node {handlers.services.node_id}: {error}"
        refused = pb.NotHeard(
            group=header.group[:GROUP_CHARACTERS_MAX],
            receiver=header.receiver[:ID_CHARACTERS_MAX],
            sentence=sentence,
            unknown_group=handlers is None,
        )
        self.put(pb.ITEM_KIND_NOT_HEARD, refused.SerializeToString())


class GroupServer:
    """The way of one group into the server that all share: stands where RaftServer does."""

    def __init__(self, multiplexer: Multiplexer, group: str, handlers: RaftHandlers) -> None:
        self._multiplexer = multiplexer
        self._group = group
        self._handlers = handlers

    @property
    def address(self) -> str:
        return self._multiplexer.address

    def start(self) -> None:
        """Take calls from now on."""
        self._multiplexer.open(self._group, self._handlers)

    def stop(self, grace_seconds: float = 0.5, timeout_seconds: float = 5.0) -> None:
        """Take no more calls; the server goes on."""
        self._multiplexer.shut(self._group, self._handlers)


class Multiplexer(grpc.GenericRpcHandler):
    """Routes the calls that come to a process to their group's node, and keeps one link to each other process.

    address: where its server can be reached; set once it is known.
    """

    def __init__(self, hub: HubThread, config: Config, tls: Tls | None = None, *, hosted: bool = False) -> None:
        """hosted: whether the server is the user's."""
        self.tls = tls
        self.access = access_for(tls, hosted=hosted)
        self._dialer = Dialer.of(config, tls=tls)
        self.hub = hub
        self.config = config
        self.address = ""
        self._mode = mode_for(hub)
        self.rooms = Rooms(config)
        self.health = Health(self._mode, self.rooms.health)
        self.groups: dict[str, RaftHandlers] = {}
        self._inner: dict[str, grpc.GenericRpcHandler] = {}
        self._lock = native_lock()
        self._links: dict[str, ProcessLink] = {}
        self._arrivals: set[Arrivals] = set()
        self._endings = Endings(self._is_connected, lambda address: address, self._process_gone)
        self._open = OpenStreams(self._mode)
        self._calls = CallStreams(self.services_of, self._mode, config.message_bytes_max, self.rooms, self.access)

    # The server's side

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """What the process's gRPC server is given to serve."""
        return [self, *self.health.handlers()]

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        method: Any = handler_call_details.method
        if method == METHOD:
            return grpc.stream_stream_rpc_method_handler(self._carry)
        if not method.startswith(f"/{SERVICE}/"):
            return None
        group = group_of(handler_call_details.invocation_metadata)
        if not group and method == CALL_METHOD:
            return grpc.stream_stream_rpc_method_handler(self._calls.serve)
        inner = self._inner.get(group)
        if inner is not None:
            return inner.service(handler_call_details)

        def refuse(requests: Any, context: Context) -> Any:
            failures.abort(context, self.unknown(group))

        return grpc.stream_stream_rpc_method_handler(refuse)

    def unknown(self, group: str) -> UnknownGroup:
        """Why a group is not served here."""
        return unknown_group(group, self.address, self._inner)

    def services_of(self, group: str) -> Services:
        """The node of that group. Raises UnknownGroup."""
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

    def _carry(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """One thread or greenlet, the handler's, sends what is in the outbox; a second one reads the requests."""
        with self._open.opened(context) as outbox:
            arrivals = Arrivals(self, outbox, self._mode, context.cancel, self.access.proven_member(context))
            arrivals.place = place = self.rooms.processes.enter(context)
            try:
                with self._lock:
                    self._arrivals.add(arrivals)
                # First, as it is the reader who tells that the stream has ended: who opened it may be gone by now.
                self._mode.spawn(arrivals.read, requests, name="geraft process reader")
                say_up(context, "", self.config.message_bytes_max)
                yield from message_batches(outbox)
            finally:
                place.leave()
        if arrivals.error is not None:
            failures.abort(context, arrivals.error)

    def ended(self, arrivals: Arrivals) -> None:
        """A stream from another process has ended. Any thread."""
        with self._lock:
            self._arrivals.discard(arrivals)
        senders: set[tuple[str, str]] = set()
        for group, handlers in self.groups.items():
            senders.update((group, sender) for sender in handlers.inbound.senders_on(arrivals))
            handlers.inbound.forget((arrivals,))
        arrivals.keepalive.end()
        try:
            self.hub.post(self._look_for, senders)
        except GeraftError:
            pass  # the hub has ended, and so do we

    # Whether the process on the other end has ended, with all its nodes

    def _look_for(self, senders: set[tuple[str, str]]) -> None:
        for address, link in list(self._links.items()):
            if not senders.isdisjoint(link.members):
                self._endings.connection_ended(address)

    def _is_connected(self, address: str) -> bool:
        link = self._links.get(address)
        if link is None or link.up:
            return link is not None
        heard = (self.groups[group].inbound.hears(member) for group, member in link.members if group in self.groups)
        return any(heard)

    def _process_gone(self, address: str) -> None:
        """Tell each group, in the same order in every process. Not all of them at once: the elections of hundreds would
        hold up each other."""
        link = self._links.get(address)
        elections = 0
        for group, member in sorted(link.members) if link is not None else ():
            if group in self.groups and self.groups[group].services.peer_gone(member):
                elections += 1
                if elections % ELECTIONS_AT_A_TIME == 0:
                    gevent.sleep(ELECTIONS_SECONDS)

    # The links

    def link_to(self, address: str, id: str) -> ProcessLink:
        """The link to the process there, for one who attaches to it, and later detaches. Any thread. id: of whom he
        wants to reach there."""
        with self._lock:
            link = self._links.get(address)
            if link is None:
                channel = self._dialer.channel(address, id)
                link = self._links[address] = ProcessLink(self.hub, self.config, address, self.release, channel)
            link.users += 1
            return link

    def release(self, link: ProcessLink) -> None:
        """One has detached: close the link if that was the last one. Where gRPC may be used."""
        with self._lock:
            link.users -= 1
            if link.users or self._links.get(link.address) is not link:
                return
            del self._links[link.address]
        link.close()

    # Keep-alives

    def run(self) -> None:
        """Beat, and feel the keep-alives of the others; a greenlet on the hub."""
        watched_at = monotonic()
        while True:
            gevent.sleep(self.config.heartbeat_interval_seconds)
            if monotonic() - watched_at > WATCH_SECONDS:
                watched_at = monotonic()
                self.rooms.end_silent()
            for link in list(self._links.values()):
                try:
                    link.beat()
                except Exception:  # of one process: the keep-alives of the others go on
                    log.exception("no keep-alive for the process at %s", link.address)
            now = monotonic()
            for keepalive in self._keepalives():
                try:
                    keepalive.check(now)
                except Exception:
                    log.exception("a keep-alive could not be felt")

    def _keepalives(self) -> list[KeepAlive]:
        """Those of processes that we dialled, and of those that dialled us. Other threads change both meanwhile."""
        felt = [link.keepalive for link in list(self._links.values())]
        return [
            *(keepalive for keepalive in felt if keepalive is not None),
            *(each.keepalive for each in list(self._arrivals)),
        ]

    @property
    def quiescent_count(self) -> int:
        """Nodes that are quiescent, counted under every keep-alive that they are quiescent under."""
        return sum(keepalive.quiescent_count for keepalive in self._keepalives())

    def close(self) -> None:
        """End every stream. Where gRPC may be used."""
        self._open.close()
        self._calls.open.close()
        with self._lock:
            links, self._links = list(self._links.values()), {}
        for link in links:
            link.close()
