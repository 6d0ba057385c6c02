"""NodeRuntime: starts one node with its threads and greenlets, on its own transport or a shared one."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

import gevent

from geraft import signals
from geraft.app import RaftApp
from geraft.calls.readiness_read import SharedRead, why_not_current
from geraft.calls.requests import Call, CallKind, Consistency
from geraft.common.logs import Logger
from geraft.common.no_ops import return_true
from geraft.config import Config
from geraft.core.snapshots import Snapshot
from geraft.errors import BootstrapRefused, ConfigError, ReadTimeout, StoreOutdated
from geraft.runtime.loop.ticker import CommitNoticeTimer, Ticker
from geraft.runtime.reads.feeds import NodeFeeds
from geraft.runtime.reads.inline_reads import InlineReader
from geraft.runtime.reports.report import StatusReporter, explain_lost
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.runtime.services import NodeServices
from geraft.runtime.startup.joining import ClusterJoin
from geraft.runtime.startup.lifecycle import Lifecycle, StartDeadline
from geraft.runtime.startup.listed_entry import ListedEntry
from geraft.runtime.startup.log_check import LogCheck
from geraft.runtime.startup.loopback_watch import wait_for_loopback_error
from geraft.runtime.startup.member_list import MovedMembers, check_member_list, is_undecided, prepare_store
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.replay import replay_log
from geraft.runtime.startup.settings import NodeSpec, SettingsTuner, component_settings
from geraft.runtime.startup.shared_runtime import SharedRuntime
from geraft.runtime.startup.store_validator import StoreValidator
from geraft.runtime.startup.vote_deferral import VoteDeferral
from geraft.storage.base import RaftStorage, StoredState
from geraft.storage.newcomer_mark import DeferralMark, LearnerMark, NewcomerMark, SupersededMark
from geraft.storage.origin_file import record_first_origin, record_origin
from geraft.storage.ownership import other_owner
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend, user_code_backend
from geraft.threads.hub import HubThread, acquire_hub, release_hub
from geraft.threads.native import monotonic, native_ident
from geraft.threads.stalls import WatchedHub, stall_detector
from geraft.threads.thread_switches import switch_interval
from geraft.threads.uwsgi import check_threads_enabled
from geraft.transport.clients.seeds import SeedClient
from geraft.transport.protocol.address_file import known_places, load_addresses, save_addresses
from geraft.transport.protocol.grpc_mode import mode_for
from geraft.transport.protocol.resolver import Place
from geraft.transport.serving.http_server import WsgiApplication
from geraft.transport.serving.listening_sockets import check_address_free
from geraft.transport.serving.server import HostedHandler
from geraft.transport.transport import Transport

log = Logger(__name__)

ADDRESS_POLL_SECONDS = 0.5
ORIGIN_POLL_SECONDS = 0.02
RESOLVE_SECONDS = 10.0
"""Time limit for resolving the address to listen on."""


class NodeRuntime:
    """The threads, greenlets and transport of one RaftNode.

    sender: the object that receivers of the node's signals get as the sender.
    pages: a WSGI application that is served on the node's port.
    hosted_handler: the handler that registers the node with the user's own gRPC server.
    shared: the runtime that the nodes of a RaftHost share.
    """

    hub: HubThread
    transport: Transport
    services: NodeServices
    ticker: Ticker
    _mark: NewcomerMark
    _is_newcomer: bool
    _runs_in_copy = False
    _deferral: VoteDeferral

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        spec: NodeSpec,
        config: Config,
        *,
        sender: object,
        pages: WsgiApplication,
        hosted_handler: HostedHandler | None = None,
        shared: SharedRuntime | None = None,
    ) -> None:
        self.spec = spec
        self._hosted_handler = hosted_handler
        self._shared = shared
        self._pages = pages
        self._threads: ThreadBackend = NATIVE_THREADS  # on which user code runs
        app_pool = shared.app_pool if shared is not None else None
        self.parts = parts = NodeComponents(
            app,
            storage,
            component_settings(config),
            dispatcher=SignalDispatcher(sender, self.failed, app_pool, spec.label),
            on_crash=self.failed,
            storage_pool=shared.pool_of(storage) if shared is not None else None,
            app_pool=app_pool,
            label=spec.label,
        )
        self.life = life = Lifecycle(parts, spec.label, spec.listen)
        self.put = life.put
        self.local_reads = InlineReader(parts, life)
        self.feeds = NodeFeeds(
            parts.applier,
            parts.applied_log,
            parts.snapshot_manager,
            parts.key_authorizer,
            store_id=lambda: parts.identity.store_id,
            put=life.put,
            check=life.check,
        )
        self.report = StatusReporter(parts, life, spec.label, spec.bootstrap, spec.cluster_name)
        self.tuner = SettingsTuner(config, parts.tune, spec.label)
        self._admission = ClusterJoin(spec, parts, life, self._seeds)
        self._store_validator = StoreValidator(spec, parts, self.report.run_id, self._seeds)
        self.on_outdated: Callable[[StoreOutdated], None] = self.failed
        """Called on the hub if the running node finds its store outdated, and can join again without it."""
        self.will_last: Callable[[], bool] = return_true
        """Returns False while the node runs only for processes that are expected to end soon. It may block."""

    def _seeds(self) -> SeedClient:
        return SeedClient(self.hub, self.tuner.config, self.spec.dial, self.spec.group, self.spec.tls)

    def failed(self, cause: BaseException) -> None:
        """Stop the node after the failure of a component, and fail every waiting call. Any thread.

        This method only delegates to the Lifecycle, which does not exist yet when the components get their callback.
        """
        self.life.failed(cause)

    def start(self, timeout_seconds: float) -> None:
        """Open the store, restore the app, listen, and run. If anything fails, everything is released again."""
        self.life.start(self._begin, timeout_seconds)
        self.parts.dispatcher.send(signals.node_started)

    def _begin(self, start: StartDeadline) -> None:
        parts, life, shared, admission = self.parts, self.life, self._shared, self._admission
        if shared is not None:
            shared.check()
        self._threads = self.local_reads.threads = shared.threads if shared is not None else user_code_backend()
        check_threads_enabled()
        hub = life.hub = self.hub = shared.hub if shared is not None else acquire_hub()
        life.release = partial(self._release, hub)
        switch_interval.add_user(self)
        store_threads = NATIVE_THREADS if parts.storage.native else self._threads
        writer = parts.log_writer
        writer.start(store_threads)
        parts.log_reader.start(store_threads)
        parts.dispatcher.start(self._threads)  # before the applier, which may report damaged snapshots
        parts.applier.start(self._threads)
        if self._has_address_file:
            writer.run(partial(load_addresses, parts.storage.path), start.left(), start.too_long("reading addresses"))
        writer.run(parts.app_check.check, start.left(), start.too_long("reading the name of the app"))
        log_check = LogCheck(self.spec, parts, self._seeds, start)
        log_check.check_before_open()
        state: StoredState = writer.run(parts.store_opener.open, start.left(), start.too_long("opening the log store"))
        log_check.check(state)
        state = self._prepare_store(state, start)
        self._look_for_moved(state)
        log_check.keep_files()
        snapshot = parts.applier.run(
            lambda: parts.recover_app(state), start.left(), start.too_long("the app's install_snapshot")
        )
        hub.call(self._assemble, state, snapshot, timeout_seconds=start.left())
        parts.snapshot_manager.start(self._threads)
        parts.readers.start(self._threads)
        if last_index := parts.applier.run(parts.start_extension, start.left(), start.too_long("starting the app")):
            replay_log(life, start, last_index)
        writer.run(parts.app_check.record, start.left(), start.too_long("recording the name of the app"))
        hub.call(parts.commit_record.save_applied, parts.raft, parts.identity, timeout_seconds=start.left())
        owner = other_owner(parts.storage.path) if parts.storage.path else None
        self.transport.start(owner.st_uid if owner else 0)
        # After the start of the transport, so that of two clusters that start together at least one finds the other.
        self._validate_store(start)
        if self._has_address_file:
            record = partial(record_first_origin, parts.storage.path)
            self._runs_in_copy = not writer.run(record, start.left(), start.too_long("recording the directory"))
        if parts.storage.socket_path:
            self.transport.listen_unix(parts.storage.socket_path)
        start.left()
        life.runs()
        # A process that finds the address calls the node at once, so the node must already accept calls.
        writer.run(lambda: parts.storage.announce(life.reached_at), start.left(), start.too_long("writing the address"))
        hub.call(self._run, timeout_seconds=start.left())
        self.transport.health.set_running(parts.events.is_open)
        if admission.must_request_admission:
            admission.request_membership(start.deadline)
        if self.spec.bootstrap is None:
            hub.spawn(admission.complete_membership, self._mark, self._deferral)

    def _validate_store(self, start: StartDeadline) -> None:
        """Ask the other servers whether the node may run. Raises BootstrapRefused and StoreOutdated."""
        parts = self.parts
        try:
            self._store_validator.check(self.spec.advertise)
        except BootstrapRefused:
            if self._store_validator.is_superseded:  # a later start may find the server with the newer data stopped
                mark = SupersededMark(parts.storage, parts.identity, parts.raft.log.last_entry.index)
                parts.log_writer.run(mark.set, start.left(), start.too_long("marking the log store"))
            raise

    def _release(self, hub: HubThread, timeout_seconds: float) -> None:
        """Release the node's claim on the short switch interval, and the hub unless it belongs to a host."""
        switch_interval.discard_user(self)
        if self._shared is None:
            release_hub(hub, timeout_seconds)

    def _prepare_store(self, found: StoredState, start: StartDeadline) -> StoredState:
        """Check the store against the settings, or initialise an empty store with its identity. Return the resulting
        state."""
        spec, parts, admission = self.spec, self.parts, self._admission
        writer, too_long = parts.log_writer, start.too_long("preparing the log store")
        self._check_listen((spec.bootstrap or {}).get(spec.id, "") if found.took_no_part else "")
        self._store_validator.check_name(found, start.deadline)
        joined_id = admission.cluster_to_join(found, start.deadline) if spec.join else ""
        state: StoredState = writer.run(
            partial(prepare_store, spec, parts.storage, found, joined_id), start.left(), too_long
        )
        assert state.identity is not None
        superseded_mark = SupersededMark(parts.storage, state.identity, state.last_entry.index)
        writer.run(superseded_mark.refuse_if_set, start.left(), too_long)
        parts.join_state.is_undecided = is_undecided(spec, state)
        admission.has_earlier_log = found.last_entry.index > 0
        self._mark = NewcomerMark(parts.storage, state.identity.store_id)
        if admission.must_request_admission:
            writer.run(self._mark.set, start.left(), too_long)
        self._is_newcomer = admission.must_request_admission or writer.run(self._mark.is_set, start.left(), too_long)
        deferral_mark = DeferralMark(parts.storage, state.identity.store_id)
        was_deferred = self._is_newcomer and writer.run(deferral_mark.is_set, start.left(), too_long)
        self._deferral = VoteDeferral(
            spec, parts, deferral_mark, self._seeds, was_deferred=was_deferred, will_last=self.will_last
        )
        # Until a newcomer has caught up, the members in its log may be long gone.
        if state.configurations and (was_deferred or not self._is_newcomer):
            check_member_list(spec, state, awaits_vote=was_deferred)
        if spec.join:
            mark = LearnerMark(parts.storage, state.identity.store_id)
            writer.run(partial(admission.note_learner_setting, mark), start.left(), too_long)
        return state

    def _look_for_moved(self, state: StoredState) -> None:
        """Use the addresses in the list of members where they are newer than the addresses in the log. Raises
        BootstrapRefused."""
        spec, admission = self.spec, self._admission
        moved = self._moved = MovedMembers(spec, state)
        if moved.is_whole_cluster and state.identity is not None:
            self._store_validator.check_cluster_at(moved.addresses, state.identity.cluster_id)
        admission.other_addresses = moved.addresses
        if moved.own_address and not spec.advertise:
            self.spec = replace(spec, advertise=moved.own_address)
            admission.moved(moved.own_address)
            self._check_listen(moved.own_address)

    def _check_listen(self, listed: str) -> None:
        """Check that the node can listen on its address, before any state is written to the store.

        Raises AddressInUse, or ConfigError if the address does not belong to this machine.

        listed: this node's address in the list of members. Pass "" if the store has state, because the address in the
        log then takes precedence.
        """
        spec = self.spec
        listen = spec.listen or spec.advertise or listed
        if listen and self._shared is None and self._hosted_handler is None:
            check = partial(check_address_free, guarded=spec.tls is not None or spec.insecure)
            mode_for(self.hub).call(check, listen, timeout_seconds=RESOLVE_SECONDS)

    def _assemble(self, state: StoredState, snapshot: Snapshot | None) -> None:
        """Create and connect the components that need the hub. On the hub."""
        spec, parts, life, report, shared = self.spec, self.parts, self.life, self.report, self._shared
        config = self.tuner.config
        # Random numbers of the system: names of sessions must not be predictable, or a client could write in others'.
        rng = random.SystemRandom()
        tick_seconds = shared.ticker.interval_seconds if shared is not None else 0.0
        raft = parts.begin(
            state, snapshot, self.hub.inbox(), rng, is_newcomer=self._is_newcomer, tick_seconds=tick_seconds
        )
        for message in explain_lost(raft):
            log.error("%s: %s", spec.label, message)
        member = raft.configuration.members.get(spec.id) if raft.was_member else None
        own_address = member.address if member is not None else (spec.bootstrap or {}).get(spec.id, "")
        listen = spec.listen or spec.advertise or own_address
        if not listen:
            raise ConfigError("listen must be host:port")
        parts.storage.member_address = spec.advertise or own_address or listen
        self.services = NodeServices(
            spec, parts, life, report, self.tuner, self._threads, self.feeds, self._pages, self.local_reads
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
        transport.find = self._find
        parts.connect(
            transport,
            why_no_leader=report.why_no_leader,
            readiness_changed=transport.health.set_not_ready_reason,
            why_refused=report.why_refused,
            is_hosted=bool(spec.group),
        )
        parts.readiness.is_meant_to_vote = not spec.learner
        transport.health.probe = lambda: parts.readiness.not_ready_reason
        transport.health.is_removed = lambda: parts.raft.is_removed
        pulse = WatchedHub(native_ident(), parts.stall_reporter.stalled, self._threads, config.acceptable_pause_seconds)
        ticker = self.ticker = Ticker(
            parts.inbox,
            parts.log_writer,
            parts.ticks,
            interval_seconds=config.heartbeat_interval_seconds / 4,
            stall_seconds=config.storage_stall_seconds,
            stalled=life.failed,
            pulse=pulse,
        )
        self.tuner.also += [ticker.tune, transport.tune]
        if shared is None:
            # A group makes no read for a probe, as that would end its quiescence.
            report.probe_readiness = partial(SharedRead().failure_of, partial(why_not_current, self._ask_index))
            transport.health.require_read(report.probe_readiness)
            notices = CommitNoticeTimer(parts.inbox)
            parts.ticks.restart_notice_timer, life.stop_ticks = notices.restart, notices.stop
        else:
            life.stop_ticks = partial(shared.ticker.discard, ticker)
            parts.enable_quiescence(
                transport,
                idle_seconds=shared.quiesce_after_seconds,
                keepalive_seconds=shared.config.heartbeat_interval_seconds,
                pause=life.stop_ticks,
                resume=partial(shared.ticker.add, ticker),
                wake_in=partial(shared.ticker.wake_in, ticker),
            )

    def _ask_index(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        """Make one call of a probe's read. It may wait on the hub."""
        deadline = monotonic() + timeout_seconds
        call = Call(CallKind.INDEX, b"", deadline=deadline, consistency=consistency, min_index=min_index)
        self.put(call)
        index: int = call.result(timeout_seconds, partial(ReadTimeout, "the read was not answered in time"))
        return index

    def _find(self, peers: Mapping[str, str]) -> dict[str, str]:
        """Return the address to use for each peer.

        peers: the addresses according to the log. While the log does not yet have the entry that added this node, the
        addresses that the node received when it joined take precedence.
        """
        return self._moved.find(peers if self.parts.raft.was_member else {**peers, **self._admission.addresses})

    def _set_addresses(self, addresses: dict[str, str]) -> None:
        self._admission.addresses = addresses
        self.transport.set_peers(self.parts.raft.peers.addresses)

    def _enter(self, entry: ListedEntry) -> None:
        """Found or join a cluster by the list of members, then become a voter. Runs in its own greenlet."""
        entry.run()
        self.transport.set_peers(self.parts.raft.peers.addresses)
        self.hub.spawn(self._admission.complete_membership, self._mark, self._deferral)

    def _watch_store(self) -> None:
        """End the node once other servers show that it must not run. Runs in its own greenlet."""
        error = self._store_validator.wait_for_store_error(self.spec.advertise)
        if isinstance(error, StoreOutdated) and error.can_rejoin:
            self.on_outdated(error)
        elif error is not None:
            self.failed(error)

    def _watch_loopback(self) -> None:
        """Report if the node's host name keeps other members from reaching it. Runs in its own greenlet."""
        spec, parts, shared = self.spec, self.parts, self._shared

        def members() -> list[str]:
            listed = [address for id, address in (spec.bootstrap or {}).items() if id != spec.id]
            return [spec.dial.get(each, each) for each in (*listed, *spec.join, *parts.raft.peers.addresses.values())]

        if error := wait_for_loopback_error(self.life.address, members):
            parts.join_state.loopback_error = error
            if shared is None or not shared.has_logged_loopback:
                log.warning("%s: %s", spec.label, error)
            if shared is not None:
                shared.has_logged_loopback = True

    @property
    def _has_address_file(self) -> bool:
        return bool(self.parts.storage.path) and not self.spec.group

    def _record_addresses(self) -> None:
        """Save the addresses of the members' host names whenever they change. Runs in its own greenlet."""
        spec, parts = self.spec, self.parts
        saved: dict[str, set[Place]] = {}
        while True:
            peers = [spec.dial.get(each, each) for each in self._find(parts.raft.peers.addresses).values()]
            known = known_places([self.life.address, spec.listen, *(spec.bootstrap or {}).values(), *peers])
            if (unordered := {address: set(places) for address, places in known.items()}) != saved:
                saved = unordered
                parts.log_writer.queue.put(partial(save_addresses, parts.storage.path, known))
            gevent.sleep(ADDRESS_POLL_SECONDS)

    def _adopt_directory(self) -> None:
        """Make a copied directory the original, once a leader counts this node as the member. Runs in its own greenlet.

        The start is too early for that, because the node of the original may still run.
        """
        parts = self.parts
        while not parts.raft.store_membership.is_counted:
            gevent.sleep(ORIGIN_POLL_SECONDS)
        parts.log_writer.queue.put(partial(record_origin, parts.storage.path))

    def _seek_moved(self) -> None:
        """Look for members that have moved. Runs in its own greenlet."""
        raft, transport = self.parts.raft, self.transport
        self._moved.seek(
            lambda: raft.peers.addresses, transport.connected_peers, lambda: transport.set_peers(raft.peers.addresses)
        )

    def _run(self) -> None:
        """Start the greenlets. On the hub."""
        parts, life, transport = self.parts, self.life, self.transport
        transport.set_peers(parts.raft.peers.addresses)
        parts.raft_signals.restart_leaderless_time()  # not earlier, as a slow start is no outage
        workers: list[Callable[[], None]] = [parts.loop.run, parts.compactor.run]
        if self._shared is None:
            workers += [self.ticker.run, transport.watch]
        if self.spec.bootstrap is not None:
            entry = ListedEntry(self.spec, parts, self._mark, self._seeds(), self._set_addresses)
            workers.append(partial(self._enter, entry))
        workers.append(self._watch_store)
        has_own_server = self._hosted_handler is None if self._shared is None else self._shared.has_own_server
        if has_own_server:  # otherwise the user's program has chosen where its server listens
            workers.append(self._watch_loopback)
        if self._has_address_file:
            workers.append(self._record_addresses)
        if self._runs_in_copy:
            workers.append(self._adopt_directory)
        if self._moved.addresses:
            workers.append(self._seek_moved)
        for run in workers:
            greenlet = gevent.Greenlet(run)
            greenlet.link_exception(life.greenlet_died)
            life.greenlets.append(greenlet)
            greenlet.start()
        shared = self._shared
        if shared is None:
            life.stop_watch = partial(stall_detector.discard, self.ticker.pulse)
            self.ticker.pulse.beat(0.0)
            stall_detector.add(self.ticker.pulse)
        else:
            life.stop_watch = partial(shared.stall_listeners.discard, parts.stall_reporter.stalled)
            shared.stall_listeners.add(parts.stall_reporter.stalled)
            shared.ticker.add(self.ticker)
