"""RaftNode: one server of a cluster, running in this process; and NodeSession, for writes that are applied once."""

from __future__ import annotations

import atexit
import os
import weakref
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from geraft import tracing
from geraft.app import RaftApp
from geraft.calls.fresh_reads import FreshReads
from geraft.calls.requests import (
    ANSWER_GRACE_SECONDS,
    LOCAL_CONSISTENCIES,
    AdminRequest,
    Call,
    CallKind,
    Consistency,
    InlineRead,
    MembershipRequest,
    SessionWrite,
    TransferRequest,
    check_index,
    check_message_size,
    checked_consistency,
)
from geraft.client.client import Client
from geraft.client.session import WriteSession
from geraft.client.write_batches import check_command, collect_answers, split_into_batches
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core.membership import (
    MembershipChange,
)
from geraft.errors import (
    ConfigError,
    GeraftError,
    NodeForked,
    NodeStopped,
    NoLeader,
    NothingHappened,
    OutcomeUnknown,
    ReadTimeout,
    Rejected,
    StorageLocked,
)
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.names import (
    WILDCARD_HOSTS,
    check_id,
    check_text,
    checked_address,
    checked_addresses,
    checked_dial,
    checked_member_address,
    checked_members,
    split_address,
)
from geraft.node.directory_client import node_client
from geraft.node.node_methods import NodeMethods
from geraft.node.plugin_pages import Pages
from geraft.plugins import load_plugins_once
from geraft.runtime.callers import LeaderRequest
from geraft.runtime.lifecycle import Phase
from geraft.runtime.measurements import Measurements
from geraft.runtime.node_runtime import NodeRuntime
from geraft.runtime.settings import NodeSpec
from geraft.runtime.shared_runtime import SharedRuntime
from geraft.runtime.status import ClusterInfo, NodeStatus
from geraft.security.secret import credentials_from
from geraft.security.tls import Tls
from geraft.storage.base import RaftStorage
from geraft.threads.native import monotonic
from geraft.threads.per_process import ProcessLocal
from geraft.threads.uwsgi import run_at_exit
from geraft.threads.waiters import check_timeout
from geraft.transport.audit_log import describe_admin_request, describe_tuning
from geraft.transport.server import HostedHandler

if TYPE_CHECKING:
    import grpc

log = Logger(__name__)


class RaftNode(NodeMethods):
    """One server of a cluster, running in this process.

        node = RaftNode(app, SqliteStorage("n1.db"), id="n1", bootstrap={"n1": "127.0.0.1:7001", ...})
        with node:
            node.apply(b"deposit 10")

    app: your state machine.
    storage: the store of its log. Each node needs its own.
    id: name of the node, which never changes.
    listen: "host:port" to bind. By default the address of this node in the bootstrap list or, later, in the log. Port 0
    takes a free port.
    bootstrap: the first voters of a new cluster, as addresses by id, equal on each of them. It founds a cluster only if
    the store is empty. If the store holds state, the list changes no members: it may be the first list or the present
    members, and its addresses are also used to find them. The start fails if the list is of another cluster.
    cluster_name: distinguishes clusters founded by equal lists.
    join: addresses of members of a cluster to join. With an empty store the node asks to be added, and start() returns
    when it is a learner that the leader reaches. It becomes a voter when it has caught up, or stays a learner (a read
    replica) if `learner` is set. If the store already holds state of that cluster, join has no effect.
    advertise: "host:port" under which the other members reach this node, if it differs from `listen`. A node that
    restarts with a new address registers it with the cluster.
    dial: addresses to connect to in place of those of members, for a tunnel or a proxy, by the address of the member.
    secret: the secret of the cluster, from `geraft secret`. Connections are encrypted, and only callers with the secret
    are accepted (docs/security.md). By default the variable GERAFT_SECRET, unless tls is given; "" for none.
    tls: instead of a secret, the certificate of this node and the authorities that it trusts, as a Tls or the directory
    of its files. With neither, the node refuses to listen on addresses that other machines can reach, unless `insecure`
    permits them everything.

    server: your own gRPC server, which serves the node beside your services at the address `listen`; see
    make_raft_service.
    shared, group: set by RaftHost.node only.

    Every method may be called from any thread and any greenlet, patched or not, and blocks only its caller.

    A node can be started once, and runs in the process that started it. In a forked child apply, commit, read,
    sessions, feeds, status and cluster_info reach it through a Client. Everything else raises NodeForked.
    """

    def __init__(
        self,
        app: RaftApp,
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
        if not isinstance(app, RaftApp):
            raise ConfigError("app must be a RaftApp: convert a SimpleRaftApp by to_raft_app(app)")
        if not isinstance(storage, RaftStorage):
            raise ConfigError("storage must be a RaftStorage, for example SqliteStorage(path)")
        if config is not None and not isinstance(config, Config):
            raise ConfigError(f"config must be a Config, as Config(trailing_entries=1000), not {config!r}")
        app.keep_beside(storage.snapshots_path)
        storage.keep_for_itself(app.snapshots_directory)
        if storage.durable and not app.durable_snapshots:
            raise ConfigError(
                "the log is on disk but the snapshots are in memory, so a restart would lose the state: use"
                " to_raft_app(app), which stores snapshots beside the log, or pass it a FileRepository(directory)"
            )
        check_id(id)
        check_text(cluster_name, "cluster_name")
        if bootstrap is not None:
            bootstrap = checked_members(bootstrap)
        if listen:
            listen = checked_address(listen, "listen")
        if advertise:
            advertise = checked_member_address(advertise, "advertise")
        seeds = _seeds(join, bootstrap, listen, advertise)
        dial = checked_dial(dial)
        tls = credentials_from(tls, secret, id)
        if tls is not None:
            tls.check_member(id)
        self._tls = tls
        self.id = id
        self.group = group
        """Its group in a RaftHost; "" for a node with its own server."""
        self._client: ProcessLocal[Client] = ProcessLocal()  # used in forked children only
        self._fresh_reads = FreshReads()
        self.pages = Pages(self)
        """WSGI application with the pages of plugins, served on the port of the node."""
        spec = NodeSpec(
            id=id,
            listen=listen,
            bootstrap=dict(bootstrap) if bootstrap is not None else None,
            cluster_name=cluster_name,
            join=tuple(seeds),
            learner=learner,
            advertise=advertise,
            dial=dict(dial or {}),
            group=group,
            tls=tls,
            insecure=insecure,
        )
        self._runtime = NodeRuntime(
            app,
            storage,
            spec,
            config if config is not None else Config(),
            sender=self,
            pages=self.pages,
            hosted_handler=HostedHandler(server) if server is not None else None,
            shared=shared,
        )

    def __repr__(self) -> str:
        of = f" of {self.group}" if self.group else ""
        return f"<RaftNode {self.id}{of} at {self.address}, {self._runtime.life.phase.value}>"

    # Life

    def start(self, timeout_seconds: float = 30.0) -> Self:
        """Open the store, listen, and take part in the cluster. Blocks until the node runs, not until there is a
        leader.

        With join and an empty store, blocks until the cluster has added the node. The first start in a process loads
        the installed plugins (docs/plugins.md).

        Raises StorageError for a store that is locked, corrupt, foreign or too new, and BootstrapRefused, JoinRefused,
        AddressInUse, ClassEdited and GrpcHubTaken. The node then releases its store and port, and can't be started
        again.

        If the node already runs in the parent process, as under a development server with a reloader, this object
        reaches it through a Client, as a forked child does.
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
            return self
        _running.add(self)
        return self

    def stop(self, timeout_seconds: float | None = None) -> None:
        """Transfer leadership to another node, then stop. Does nothing if the node has stopped.

        Blocks at most timeout_seconds, by default Config.stop_timeout_seconds.
        """
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
        _running.discard(self)
        self.pages.close()
        self._runtime.stop(self.config.stop_timeout_seconds if timeout_seconds is None else timeout_seconds)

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
        """The present settings: those given at the start, with the changes made by tune."""
        return self._runtime.tuner.config

    def tune(self, timeout_seconds: float = 5.0, **changes: float) -> Config:
        """Change settings of this node while it runs. Blocks until they are in effect, and returns all settings.

            node.tune(heartbeat_interval_seconds=0.2, election_timeout_seconds=2.0)

        changes: fields of Config that docs/configuration.md marks as tunable. Either all or none are changed. They are
        lost when the node restarts. Settings that must be equal on all nodes have to be set on each, as `geraft config
        set` does; leases stay valid while the nodes differ.

        Raises ConfigError for fields that are not tunable and for invalid values, NodeStopped, and OutcomeUnknown if
        the node did not apply the change in time.
        """
        check_timeout(timeout_seconds)
        tuning = self._runtime.tuner.tuning(changes)
        self._runtime.put(tuning)
        config: Config = tuning.result(
            timeout_seconds,
            lambda: OutcomeUnknown(f"the settings did not change within {timeout_seconds} s, but may still change"),
        )
        self._record(describe_tuning(changes, self.id))
        return config

    def lease_seconds(self) -> float:
        """Return for how long from now no other server can lead the cluster; 0.0 if this node may not be the leader.

        For work that only the leader may do. The signals leader_confirmed and leader_lost say when to begin and end it;
        this value is also correct if the process was suspended in between. Sends no messages, and reads a clock that
        continues while the machine sleeps. Depends on Config.clock_drift_max.

        It is also 0.0 until the followers have granted an exclusive lease: to vote for no other server during that
        time. The leader requests it once this method is called or one of the two signals has a receiver, and has it a
        few heartbeats later. A returned time stays valid: after leadership is transferred or lost the method returns
        0.0 at once, but no other server leads before that time has passed.
        """
        try:
            self._runtime.life.check()
        except (NodeStopped, NodeForked):
            return 0.0
        leader = self._runtime.parts.raft.leadership
        # Read first: the leader guarantees only times that are read while the lease is exclusive.
        is_exclusive = leader is not None and leader.exclusive_lease_in_use
        seconds = self._runtime.report.lease_seconds()
        return seconds if is_exclusive else 0.0

    def measurements(self) -> Measurements:
        """Return latencies of commits, applies, log writes and reads, the lengths of queues, and event counters.

        Latencies are measured from the first call on, and cost nothing before. Raises NodeStopped.
        """
        self._runtime.life.check()
        return self._runtime.report.measurements()

    # Writes and reads

    def apply(self, command: bytes, timeout_seconds: float = 5.0, *, wait_for_leader: bool = True) -> bytes:
        """Write: append the command to the log of the cluster. Blocks until it is applied, and returns the app's reply.

        A follower forwards the call once, to the leader that it knows.
        wait_for_leader: if there is no leader, or its app is stuck at an entry, wait within the timeout. False: raise
        NoLeader or ProposalDropped at once, with the reason.

        Raises NothingHappened errors (NoLeader, NotLeader, ProposalDropped, NodeStopped: retry freely),
        CommandTooLarge, Refused with the message of the app, AnswerLost if the write was applied but its answer is not
        available, and OutcomeUnknown if the write may have happened or may still happen.
        """
        try:
            reply: bytes = self._write(CallKind.APPLY, command, timeout_seconds, wait_for_leader)
        except NodeForked:
            return self._client_of_parent().apply(command, timeout_seconds)
        return reply

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write many commands at once. A thousand take little longer than one.

        Returns for each command the app's reply, or the exception that apply would have raised. The commands are not a
        transaction. They are applied in this order, unless the leader changes meanwhile or a command exceeds 64 KiB.
        Blocks until all have an answer, at most for the timeout. Raises NodeStopped if the node does not run, and
        CommandTooLarge and ConfigError before anything is written.
        """
        check_timeout(timeout_seconds)
        portions = split_into_batches(commands, self.config.largest_command_bytes)
        self._check_not_in_app()
        deadline = monotonic() + timeout_seconds
        try:
            self._runtime.life.check()
        except NodeForked:
            return self._client_of_parent().apply_many(
                [one for portion in portions for one in portion], timeout_seconds
            )
        answers: list[Any] = []
        for portion in portions:
            answers += self._attempt_all([Call(CallKind.APPLY, command, deadline=deadline) for command in portion])
        return answers

    def _attempt_all(self, calls: list[Call]) -> list[Any]:
        """Submit all calls, and return the answer or the error of each."""
        seconds = max(calls[0].deadline - monotonic(), 0.0)
        with ExitStack() as spans:
            for number, call in enumerate(calls):
                if tracing.tracer is not None:
                    spans.enter_context(tracing.follow(call))
                try:
                    self._runtime.put(call)
                except NodeStopped as stopped:
                    answered = collect_answers(calls[:number], lambda: self._write_timed_out(seconds))
                    return answered + [stopped] * (len(calls) - number)
            return collect_answers(calls, lambda: self._write_timed_out(seconds))

    def commit(self, command: bytes, timeout_seconds: float = 5.0, *, wait_for_leader: bool = True) -> int:
        """Write like apply, but block only until the command is committed: a quorum has it, so it will be applied.

        Returns the index of its entry. Raises the errors of apply.
        """
        try:
            index: int = self._write(CallKind.COMMIT, command, timeout_seconds, wait_for_leader)
        except NodeForked:
            return self._client_of_parent().commit(command, timeout_seconds)
        return index

    def session(self) -> NodeSession:
        """Return a session, whose writes are applied exactly once. Sends no messages yet. See NodeSession."""
        return NodeSession(self)

    def _write(self, kind: CallKind, command: bytes, timeout_seconds: float, wait_for_leader: bool) -> Any:
        self._check_command(command, timeout_seconds)
        call = Call(kind, command, deadline=monotonic() + timeout_seconds, wait_for_leader=wait_for_leader)
        if tracing.tracer is not None:
            return self._trace(call, timeout_seconds)
        self._runtime.put(call)
        return call.result(timeout_seconds, lambda: self._write_timed_out(timeout_seconds))

    def _trace(self, call: Call, timeout_seconds: float) -> Any:
        """Submit a write and trace it."""
        with tracing.follow(call):
            self._runtime.put(call)
            return call.result(timeout_seconds, lambda: self._write_timed_out(timeout_seconds))

    def _check_command(self, command: bytes, timeout_seconds: float) -> None:
        check_command(command)
        check_message_size(command, self.config.largest_command_bytes)
        check_timeout(timeout_seconds)
        self._check_not_in_app()

    def _check_not_in_app(self) -> None:
        """Raise Rejected if the app itself makes this call while it applies a command: it would wait for itself."""
        if self._runtime.parts.applier.inside:
            raise Rejected(
                "the app called its own node while it applies a command or handles a snapshot: the call would wait for"
                " itself, or read a state that is only partly changed. Make the call before sending the command, or in"
                " a receiver of geraft.signals.committed"
            )

    def _send_of_session(self, kind: CallKind, command: bytes, session: SessionWrite, deadline: float) -> Any:
        call = Call(kind, command, deadline=deadline, session=session)
        return self._trace(call, max(deadline - monotonic(), 0.0))

    def _write_timed_out(self, timeout_seconds: float) -> BaseException:
        return OutcomeUnknown(
            f"no answer within {timeout_seconds} s; the write may still happen ({self._status_explanation()})"
        )

    def read(
        self,
        request: bytes,
        consistency: Consistency | str | None = None,
        timeout_seconds: float = 5.0,
        *,
        min_index: int = 0,
        max_age_seconds: float | None = None,
        wait_for_leader: bool = True,
    ) -> bytes:
        """Read: run the app's process_read and return its answer.

        consistency: "linearizable" (default) sees every write that was answered before the call; a quorum confirms the
        leader (Raft dissertation 6.4). "lease" guarantees the same without a round trip, as long as clocks drift by
        less than Config.clock_drift_max. "stale" reads what this node has applied. For the first two a follower asks
        the leader.
        min_index: makes it a stale read that waits until this node has applied that entry. With the index that commit
        returned, on any node, the read sees that write.
        max_age_seconds: makes it a stale read that sees every write answered at least so long ago. Costs one request to
        the leader per max_age_seconds.

        Raises ReadTimeout, ReadFailed with the exception of process_read, and the NothingHappened errors of apply.
        """
        if not isinstance(request, bytes):
            raise ConfigError(f"a request must be bytes, not {type(request).__name__}")
        check_message_size(request, self.config.largest_command_bytes)
        if max_age_seconds is not None:
            min_index, timeout_seconds = self._fresh_reads.begin(
                max_age_seconds, consistency, min_index, timeout_seconds, self.read_index
            )
            consistency = Consistency.STALE
        consistency = checked_consistency(consistency, min_index)
        check_timeout(timeout_seconds)
        self._check_not_in_app()
        local_reads = self._runtime.local_reads
        if consistency is not Consistency.LINEARIZABLE and local_reads.can_answer(consistency, min_index):
            return local_reads.read(request)
        call = (InlineRead if local_reads.can_answer(Consistency.STALE) else Call)(
            CallKind.READ,
            request,
            deadline=monotonic() + timeout_seconds,
            wait_for_leader=wait_for_leader,
            consistency=consistency,
            min_index=min_index,
        )
        try:
            (local_reads.submit if type(call) is InlineRead else self._runtime.put)(call)
        except NodeForked:
            asked = self.reached_at if consistency in LOCAL_CONSISTENCIES else ""
            return self._client_of_parent().read(
                request, consistency, timeout_seconds, address=asked, min_index=min_index
            )
        answer: bytes | None = call.result(timeout_seconds, lambda: self._read_timed_out(timeout_seconds, min_index))
        return local_reads.read(request) if answer is None else answer

    def read_everywhere(self, request: bytes, timeout_seconds: float = 1.0) -> dict[str, bytes | GeraftError]:
        """Send a stale read to each member, as Client.read_everywhere."""
        self._check_not_in_app()
        with self.make_client() as client:
            return client.read_everywhere(request, timeout_seconds)

    def wait_until_applied(self, index: int, timeout_seconds: float = 5.0) -> int:
        """Block until this node has applied the entry at index, as returned by commit. Returns the last applied index.

        Raises ReadTimeout.
        """
        check_index(index, "index")
        return self._ask_index(Consistency.REACHED, index, timeout_seconds)

    def read_index(self, timeout_seconds: float = 5.0) -> int:
        """Return an index that covers every write answered before this call (ReadIndex, Raft dissertation 6.4).

        With it as min_index, a read on any node sees all those writes. Has the cost and the errors of a linearizable
        read.
        """
        return self._ask_index(Consistency.LINEARIZABLE, 0, timeout_seconds)

    def _ask_index(self, consistency: Consistency, index: int, timeout_seconds: float) -> int:
        """Return the last applied index, as soon as it suffices for a read of this consistency."""
        check_timeout(timeout_seconds)
        self._check_not_in_app()
        deadline = monotonic() + timeout_seconds
        call = Call(CallKind.INDEX, b"", deadline=deadline, consistency=consistency, min_index=index)
        try:
            self._runtime.put(call)
        except NodeForked:
            client = self._client_of_parent()
            if consistency is Consistency.LINEARIZABLE:
                return client.read_index(timeout_seconds)
            return client.wait_until_applied(index, timeout_seconds, address=self.reached_at)
        applied: int = call.result(timeout_seconds, lambda: self._read_timed_out(timeout_seconds, index))
        return applied

    def _read_timed_out(self, timeout_seconds: float, min_index: int) -> BaseException:
        if min_index:
            return ReadTimeout(
                f"{self.id} has not applied entry {min_index} within {timeout_seconds} s ({self._status_explanation()})"
            )
        return ReadTimeout(f"the read was not answered within {timeout_seconds} s ({self._status_explanation()})")

    # Feeds

    def ask_feed(self, ask: FeedRequest) -> FeedPage:
        """Answer one request of a Feed. For internal use."""
        self._check_not_in_app()
        try:
            return self._runtime.feeds.answer(ask)
        except NodeForked:
            return self._client_of_parent().ask_feed(ask, address=self.reached_at)

    def _has_ended(self) -> bool:
        life = self._runtime.life
        return life.phase in (Phase.STOPPING, Phase.STOPPED, Phase.FAILED) and not life.attached_to

    # Snapshots

    def take_snapshot(self, timeout_seconds: float = 60.0) -> int:
        """Make a snapshot of the app's state on this node, and return its index.

        The app copies its state (copy_snapshot), or builds the snapshot from the log (fold_snapshot). If its state
        differs from that of the majority, the node gets a snapshot from the leader instead.

        Blocks until the snapshot is stored durably. If nothing was applied since the newest snapshot, returns the index
        of that one; 0 if nothing was ever applied. Raises SnapshotFailed if the app could not make one, and
        OutcomeUnknown after the timeout.
        """
        check_timeout(timeout_seconds)
        self._check_not_in_app()
        index: int = self._runtime.take_snapshot().result(
            timeout_seconds,
            lambda: OutcomeUnknown(f"the snapshot took longer than {timeout_seconds} s, and may still be made"),
        )
        return index

    # The cluster

    def wait_for_leader(self, timeout_seconds: float = 10.0) -> str:
        """Block until this node knows a leader, and return its id. Raises NoLeader with the reason after the
        timeout."""
        check_timeout(timeout_seconds)
        wanted = LeaderRequest(monotonic() + timeout_seconds)
        self._runtime.put(wanted)
        leader_id: str = wanted.result(timeout_seconds, lambda: NoLeader(self._runtime.report.why_no_leader()))
        return leader_id

    def transfer_leadership(self, target: str = "", timeout_seconds: float = 5.0) -> None:
        """Transfer leadership to a voter, by default the one with the longest log (Raft dissertation 3.10).

        A follower forwards the call once, to the leader that it knows. Blocks until a new term begins, or the attempt
        is aborted after an election timeout. New writes wait meanwhile. If the leader has returned a time from
        lease_seconds(), it first keeps leading until that time has passed.

        Raises TransferFailed if the leader keeps its role, NoLeader if there is none, and OutcomeUnknown if the target
        may still take over.
        """
        check_timeout(timeout_seconds)
        transfer = TransferRequest(check_id(target) if target else "", monotonic() + timeout_seconds, forwarded=False)
        self._send_to_leader(transfer, timeout_seconds)

    def _change(self, change: MembershipChange, timeout_seconds: float) -> None:
        check_timeout(timeout_seconds)
        self._send_to_leader(MembershipRequest(change, monotonic() + timeout_seconds), timeout_seconds)

    def _send_to_leader(self, admin_request: AdminRequest, timeout_seconds: float) -> None:
        self._runtime.put(admin_request)
        admin_request.result(timeout_seconds + 3 * ANSWER_GRACE_SECONDS, admin_request.timed_out)
        self._record(describe_admin_request(admin_request))

    def _record(self, did: str) -> None:
        """Write an admin action of this program to the audit log, which exists with TLS only."""
        if self._tls is not None:
            self._runtime.services.record_admin_act(f"member {self.id}", did)

    def status(self) -> NodeStatus:
        """Return the status as seen by this node. Sends no messages."""
        try:
            self._runtime.life.check()
        except NodeForked:
            return self._client_of_parent().status(self.reached_at)
        return self._runtime.status()

    def cluster_info(self) -> ClusterInfo:
        """Return the leader and the members as known to this node."""
        try:
            self._runtime.life.check()
        except NodeForked:
            return self._client_of_parent().cluster_info()
        return self._runtime.info()

    @property
    def reached_at(self) -> str:
        """Address at which other processes of this machine reach the node."""
        return self._runtime.life.reached_at

    def _client_of_parent(self) -> Client:
        """Return a client of the node in the parent process. For forked children."""
        return self._client.get(self.make_client)

    def make_client(self, *, exactly_once: bool = False) -> Client:
        """Return a client of the cluster, with the rights of this node and its address as the first seed. Close it
        after use."""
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

    def _status_explanation(self) -> str:
        try:
            return self.status().explanation
        except Exception as error:
            return str(error)


class NodeSession:
    """Writes of this process that are applied exactly once, however often they are sent (Raft dissertation 6.3).

        with node.session() as session:
            session.apply(b"deposit 10")

    apply and commit of the node raise OutcomeUnknown if the leader changes before the answer arrives. A session repeats
    the write with the same number until its outcome is known or the timeout is over. Any number of threads and
    greenlets can share one session, for the life of the process. Each session counts towards Config.sessions_max.
    """

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._client: ProcessLocal[Client] = ProcessLocal()  # used in forked children only
        self._session = WriteSession(node._send_of_session, _may_retry)

    def __repr__(self) -> str:
        return f"<NodeSession {self._session.id or 'not open'} of {self._node.id}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Delete the session from the replicated state. Blocks for at most a second. Later writes are rejected."""
        try:
            self._node._runtime.life.check()
        except NodeForked:
            client = self._client.made()
            if client is not None:
                client.close()
        except NothingHappened:
            pass  # the node stopped: the session expires by itself
        else:
            self._session.close()

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        """Write. Blocks until the command is applied, and returns the app's reply.

        Raises NothingHappened errors if the command will not be applied, OutcomeUnknown after the timeout,
        SessionExpired if the session expired after an attempt that may have been applied, and AnswerForgotten if the
        command was applied but its answer was too large to be stored.
        """
        try:
            reply: bytes = self._write(CallKind.APPLY, command, timeout_seconds)
        except NodeForked:
            return self._client_of_parent().apply(command, timeout_seconds)
        return reply

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write many commands at once, each exactly once. Returns the reply or the exception of each, in order."""
        check_timeout(timeout_seconds)
        node = self._node
        portions = split_into_batches(commands, node.config.largest_command_bytes)
        node._check_not_in_app()
        try:
            node._runtime.life.check()
        except NodeForked:
            return self._client_of_parent().apply_many(
                [one for portion in portions for one in portion], timeout_seconds
            )
        deadline = monotonic() + timeout_seconds
        answers: list[Any] = []
        for portion in portions:
            answers += self._session.write_all(CallKind.APPLY, portion, deadline, node._attempt_all)
        return answers

    def commit(self, command: bytes, timeout_seconds: float = 5.0) -> int:
        """Write. Blocks until the command is applied, and returns its index. Raises the errors of apply."""
        try:
            index: int = self._write(CallKind.COMMIT, command, timeout_seconds)
        except NodeForked:
            return self._client_of_parent().commit(command, timeout_seconds)
        return index

    def _client_of_parent(self) -> Client:
        """Return a client with a session of its own, as the parent process keeps using this one. For forked
        children."""
        return self._client.get(lambda: self._node.make_client(exactly_once=True))

    def _write(self, kind: CallKind, command: bytes, timeout_seconds: float) -> Any:
        self._node._check_command(command, timeout_seconds)
        self._node._runtime.life.check()
        return self._session.write(kind, command, monotonic() + timeout_seconds)


def _may_retry(error: BaseException) -> bool:
    return isinstance(error, NothingHappened) and not isinstance(error, NodeStopped | NodeForked)


_running: weakref.WeakSet[RaftNode] = weakref.WeakSet()


def _stop_running() -> None:
    """Release the stores and ports of nodes that were not stopped, when the interpreter exits."""
    for node in list(_running):
        try:
            node.stop(timeout_seconds=2.5 if node._runtime.parts.has_user_code else 1.0)  # more for its last snapshot
        except Exception:
            pass  # the process ends anyway


atexit.register(run_at_exit, _stop_running, 3.0)


def _seeds(
    join: Iterable[str] | None, bootstrap: Mapping[str, str] | None, listen: str, advertise: str
) -> tuple[str, ...]:
    if join is None:
        return ()
    seeds = checked_addresses(join, "join address")
    if not seeds:
        raise ConfigError("join is empty: pass the address of at least one member of the cluster")
    if bootstrap is not None:
        raise ConfigError("bootstrap founds a cluster and join enters one: pass only one of them")
    reached = advertise or listen
    if not reached or split_address(reached)[0] in WILDCARD_HOSTS:
        wrong = f", not {reached}" if reached else ""
        raise ConfigError(f"join needs advertise or listen, an address at which other members reach this node{wrong}")
    return seeds
