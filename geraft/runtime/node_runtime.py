"""Starts one node: its parts on a hub and on threads, over a transport of its own or a shared one."""

from __future__ import annotations

import random
from functools import partial

import gevent

from geraft import signals
from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core.snapshots import Snapshot
from geraft.errors import ConfigError
from geraft.runtime.explain import explain_lost
from geraft.runtime.feeds import NodeFeeds
from geraft.runtime.inline_reads import LocalReads
from geraft.runtime.joining import Admission
from geraft.runtime.lifecycle import Lifecycle, Start
from geraft.runtime.node_components import Parts
from geraft.runtime.ownership import own_store
from geraft.runtime.report import Report
from geraft.runtime.services import NodeServices
from geraft.runtime.settings import settings_of
from geraft.runtime.shared_runtime import SharedRuntime
from geraft.runtime.signal_dispatcher import Dispatcher
from geraft.runtime.spec import NodeSpec
from geraft.runtime.status import ClusterInfo, NodeStatus
from geraft.runtime.ticker import Ticker
from geraft.runtime.tuning import Tuner
from geraft.storage.base import RaftStorage, StoredState
from geraft.threads.backends import NATIVE, Threads, threads_of_users
from geraft.threads.hub import HubThread, acquire_hub, release_hub
from geraft.threads.native import native_ident
from geraft.threads.stalls import Pulse, watch
from geraft.threads.uwsgi import check_threads_run
from geraft.threads.waiters import Waiter
from geraft.transport.grpc_mode import mode_for
from geraft.transport.grpc_server import check_free
from geraft.transport.hosted import HostedHandler
from geraft.transport.seeds import Seeds
from geraft.transport.transport import Transport
from geraft.transport.visits import Wsgi

log = Logger(__name__)

RESOLVE_SECONDS = 10.0
"""What finding out where to listen may take."""


class NodeRuntime:
    """What a RaftNode stands on. sender: whom receivers of signals get as the sender. pages: what its port serves.

    hosted_handler: into a gRPC server of the user's. shared: what the nodes of many groups share.
    """

    hub: HubThread
    transport: Transport
    services: NodeServices
    ticker: Ticker

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        spec: NodeSpec,
        config: Config,
        *,
        sender: object,
        pages: Wsgi,
        hosted_handler: HostedHandler | None = None,
        shared: SharedRuntime | None = None,
    ) -> None:
        self.spec = spec
        self._hosted_handler = hosted_handler
        self._shared = shared
        self._pages = pages
        self._threads: Threads = NATIVE  # on which the code of users runs
        app_pool = shared.app_pool if shared is not None else None
        self.parts = parts = Parts(
            app,
            storage,
            settings_of(config),
            dispatcher=Dispatcher(sender, self.failed, app_pool, spec.label),
            on_crash=self.failed,
            storage_pool=shared.pool_of(storage) if shared is not None else None,
            app_pool=app_pool,
            label=spec.label,
        )
        self.life = life = Lifecycle(parts, spec.label, spec.listen)
        self.put = life.put
        self.local_reads = LocalReads(parts, life)
        self.feeds = NodeFeeds(parts, life.put, life.check)
        self.report = Report(parts, spec.label)
        self.tuner = Tuner(config, parts, spec.label)
        self._admission = Admission(
            spec,
            parts,
            life,
            seeds=lambda: Seeds(self.hub, self.tuner.config, spec.dial, spec.group, spec.tls),
            put=life.put,
            address=lambda: life.address,
        )

    def failed(self, cause: BaseException) -> None:
        """A part of the node died: the node stops, and every caller is told. Any thread."""
        self.life.failed(cause)

    def info(self) -> ClusterInfo:
        return self.report.cluster_info(self.life.reached_at)

    def status(self) -> NodeStatus:
        return self.report.status(self.life.address)

    def take_snapshot(self) -> Waiter:
        """Have a snapshot made of what the app has applied; the waiter gets its index. Raises NodeStopped."""
        self.life.check()
        waiter = Waiter()
        self.parts.snapshot_manager.make(waiter)
        return waiter

    def stop(self, timeout_seconds: float) -> None:
        """As Lifecycle.stop."""
        self.life.stop(timeout_seconds)

    def start(self, timeout_seconds: float) -> None:
        """Open the store, recover, listen, and run. Whatever goes wrong, nothing stays behind."""
        self.life.start(self._begin, timeout_seconds)
        self.parts.dispatcher.send(signals.node_started)

    def _begin(self, start: Start) -> None:
        parts, life, shared, admission = self.parts, self.life, self._shared, self._admission
        if shared is not None:
            shared.check()
        self._threads = self.local_reads.threads = shared.threads if shared is not None else threads_of_users()
        check_threads_run()
        hub = life.hub = self.hub = shared.hub if shared is not None else acquire_hub()
        if shared is None:
            life.release = partial(release_hub, hub)
        store_threads = NATIVE if parts.storage.native else self._threads
        writer = parts.log_writer
        writer.start(store_threads)
        parts.log_reader.start(store_threads)
        state: StoredState = writer.run(parts.open_store, start.left(), start.too_long("opening the log store"))
        self._check_listen(state)
        joined_id = admission.cluster_to_join(state, start.deadline) if self.spec.join else ""
        state = writer.run(
            lambda: own_store(self.spec, parts.storage, state, joined_id),
            start.left(),
            start.too_long("preparing the log store"),
        )
        parts.dispatcher.start(self._threads)  # first: it tells of damaged snapshots, too
        parts.applier.start(self._threads)
        snapshot = parts.applier.run(
            lambda: parts.recover_app(state), start.left(), start.too_long("the app's install_snapshot")
        )
        hub.call(self._assemble, state, snapshot, timeout_seconds=start.left())
        parts.snapshot_manager.start(self._threads)
        parts.readers.start(self._threads)
        self.transport.start()
        if parts.storage.socket_path:
            self.transport.listen_beside(parts.storage.socket_path)
        writer.queue.put(lambda: parts.storage.announce(life.reached_at))
        start.left()
        life.runs()
        hub.call(self._run, timeout_seconds=start.left())
        self.transport.health.set_running(parts.listening)
        if admission.must_ask:
            admission.ask_to_be_added(start.deadline)
        hub.spawn(admission.settle_in)

    def _check_listen(self, state: StoredState) -> None:
        """Raises AddressInUse, or ConfigError for an address that is not this machine's, before the store has state.

        What a store that has some tells of our address counts more than the bootstrap list.
        """
        spec = self.spec
        founded_at = (spec.bootstrap or {}).get(spec.id, "") if state.took_no_part else ""
        listen = spec.listen or spec.advertise or founded_at
        if listen and self._shared is None and self._hosted_handler is None:
            check = partial(check_free, guarded=spec.tls is not None or spec.insecure)
            mode_for(self.hub).call(check, listen, timeout_seconds=RESOLVE_SECONDS)

    def _assemble(self, state: StoredState, snapshot: Snapshot | None) -> None:
        """Put the parts together. On the hub."""
        spec, parts, life, report, shared = self.spec, self.parts, self.life, self.report, self._shared
        config = self.tuner.config
        # The system's: whoever opens many sessions could tell from their names those of others, and write in them.
        raft = parts.begin(state, snapshot, self.hub.inbox(), random.SystemRandom())
        for sentence in explain_lost(raft):
            log.error("%s: %s", spec.label, sentence)
        member = raft.configuration.members.get(spec.id)
        listen = spec.listen or spec.advertise or (member.address if member is not None else "")
        if not listen:
            raise ConfigError("listen must be host:port")
        self.services = NodeServices(
            spec, parts, life, report, self.tuner, self._threads, self.take_snapshot, self.feeds.answer, self._pages
        )
        multiplexer = shared.multiplexer if shared is not None else None
        transport = self.transport = Transport(
            self.services,
            listen,
            config,
            self.hub,
            spec.dial,
            self._hosted_handler,
            multiplexer,
            spec.tls,
            spec.insecure,
        )
        life.network = transport
        parts.connect(
            transport,
            why_no_leader=report.why_no_leader,
            leader_changed=lambda leader_id: transport.health.set_leader_known(bool(leader_id)),
            why_refused=report.why_refused,
        )
        pulse = Pulse(native_ident(), parts.stalled, self._threads, config.acceptable_pause_seconds)
        ticker = self.ticker = Ticker(
            parts.inbox,
            parts.log_writer,
            interval_seconds=config.heartbeat_interval_seconds / 4,
            stall_seconds=config.storage_stall_seconds,
            stalled=life.failed,
            pulse=pulse,
            due_seconds=parts.loop.tick_due_seconds,
        )
        parts.loop.hurry = ticker.hurry
        self.tuner.also += [ticker.tune, transport.tune]
        if shared is not None:
            life.stop_ticks = partial(shared.ticker.discard, ticker)
            parts.let_quiesce(
                transport,
                idle_seconds=shared.quiesce_after_seconds,
                keepalive_seconds=shared.config.heartbeat_interval_seconds,
                pause=life.stop_ticks,
                resume=partial(shared.ticker.add, ticker),
                wake_in=partial(shared.ticker.wake_in, ticker),
            )

    def _run(self) -> None:
        """Start the greenlets. On the hub."""
        parts, life, transport = self.parts, self.life, self.transport
        transport.set_peers(parts.raft.addresses or self._admission.addresses)
        workers = [parts.loop.run, parts.compactor.run]
        if self._shared is None:
            workers += [self.ticker.run, transport.watch]
        for run in workers:
            greenlet = gevent.Greenlet(run)
            greenlet.link_exception(life.greenlet_died)
            life.greenlets.append(greenlet)
            greenlet.start()
        shared = self._shared
        if shared is None:
            life.stop_watch = partial(watch.discard, self.ticker.pulse)
            self.ticker.pulse.beat(0.0)
            watch.add(self.ticker.pulse)
        else:
            life.stop_watch = partial(shared.tell_stalls.discard, parts.stalled)
            shared.tell_stalls.add(parts.stalled)
            shared.ticker.add(self.ticker)
