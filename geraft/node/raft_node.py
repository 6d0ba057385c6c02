"""RaftNode: one server of a cluster, running in this process.

Processes without a node import this class too, so only its constructor loads the core and the runtime.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Self

from geraft.app import RaftApp
from geraft.calls.pending import send_before_stop
from geraft.client.client import Client
from geraft.client.route import Route, RouteSlot
from geraft.common.logs import Logger
from geraft.common.phases import Phase
from geraft.common.time_limits import CALL_SECONDS, call_limit
from geraft.config import Config
from geraft.errors import ConfigError, OutcomeUnknown, StorageLocked
from geraft.node.arguments import checked_arguments, place_snapshots
from geraft.node.attached_routes import ParentRoute
from geraft.node.directory_client import node_client
from geraft.node.node_methods import NodeMethods
from geraft.node.plugin_pages import Pages
from geraft.node.wrapper_check import check_wrapper
from geraft.plugins import load_plugins_once
from geraft.security.tls import Tls
from geraft.simple import SimpleRaftApp, to_raft_app
from geraft.storage.base import RaftStorage
from geraft.threads.forked_greenlets import call_in_this_process
from geraft.threads.late_imports import late_import
from geraft.threads.native import monotonic
from geraft.threads.process_exit import ExitStep, exit_steps, prepare_exit
from geraft.threads.waiters import check_timeout
from geraft.transport.clients.audit_log import describe_tuning

if TYPE_CHECKING:
    import grpc

    from geraft.runtime.startup.shared_runtime import SharedRuntime

log = Logger(__name__)


class RaftNode(NodeMethods):
    """A node of a cluster that runs in this process, and applies the Raft log to your state machine.

        node = RaftNode(app, SqliteStorage("n1.db"), id="n1", bootstrap={"n1": "127.0.0.1:7001", ...})
        with node:
            node.apply(b"deposit 10")

    app: your state machine, a RaftApp or a SimpleRaftApp.
    storage: the log store. Each node needs its own.
    id: the name of the node, which never changes.
    listen: the "host:port" to bind. The default is this node's address in the bootstrap list or, later, in the log.
    Port 0 takes a free port.
    bootstrap: the first voters of a new cluster, as a dict of addresses by id. The list must be the same on each of
    these voters. It creates a cluster only once all listed nodes run, and have empty log stores. If the log store holds
    state, the list does not change the membership. In that case the list may name the original or the present members,
    and the node also looks for the members at the listed addresses. The start fails if the list belongs to another
    cluster.
    cluster_name: a name that distinguishes clusters which are created with equal bootstrap lists.
    join: addresses of members of a cluster to join. If its log store is empty, the node asks to be added, and start()
    returns once the node is a learner that the leader can reach. The node becomes a voter when it has caught up, or
    stays a learner (a read replica) if `learner` is set. If the log store already holds state of that cluster, join has
    no effect.
    advertise: the "host:port" under which the other members reach this node, if it differs from `listen`. A node that
    restarts with a new address registers it with the cluster.
    dial: maps a member's address to the address to connect to instead, for a tunnel or a proxy.
    secret: the secret of the cluster, from `geraft secret`. Connections are encrypted, and only callers with the secret
    are accepted (docs/operations/security.md). The default is the environment variable GERAFT_SECRET, unless tls is
    given. Pass "" for no secret.
    tls: an alternative to a secret: the certificate of this node and the authorities that it trusts, as a Tls object or
    as the directory of their files.
    insecure: let everybody who reaches the node make every call without a secret or tls. By default, such a node serves
    only its own user and root, and refuses to listen on an address that other machines can reach.
    server: your own gRPC server, which serves the node beside your services at the address `listen`; see
    make_raft_service.
    shared, group: internal arguments that only RaftHost.node sets.

    Every method may be called from any thread and any greenlet, with or without gevent's monkey-patching, and blocks
    only its caller.

    A node can be started once, and runs in the process that started it. In a forked child, apply(), commit(), read(),
    status(), cluster_info(), sessions and feeds reach the node through a Client. Everything else raises NodeForked.

    An id has 1 to 255 printable ASCII characters, without spaces, commas and equal signs. An address is "host:port" or
    "[::1]:7001"; the host 0.0.0.0 is valid only for `listen`.
    """

    def __init__(
        self,
        app: RaftApp | SimpleRaftApp,
        storage: RaftStorage,
        *,
        id: str,
        listen: str = "",
        bootstrap: Mapping[str, str] | None = None,
        cluster_name: str = "",
        join: Iterable[str] | None = None,
        learner: bool = False,
        advertise: str = "",
        config: Config | None = None,
        dial: Mapping[str, str] | None = None,
        secret: str | None = None,
        tls: Tls | str | os.PathLike[str] | None = None,
        insecure: bool = False,
        server: grpc.Server | None = None,
        shared: SharedRuntime | None = None,
        group: str = "",
    ) -> None:
        if not isinstance(app, RaftApp | SimpleRaftApp):
            raise ConfigError(
                f"app must be an instance of a RaftApp or a SimpleRaftApp, not {app!r}. To run a replicated object, use"
                " geraft.open"
            )
        if not isinstance(app, RaftApp):
            app = to_raft_app(app)
        if not isinstance(storage, RaftStorage):
            raise ConfigError("storage must be a RaftStorage, for example SqliteStorage(path)")
        if config is not None and not isinstance(config, Config):
            raise ConfigError(f"config must be a Config, as Config(trailing_entries=1000), not {config!r}")
        place_snapshots(app, storage)
        checked = checked_arguments(
            id=id,
            listen=listen,
            bootstrap=bootstrap,
            cluster_name=cluster_name,
            join=join,
            advertise=advertise,
            dial=dial,
            secret=secret,
            tls=tls,
        )
        super().__init__()
        self._tls = checked["tls"]
        self._before_stop: Callable[[float], None] | None = None
        """A function that stop() calls first, with half of its time limit."""
        self._save_backup: Callable[[float], None] | None = None
        """A function that blocks until the continuous backup has the entries so far, at most for the given time."""
        self.id = id
        """The node's id in its cluster."""
        self.group = group
        """The node's group in a RaftHost; "" for a node with its own server."""
        self.pages = Pages(self)
        """WSGI application with the plugin pages, served on the port of the node."""
        check_wrapper(app)
        with late_import():
            from geraft.node.local_route import LocalRoute
            from geraft.runtime.node_runtime import NodeRuntime
            from geraft.runtime.startup.settings import NodeSpec
            from geraft.transport.serving.server import HostedHandler

        self._runtime = NodeRuntime(
            app,
            storage,
            NodeSpec(**checked, learner=learner, group=group, insecure=insecure),
            config if config is not None else Config(),
            sender=self,
            pages=self.pages,
            hosted_handler=HostedHandler(server) if server is not None else None,
            shared=shared,
        )
        self._local_route = LocalRoute(self._runtime, self.make_client)

    def __repr__(self) -> str:
        of = f" of {self.group}" if self.group else ""
        return f"<RaftNode {self.id}{of} at {self.address}, {self._runtime.life.phase.value}>"

    # Life

    def start(self, timeout_seconds: float = 30.0) -> Self:
        """Open the log store, listen, and take part in the cluster. Blocks until the node runs, but does not wait for a
        leader.

        With `join` and an empty log store, the call blocks until the cluster has added the node. The first start in a
        process loads the installed plugins (docs/toolkit/plugins.md).

        Raises StorageError if the log store is locked or corrupt, does not belong to this node, or has too new a
        format. Can also raise BootstrapRefused, JoinRefused, AddressInUse, ClassEdited and GrpcHubTaken. After any of
        these errors, the node releases its log store and port, and can't be started again.

        If the node already runs in the parent process, for example under a development server with a reloader, this
        object calls that node through a Client, like a forked child does.

        In a process patched by gevent, a running node keeps alive the event loop (gevent's hub) in which it was
        started. That loop does not exit even if it has no other work.
        """
        check_timeout(timeout_seconds)
        load_plugins_once()
        try:
            self._runtime.start(timeout_seconds)
        except StorageLocked as error:
            if error.holder != os.getppid() or not error.address:
                raise
            log.warning(
                "%s already runs in the parent process %d, which now serves both, with the app that it has loaded."
                " After changing the app, restart the parent process too",
                self.id,
                error.holder,
            )
            self._runtime.life.attached_to = error.address
            self._replace_route()
            return self
        _running.add(self)
        prepare_exit()
        return self

    def stop(self, timeout_seconds: float | None = None) -> None:
        """Send the commands that later() has queued, transfer leadership, and stop. Does nothing if the node has
        stopped.

        Blocks at most timeout_seconds. Without that argument, the method first waits for the pending calls, as long as
        the cluster keeps answering them. The rest of the stop then takes at most Config.stop_timeout_seconds. The exit
        of the process stops a node in the same way.
        """
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
        timeout_seconds = send_before_stop(self, timeout_seconds)
        seconds = self.config.stop_timeout_seconds if timeout_seconds is None else timeout_seconds
        if self._before_stop is not None:
            began_at = monotonic()
            self._before_stop(seconds / 2)
            seconds -= min(monotonic() - began_at, seconds / 2)
        _running.discard(self)
        self.pages.close()
        self._close_other_servers()
        call_in_this_process(self._runtime.life.stop, seconds)
        self._replace_route()

    def __enter__(self) -> Self:
        if self._runtime.life.phase is not Phase.RUNNING and not self._runtime.life.attached_to:
            self.start()
        return self

    @property
    def running(self) -> bool:
        """Whether the node takes part in the cluster: it was started, and has neither stopped nor failed."""
        return self._runtime.life.phase is Phase.RUNNING

    @property
    def address(self) -> str:
        """Address on which the node listens, "host:port"."""
        return self._runtime.life.address

    @property
    def config(self) -> Config:
        """The present settings: those given at the start, with the changes made by tune()."""
        return self._runtime.tuner.config

    def tune(self, timeout_seconds: float = CALL_SECONDS, **changes: float) -> Config:
        """Change settings of this node while it runs. Blocks until they are in effect, and returns all settings.

            node.tune(heartbeat_interval_seconds=0.2, election_timeout_seconds=2.0)

        changes: fields of Config that need no restart (docs/reference/settings.md). All or none are changed. The
        changes are lost when the node restarts. Settings that must be equal on all nodes have to be set on each, as
        `geraft config set` does. The guarantees of "lease" reads and of lease_seconds() hold even while the nodes have
        different values.

        Raises ConfigError for invalid values, and for settings that can't change while the node runs. Raises
        NodeStopped if the node does not run, and OutcomeUnknown if the node did not apply the change in time.
        """
        check_timeout(timeout_seconds)
        timeout_seconds = call_limit(timeout_seconds)
        tuning = self._runtime.tuner.tuning(changes)
        self._runtime.put(tuning)
        config: Config = tuning.result(
            timeout_seconds,
            lambda: OutcomeUnknown(f"the settings did not change within {timeout_seconds} s, but may still change"),
        )
        self._local_route.record(describe_tuning(changes, self.id))
        return config

    def lease_seconds(self) -> float:
        """Return the number of seconds during which no other node can become leader; 0.0 if it is not certain that this
        node is the leader.

        Call this method before work that only the leader may do. The signals leader_confirmed and leader_lost mark when
        to begin and end such work. A signal may arrive too late if the process was suspended, but the result of this
        method is correct even then. The method sends no messages, and reads a clock that continues while the machine
        sleeps. The result is reliable as long as the speeds of the nodes' clocks differ by at most
        Config.clock_drift_max.

        A result above 0.0 needs an exclusive lease: a period during which the followers vote for no other node. The
        leader requests the exclusive lease when this method is called, or when a receiver is connected to the signal
        leader_confirmed or leader_lost. The followers grant it a few heartbeats later. The leader keeps renewing it
        while such a receiver is connected or, once this method has been called, whenever this node leads.

        Once this method has returned a period, no other node becomes leader before that period ends. This holds even if
        the node loses or gives up leadership meanwhile, so that later calls return 0.0. A transfer of leadership
        therefore waits for the end of the period, while writes continue. By default the wait is at most 0.9 s. During
        stop(), it is at most half of the stop timeout. A leader that learns of a newer election (a higher term) steps
        down, but takes no part in elections until the period has ended.

        After geraft.open, call this method as `obj.node.raft_node.lease_seconds()`.
        """
        if not self._runtime.life.runs_here:
            return 0.0
        leader = self._runtime.parts.raft.leadership
        # Read first: the leader guarantees only times that are read while the lease is exclusive.
        is_exclusive = leader is not None and leader.exclusive_lease_in_use
        seconds = self._runtime.report.lease_seconds()
        return seconds if is_exclusive else 0.0

    def leader_elsewhere(self) -> Client | None:
        """Always return None. A caller that waits for a change of the state then waits on this node, and does not ask
        the leader.

        Waiting callers in this process wake up when the node's own copy of the state changes. For internal use.
        """
        return None

    # The route

    def _open(self) -> RouteSlot:
        return RouteSlot(self._choose_route())

    def _choose_route(self) -> Route:
        life = self._runtime.life
        if life.attached_to or (life.phase is Phase.RUNNING and not life.runs_here):
            return ParentRoute(self.make_client(), life)
        return self._local_route

    def _replace_route(self) -> None:
        """Choose the route again, after this process has begun or ceased to use the node of its parent."""
        slot = self._slots.made()
        if slot is not None:
            slot.route = self._choose_route()

    def _has_ended(self) -> bool:
        life = self._runtime.life
        return life.phase in (Phase.STOPPING, Phase.STOPPED, Phase.FAILED) and not life.attached_to

    @property
    def reached_at(self) -> str:
        """Address at which other processes of this machine reach the node."""
        return self._runtime.life.reached_at

    def make_client(self, *, exactly_once: bool = False) -> Client:
        """Return a client of the cluster, which has this node's rights and contacts this node first. Close it after
        use."""
        bytes_max = self.config.largest_message_bytes
        parts = self._runtime.parts
        return node_client(
            self.id,
            parts.storage,
            getattr(parts, "identity", None),  # set by the start
            self.reached_at,
            group=self.group,
            exactly_once=exactly_once,
            message_bytes_max=bytes_max,
            secret="",
            tls=self._tls,
        )


_running: weakref.WeakSet[RaftNode] = weakref.WeakSet()


def prepare_nodes_for_kill(*, transfers_leadership: bool) -> None:
    """Let the nodes of this process do what their stop would do, within its time limit. They go on running."""
    from geraft.runtime.snapshots.last_snapshot import make_snapshot_before_kill

    for node in list(_running):
        deadline = monotonic() + node.config.stop_timeout_seconds
        if node._save_backup is not None:
            node._save_backup(node.config.stop_timeout_seconds / 2)
        if transfers_leadership:
            node._runtime.life.transfer_leadership((deadline - monotonic()) / 2)
        make_snapshot_before_kill(node._runtime.parts, deadline)


def _stop_running() -> None:
    for node in list(_running):
        try:
            node.stop()
        except Exception:
            log.exception("%r did not stop cleanly", node)


exit_steps[ExitStep.STOP_NODES] = _stop_running
