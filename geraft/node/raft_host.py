"""RaftHost: nodes of many groups in one process, on one port."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable, Mapping
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from geraft.app import RaftApp
from geraft.calls.pending import send_pending_calls
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.errors import ConfigError
from geraft.names import checked_address, checked_dial, checked_member_address
from geraft.node.plugin_pages import GroupPages
from geraft.node.raft_node import RaftNode
from geraft.runtime.startup.lifecycle import Phase
from geraft.runtime.startup.shared_runtime import SharedRuntime
from geraft.security.secret import credentials_from
from geraft.security.tls import Tls
from geraft.simple import SimpleRaftApp
from geraft.storage.base import RaftStorage
from geraft.threads.native import monotonic, native_lock
from geraft.threads.per_process import ProcessBound
from geraft.threads.pool import ThreadPool
from geraft.threads.process_exit import ExitStep, exit_steps
from geraft.threads.waiters import Waiter, check_timeout, finish
from geraft.transport.protocol.groups import check_group
from geraft.transport.serving.server import HostedHandler

if TYPE_CHECKING:
    import grpc

log = Logger(__name__)

STOPPING_THREADS_MAX = 16
"""Maximum number of nodes that are stopped in parallel. Each node first transfers its leadership."""


class _GroupNode(RaftNode):
    """A node that reports its start and an intended stop to its host, whose readiness depends on it."""

    def __init__(
        self, app: RaftApp | SimpleRaftApp, storage: RaftStorage, *, shared: SharedRuntime, group: str, **options: Any
    ) -> None:
        super().__init__(app, storage, shared=shared, group=group, **options)
        self._host_runtime = shared

    @property
    def has_failed(self) -> bool:
        """Whether an error has ended the node or its start. Stays true after stop()."""
        return self._runtime.life.cause is not None

    def start(self, timeout_seconds: float = 30.0) -> Self:
        if self._runtime.life.phase is Phase.NEW:
            self._host_runtime.expect_group(self._runtime.spec.group)
        return super().start(timeout_seconds)

    def stop(self, timeout_seconds: float | None = None) -> None:
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
        # A node that has ended leaves the group alone: either it has failed, or another node may run the group by now.
        if self._runtime.life.phase in (Phase.NEW, Phase.STARTING, Phase.RUNNING):
            self._host_runtime.release_group(self._runtime.spec.group)
        super().stop(timeout_seconds)


class RaftHost(ProcessBound):
    """Runs nodes of many groups in this process. Each group is a cluster of its own, with its app, log and members.

        with RaftHost("10.0.0.1:7001", tls="certs/n1") as host:
            for tenant in tenants:
                host.node(tenant, App(tenant), SqliteStorage(f"{tenant}.db"), id="n1", bootstrap=members).start()

    All nodes share one port, one gevent hub thread and two pools of native threads. They also share two connections to
    each other process: one for log entries and forwarded calls, and one for heartbeats and votes. An idle group
    quiesces, which means that it stops its heartbeats. One keep-alive message between each pair of processes replaces
    the heartbeats of all idle groups. So a process can run a thousand groups if only some of them are busy. All members
    of a group must run in a RaftHost.

    listen: the "host:port" to bind. Port 0 takes a free port.
    advertise: the "host:port" under which other processes reach the host, if it differs from `listen`.
    dial, secret, tls, insecure: the same as in RaftNode. With tls, all nodes of the host have the node id that is
    written in the certificate.
    id: the id of all nodes of the host. Required with a secret.
    server: your own gRPC server, which serves the nodes beside your services at the address `listen`; see
    make_raft_service.
    config: the config of the host, and of every node that has no config of its own. Its heartbeat interval is also the
    interval of the keep-alives.
    quiesce_after_seconds: the idle time after which a group stops its heartbeats; 0 for never.
    storage_threads_max, app_threads_max: the sizes of the pools of native threads for log stores and for apps. An app
    that blocks occupies one thread.

    Every method may be called from any thread and any greenlet, and blocks only its caller. A host can be started once.
    In a forked child it raises NodeForked: create another host there.

    The host has a timer that ticks twice per heartbeat interval, as set in the host's config. Shorter times in the
    config of a node are rounded up to one tick. In a process patched by gevent, the app threads are greenlets. The work
    of one group runs in order, and never on two threads at a time. The gRPC health service reports the readiness of the
    host under the service name geraft.Raft, and that of each group under geraft.Raft/NAME. If you passed a group to
    start() and that group's node fails, the host stops being ready. To make it ready again, start a new node for that
    group, or remove the group with forget().

    A quiescent group is an idle group that has stopped its heartbeats. It wakes up when it gets a call or a message, or
    when its members or settings change. Its first read with the consistency "lease" then has to wait for a round of
    heartbeats. If a process sends no keep-alive for three quarters of an election timeout, all groups with a member in
    that process wake up. A group can also quiesce while a member's process is down, and brings that member up to date
    when it is back.

    A gRPC client selects the group with the metadata key `geraft-group`. Within a stream of the RPC `Call`, each call
    can select a different group. A node outside a RaftHost rejects calls that name a group.
    """

    def __init__(
        self,
        listen: str,
        *,
        advertise: str = "",
        config: Config | None = None,
        dial: Mapping[str, str] | None = None,
        id: str = "",
        secret: str | None = None,
        tls: Tls | str | os.PathLike[str] | None = None,
        insecure: bool = False,
        server: grpc.Server | None = None,
        quiesce_after_seconds: float = 0.3,
        storage_threads_max: int = 8,
        app_threads_max: int = 32,
    ) -> None:
        listen = checked_address(listen, "listen")
        if advertise:
            advertise = checked_member_address(advertise, "advertise")
        dial = checked_dial(dial)
        for name, threads in (("storage_threads_max", storage_threads_max), ("app_threads_max", app_threads_max)):
            if threads < 1:
                raise ConfigError(f"{name} must be at least 1, not {threads!r}")
        check_timeout(quiesce_after_seconds)
        self.config = config if config is not None else Config()
        self._advertise = advertise
        self._dial = dial
        self._tls = tls = credentials_from(tls, secret, id)
        if tls is not None and tls.is_from_secret and not id:
            raise ConfigError("a host with a secret needs one id for all its nodes: pass it to RaftHost as id")
        self._id = id
        self._lock = native_lock()
        self._nodes: dict[str, _GroupNode] = {}
        self._shared = SharedRuntime(
            listen,
            self.config,
            tls=tls,
            insecure=insecure,
            hosted_handler=HostedHandler(server) if server is not None else None,
            pages=GroupPages(lambda: {group: node.pages for group, node in self.nodes.items()}),
            storage_threads_max=storage_threads_max,
            app_threads_max=app_threads_max,
            quiesce_after_seconds=quiesce_after_seconds,
        )

    def __repr__(self) -> str:
        return f"<RaftHost at {self.address} with {len(self._nodes)} nodes, {self._shared.state}>"

    def start(self, timeout_seconds: float = 30.0, *, groups: Iterable[str] = ()) -> Self:
        """Listen on the port. Blocks until the port is open. Start each node by its own start().

        groups: the groups that the host will run. The endpoint `/ready` answers with HTTP status 503 until all these
        groups are ready, including the groups whose nodes have not started yet. It also checks every other group whose
        node you have started. It stops checking a group when you stop its node, remove that node from its cluster, or
        call forget(). But stopping a node that has failed does not make the host ready.

        Raises AddressInUse, ConfigError and GrpcHubTaken. The host then releases its port and can't be started again.
        """
        check_timeout(timeout_seconds)
        groups = tuple(groups)
        for group in groups:
            check_group(group)
        self._shared.start(timeout_seconds, groups)
        _running.add(self)
        return self

    def stop(self, timeout_seconds: float | None = None) -> None:
        """Stop all nodes, each after transferring leadership, and close the port. Does nothing if the host has stopped.

        Blocks like RaftNode.stop.
        """
        if timeout_seconds is None:
            for node in list(self._nodes.values()):
                send_pending_calls(node)
            timeout_seconds = self.config.stop_timeout_seconds
        check_timeout(timeout_seconds)
        _running.discard(self)
        if not self._shared.running:
            return
        self._shared.report_unhealthy()
        deadline = monotonic() + timeout_seconds
        nodes = list(self._nodes.values())
        pool = ThreadPool("geraft stopping", min(STOPPING_THREADS_MAX, max(len(nodes), 1)))
        waiters = []
        for node in nodes:
            waiter = Waiter()
            waiters.append(waiter)
            pool.submit(partial(_stop, node, waiter, deadline))
        for waiter in waiters:
            waiter.wait(max(deadline - monotonic(), 0.0) + 1.0)
        pool.end_soon()
        self._shared.stop(max(deadline - monotonic(), 1.0))

    def __enter__(self) -> Self:
        if not self._shared.running:
            self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    @property
    def address(self) -> str:
        """Address on which the host listens, "host:port"."""
        return self._shared.address

    @property
    def nodes(self) -> dict[str, RaftNode]:
        """All nodes by group, except for those removed by forget()."""
        with self._lock:
            return dict(self._nodes)

    def node(
        self,
        group: str,
        app: RaftApp | SimpleRaftApp,
        storage: RaftStorage,
        *,
        id: str,
        bootstrap: Mapping[str, str] | None = None,
        cluster_name: str = "",
        join: Iterable[str] | None = None,
        learner: bool = False,
        config: Config | None = None,
    ) -> RaftNode:
        """Create a node of a group. Start, use and stop it like any other; the host must run before the node starts.

        group: name of 1 to 100 letters, digits, dots, dashes and underscores, equal on all members. The name is part of
        the identity of the cluster, so groups with equal bootstrap lists are still different clusters.

        The other arguments are those of RaftNode. Raises ConfigError for invalid arguments, or if the host already has
        a node of the group. However, if the existing node has failed, this method stops and replaces it. The call then
        blocks as forget() does.
        """
        check_group(group)
        if not group:
            raise ConfigError("group must not be empty")
        if self._id and id != self._id:
            raise ConfigError(f"all nodes of this host have the id {self._id!r}, not {id!r}")
        node = _GroupNode(
            app,
            storage,
            id=id,
            listen=self.address,
            bootstrap=bootstrap,
            cluster_name=f"{cluster_name}.{group}" if cluster_name else group,
            join=join,
            learner=learner,
            advertise=self._advertise,
            config=config if config is not None else self.config,
            dial=self._dial,
            secret="",
            tls=self._tls,
            shared=self._shared,
            group=group,
        )
        with self._lock:
            earlier = self._nodes.get(group)
        failed = earlier if earlier is not None and earlier.has_failed else None
        if failed is not None:
            failed.stop()  # releases its store
        with self._lock:
            if self._nodes.get(group) not in (None, failed):
                raise ConfigError(f"this host already has a node of group {group!r}: call forget({group!r}) first")
            self._nodes[group] = node
        return node

    def forget(self, group: str) -> None:
        """Stop the group's node, if it runs, and remove it from the host. Keeps the node's log store. It is not an
        error if the host has no node of the group. Call this method before you create a new node in place of a stopped
        one.

        After this call, the host ignores the group when it reports whether it is ready. Blocks at most
        Config.stop_timeout_seconds.
        """
        with self._lock:
            node = self._nodes.get(group)
        if node is not None:
            node.stop()
        with self._lock:
            if self._nodes.get(group) is node:
                self._nodes.pop(group, None)
                self._shared.release_group(group)


def _stop(node: RaftNode, waiter: Waiter, deadline: float) -> None:
    try:
        node.stop(max(deadline - monotonic(), 0.5))
    except Exception:
        log.exception("%r did not stop cleanly", node)
    finally:
        finish([waiter], [None])


_running: weakref.WeakSet[RaftHost] = weakref.WeakSet()


def _stop_running() -> None:
    for host in list(_running):
        host.stop()


exit_steps[ExitStep.STOP_HOSTS] = _stop_running
