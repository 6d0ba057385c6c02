"""Client: blocking calls to a cluster from a process without a node."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from types import TracebackType
from typing import Self, cast
from weakref import finalize

from geraft.calls.pending import send_pending_calls
from geraft.calls.requests import RemoteCaller, timeout_in_ms
from geraft.client.backups import Backup, keep_connection, request_backup, request_leader_backup
from geraft.client.binding import Binding, FirstCluster
from geraft.client.cluster_methods import ClusterMethods, Session, check_read_from
from geraft.client.cluster_view import Seeds, parse_seeds
from geraft.client.gateway import Gateway
from geraft.client.remote_route import RemoteRoute
from geraft.client.rights import RightsCalls
from geraft.client.route import RouteSlot
from geraft.common.time_limits import CALL_SECONDS, time_limits
from geraft.config import MIB, Setting
from geraft.errors import ConfigError, NodeStopped, NothingHappened
from geraft.feeds.items import FeedPage, FeedRequest, FeedSource
from geraft.names import checked_address
from geraft.pb import geraft_pb2 as pb
from geraft.security.secret import credentials_from
from geraft.security.tls import Tls
from geraft.threads.native import monotonic, start_native_thread
from geraft.threads.per_process import ProcessLocal
from geraft.threads.waiters import check_timeout
from geraft.transport.clients.audit_log import ON_BEHALF_OF_KEY
from geraft.transport.protocol.groups import check_group
from geraft.transport.protocol.lazy_grpc import grpc


def _close_dropped(gateway: Gateway) -> None:
    """Close the connections of a client that was garbage-collected, because its hub would otherwise keep the sockets
    open.

    The work runs in a separate thread to avoid a deadlock: garbage collection may start anywhere, even while the
    current thread holds a lock that closing needs.
    """
    if not gateway.connections.is_closed and not gateway.connections.is_forked:
        with suppress(NodeStopped):  # no thread can be started: the process ends
            start_native_thread(gateway.close, name="geraft close")


class Client(ClusterMethods, RightsCalls):
    """Reads from and writes to a cluster. Finds the leader by itself, and follows it.

        with Client("127.0.0.1:7001,127.0.0.1:7002") as client:
            client.apply(b"deposit 10")

    seeds: addresses "host:port" of some nodes, as a list or in one string with commas; the client learns the others.
    For addresses that change, pass a function that returns them; it is called again whenever no leader is known. The
    constructor sends nothing.

    A client stays with the first cluster that it reaches, and keeps working with that cluster after the cluster is
    restored or recovered. It sends no call to a node of another cluster, and raises WrongCluster if only such nodes
    answer.

    A client is safe in any number of threads and greenlets, which share one stream. In a forked child it works too,
    with its own connections and its own session.

    Each call blocks only its caller. A read or write blocks for at most timeout_seconds (default: that of the client).
    Within that time the client retries failed reads. It retries a failed write only if the write certainly did not
    happen. A write that may have happened is not retried, and raises OutcomeUnknown.

    exactly_once: also retry writes that may have happened, but apply each of them only once. The client opens a session
    in the replicated state at its first write, and numbers its writes (Raft dissertation 6.3). Off by default, because
    the number of sessions is limited, and many writes are idempotent: see docs/toolkit/clients.md.

    group: the group to use, if the server processes host several groups. Servers without this group are skipped; if no
    node has it, calls raise UnknownGroup at their time limit.

    read_from: the node that reads are sent to: "leader", or "any" for all members in turn. A node that is not the
    leader first checks with the leader that its copy is current, except for stale reads.

    secret: the secret of the cluster, which allows every call. By default the variable GERAFT_SECRET, unless tls is
    given; "" for none.

    tls: the client's certificate and the authorities of the cluster, as a Tls or the directory of the files. A call
    that the client's access role does not allow raises AccessDenied.

    Retries: attempts are repeated after pauses of 20 to 250 ms. If a call is safe to repeat and gets no answer within 2
    s, the client sends it again, to another node if necessary. The next attempt waits for 4 s, and so on. A read whose
    query is running is not sent again as long as its node responds. If the client can't reach the leader for 3 s, its
    calls go through another member. The client always keeps the addresses in `seeds`, so that it can find the cluster
    through them after all members have moved.

    Slow reads: a read is also sent again if its node could not start the query in time. A process that is attached to
    the node of its machine leaves a silent node after one second. A query that waits for a lock of your app counts as
    running. But if the app had stalled on an entry before the query began, the read moves to another member, and the
    client avoids the stalled one for ten seconds. This applies to stale reads, to read_from="any", and to the reads of
    an attached process on a follower.

    Requests for the status, and changes of the members, wait for slow nodes until their timeout. They fail at once if
    every node refuses the connection.

    Unix signal handlers: a handler may write through a client or a node. The write raises ReentrantCall if the handler
    has interrupted one of the short steps in which a call holds a lock, and may do so if it has interrupted a query
    that the node runs in the main thread. With geraft.db, the write raises sqlite3.OperationalError during a statement
    of the same connection, and geraft.db.Locked during a write transaction of another connection to that database. Two
    waits are not detected, and last until the timeout: the wait for a lock of your app, and the wait for a transaction
    that is between two statements, if another thread or greenlet could still end it. If a handler blocks the gevent hub
    that the node needs, the leader queues its write, but raises OutcomeUnknown. An exactly-once write, a batch or a
    traced write raises that error only after its timeout.

    Choice of the cluster: if the addresses in `seeds` belong to several clusters, a new client uses the cluster that
    answers first. A node whose directory is still empty does not count. If the cluster is restored or recovered, the
    client switches permanently to the resulting cluster. It does so once that cluster has a leader, and no member of
    the former cluster answers. If you restore the same backup to the same addresses a second time, create a new client.
    Each restore or recovery begins a new generation of the cluster, whose number is the Unix time of that event. A new
    client chooses the latest generation that has a leader, and waits 0.1 s for seeds that are slow to answer.
    """

    is_node = False

    def __init__(
        self,
        seeds: Seeds | Callable[[], Seeds],
        timeout_seconds: float = CALL_SECONDS,
        *,
        exactly_once: bool = False,
        group: str = "",
        read_from: str = "leader",
        message_bytes_max: int = 256 * MIB,
        secret: str | None = None,
        tls: Tls | str | os.PathLike[str] | None = None,
    ) -> None:
        check_read_from(read_from)
        check_group(group)
        check_timeout(timeout_seconds)
        if not timeout_seconds:
            raise ConfigError("timeout_seconds must be above 0")
        super().__init__(timeout_seconds)
        self._seeds = seeds if callable(seeds) else parse_seeds(seeds)
        self._read_from = read_from
        self._group = group
        self._message_bytes_max = message_bytes_max
        self._tls = credentials_from(tls, secret)
        self._exactly_once = exactly_once
        self._closed = False
        self._acts_for: tuple[Client, str, str] | None = None
        """For a client that acting_for created: the original client, whose connections it shares, and the arguments
        `who` and `client`. None for any other client."""
        self._binding = self._make_binding()
        self._slot()

    def _make_binding(self) -> Binding:
        return FirstCluster()

    def _open(self) -> RouteSlot:
        if self._closed:
            raise NodeStopped("the client was closed")
        if self._acts_for is not None:
            return RouteSlot(self._make_route_for(*self._acts_for))
        route = self._make_route()
        slot = RouteSlot(route)
        finalize(slot, _close_dropped, route.gateway).atexit = False
        return slot

    def _make_route(self) -> RemoteRoute:
        return RemoteRoute(
            Gateway(self._seeds, self._message_bytes_max, self._group, self._tls, self._binding),
            self._timeout_seconds,
            self._message_bytes_max,
            spreads_reads=self._read_from == "any",
            exactly_once=self._exactly_once,
        )

    def _make_route_for(self, origin: Client, who: str, client: str) -> RemoteRoute:
        route = origin._remote()
        return RemoteRoute(
            route.gateway,
            self._timeout_seconds,
            self._message_bytes_max,
            spreads_reads=route.spreads_reads,
            caller=RemoteCaller(client),
            metadata=((ON_BEHALF_OF_KEY, who.encode(errors="replace")),),
            explain=route.explain,
        )

    def _remote(self) -> RemoteRoute:
        return cast(RemoteRoute, self._slot().route)

    def _has_ended(self) -> bool:
        return self._closed

    @property
    def _gateway(self) -> Gateway:
        return self._remote().gateway

    def __repr__(self) -> str:
        group = f"group {self._group} at " if self._group else ""
        seeds = parse_seeds(self._seeds()) if callable(self._seeds) else self._seeds
        return f"<Client of {group}{', '.join(seeds)}>"

    @property
    def servers(self) -> tuple[str, ...]:
        """All known addresses: the seeds and the members."""
        return self._gateway.view.servers

    @property
    def exactly_once(self) -> bool:
        """Whether each write is applied exactly once."""
        return self._exactly_once

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Waiting reads end with NodeStopped, and writes with OutcomeUnknown.

        Commands that later() has queued are sent first. If the client has a session for exactly-once writes, it then
        closes the session, which blocks for at most a second.
        """
        if self._closed:
            return
        send_pending_calls(self)
        if self._acts_for is not None:
            self._acts_for[0].close()
        elif (slot := self._slots.made()) is not None:  # None in a forked child that has not used the client
            cast(RemoteRoute, slot.route).close()
        self._closed = True

    def acting_for(self, who: str, client: str = "") -> Self:
        """Return a client that makes calls on behalf of another client. This is meant for servers that forward their
        clients' requests.

        The returned client shares the connections of this client, so it need not be closed. It does not retry a write
        that may already have happened, because it has no session by which the cluster would detect the duplicate.

        who: a description of the other client, for the audit log.
        client: the name that the other client has in the access rules. The rules for that name restrict the writes,
        reads and feeds of the returned client.
        """
        other = copy(self)
        other._slots = ProcessLocal()
        other._acts_for = self._acts_for[0] if self._acts_for else self, who, client
        return other

    def session(self) -> Session:
        """Return a session, whose writes are applied exactly once. Sends no messages yet."""
        if self._acts_for is not None:
            raise ConfigError("a client from acting_for() has no sessions: call session() on the original client")
        return super().session()

    def leader_elsewhere(self) -> Client | None:
        """Return the client through which the leader is called. For internal use.

        For a Client this is always the client itself, because the leader runs in another process.
        """
        return self

    def _wait_for_topics(
        self, topics: bytes, after: int, seconds: float, answered: Callable[[int, BaseException | None], None]
    ) -> None:
        """Ask the leader to answer once an entry after the index `after` notifies one of the topics.

        Used by geraft.watches.listener. See RemoteRoute.wait_for_topics for the arguments.
        """
        self._remote().wait_for_topics(topics, after, seconds, answered)

    def channel(self) -> grpc.Channel:
        """Return a gRPC channel that sends each call to the current leader. Use it to call your own gRPC services,
        which run beside each node.

            stub = BankStub(client.channel())

        Each call goes to the node that is the leader at the start of the call, and stays on that node. The service has
        to be available on the node's port (make_raft_service). Without a leader, a call raises grpc.RpcError with
        UNAVAILABLE after at most a second; with wait_for_ready=True it waits for a leader until its timeout. Closing
        the client or the channel ends calls with CANCELLED.

        The channel is safe in any thread and greenlet, also in a process patched by gevent. It never retries a
        call: after UNAVAILABLE, your method may or may not have run. See docs/toolkit/experimental.md.

        After a change of the leader, calls may go to the old leader for up to a second. Streams stay on the node
        where they began. If your gRPC method must run on the leader but is called on another node, return UNAVAILABLE:
        the next call then looks for the leader again. If a node stops responding altogether, a call to it fails after 2
        s. That limit is 40 s for requests over 32 KiB, and for calls that stream their requests and get a single
        response. Closing the channel does not close the client.

        A call with a single response blocks only its greenlet. In a process patched by gevent, a response stream also
        blocks only its greenlet, and request iterators and callbacks run in your hub. In an unpatched process, waiting
        for a stream blocks the thread. grpc.intercept_channel works. grpc.channel_ready_future does not, because the
        channel has several connections: use wait_for_ready=True.
        """
        from geraft.client.channel import LeaderChannel  # imported here, as it loads gRPC

        return LeaderChannel(lambda: self._gateway)

    # Feeds

    def _feed_source(self) -> FeedSource:
        """Return a feed source that keeps using one member as long as that member answers."""
        address = ""

        def ask(ask: FeedRequest) -> FeedPage:
            nonlocal address
            if not address and self._read_from == "any":
                deadline = monotonic() + self._timeout_seconds
                for _ in range(2):  # of two consecutive members in the rotation, at least one is not the leader
                    address = self._gateway.spread(deadline).address
                    if address != self._gateway.view.leader:
                        break
            try:
                return self.ask_feed(ask, address=address)
            except NothingHappened:
                address = ""
                raise

        return FeedSource(ask, self._has_ended)

    def ask_signals(self, after: int, wait_seconds: float, address: str) -> pb.ReadSignalsRep:
        """Return the signals with a number above `after` from the node at the address. Used by
        geraft.node.signal_listener."""
        deadline = monotonic() + wait_seconds + time_limits.client_feed_grace_seconds
        request = pb.ReadSignalsReq(after=after, timeout_ms=timeout_in_ms(wait_seconds))
        answer: pb.ReadSignalsRep = self._gateway.requests.ask(
            address, "ReadSignals", request, pb.ReadSignalsRep, deadline
        )
        return answer

    # Status and administration

    def unreached(self, address: str, timeout_seconds: float | None = None) -> dict[str, str]:
        """Make the node at the address try to connect to every other member. Returns the reason for each failed
        connection, as a dict by member id.

        Can raise Unreachable.
        """
        deadline = self._deadline(timeout_seconds)
        record = self._gateway.requests.ask(checked_address(address), "Reach", pb.ReachReq(), pb.ReachRep, deadline)
        return dict(record.silent)

    def take_snapshot(self, address: str = "", timeout_seconds: float = 60.0) -> int:
        """Make a snapshot on the node at the address, by default on the leader. See RaftNode.take_snapshot.

        Can raise SnapshotFailed or Unreachable. Raises OutcomeUnknown if the snapshot may still be made.

        Pass the arguments by name: the address comes first here, but the timeout comes first in RaftNode.take_snapshot.
        """
        return self._take_snapshot(address, timeout_seconds)

    def backup(self, address: str = "", timeout_seconds: float = 600.0, *, only_leader: bool = False) -> Backup:
        """Let the leader, or the node at the address, create a snapshot, and return it as the bytes of a backup
        file.

            with open("monday.geraft", "wb") as file:
                file.writelines(client.backup().pieces)

        A backup of the leader includes every write that was answered before this call. Blocks until the first bytes
        arrive.

        timeout_seconds: the time limit for the snapshot, and for the arrival of each piece. The whole transfer has no
            limit. Close `pieces` if you stop reading early.
        only_leader: if True, raise NotLeader unless the node at the address is the leader.

        Raises SnapshotFailed, NoLeader and Unreachable.
        """
        check_timeout(timeout_seconds)
        metadata = self._remote().metadata
        if address:
            address = checked_address(address)
            backup = request_backup(self._gateway, address, timeout_seconds, of_leader=only_leader, metadata=metadata)
        else:
            backup = request_leader_backup(self._gateway, self.cluster_info, timeout_seconds, metadata)
        return keep_connection(backup, self)

    def get_config(self, address: str, timeout_seconds: float | None = None) -> tuple[Setting, ...]:
        """Return the present settings of the node at the address. Raises Unreachable."""
        address = checked_address(address)
        deadline = self._deadline(timeout_seconds)
        return _settings(self._gateway.requests.ask(address, "GetConfig", pb.GetConfigReq(), pb.GetConfigRep, deadline))

    def tune_config(
        self, changes: Mapping[str, float], address: str, timeout_seconds: float | None = None
    ) -> tuple[Setting, ...]:
        """Change settings of the node at the address, and return all its settings afterwards. Either all changes are
        made or none.

        Can raise ConfigError or Unreachable. Raises OutcomeUnknown if the change may have been made. Repeating the
        change is safe.
        """
        address = checked_address(address)
        deadline = self._deadline(timeout_seconds)
        request = pb.TuneConfigReq(changes=changes)
        return _settings(
            self._gateway.requests.ask(
                address,
                "TuneConfig",
                request,
                pb.TuneConfigRep,
                deadline,
                changes_something=True,
                metadata=self._remote().metadata,
            )
        )

    def _deadline(self, timeout_seconds: float | None) -> float:
        """Return the deadline. Raises ConfigError for an invalid time limit."""
        deadline: float = monotonic() + self._seconds(timeout_seconds)
        return deadline


def _settings(record: pb.GetConfigRep | pb.TuneConfigRep) -> tuple[Setting, ...]:
    return tuple(
        Setting(
            setting.name,
            int(setting.value) if setting.value.is_integer() else setting.value,
            setting.tunable,
            setting.cluster,
        )
        for setting in record.settings
    )
