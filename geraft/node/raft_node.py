"""RaftNode: one running server, held by the user."""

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
    LOCAL,
    AdminRequest,
    Call,
    CallKind,
    Change,
    Consistency,
    OwnRead,
    SessionWrite,
    Transfer,
    check_index,
    check_size,
    checked_consistency,
)
from geraft.client.client import Client
from geraft.client.membership import named_members
from geraft.client.session import WriteSession
from geraft.client.write_batches import answers_of, check_command, portions_of
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core.membership import (
    AddServer,
    DemoteServer,
    MembershipChange,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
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
from geraft.feeds.feed import Feed, dropping
from geraft.feeds.items import Ask, Page, Source
from geraft.names import (
    EVERYWHERE,
    check_id,
    check_text,
    checked_address,
    checked_addresses,
    checked_dial,
    checked_members,
    member_address,
    split_address,
)
from geraft.node.plugin_pages import Pages
from geraft.plugins import load_plugins_once
from geraft.runtime.lifecycle import Lifecycle, Phase
from geraft.runtime.measurements import Measurements
from geraft.runtime.news import LeaderWanted
from geraft.runtime.node_runtime import NodeRuntime
from geraft.runtime.shared_runtime import SharedRuntime
from geraft.runtime.spec import NodeSpec
from geraft.runtime.status import ClusterInfo, NodeStatus
from geraft.security.tls import Tls, checked_tls
from geraft.storage.base import RaftStorage
from geraft.threads.native import monotonic
from geraft.threads.per_process import OfOneProcess, ProcessLocal
from geraft.threads.waiters import check_timeout
from geraft.transport.audit_log import in_words, tuned
from geraft.transport.hosted import HostedHandler

if TYPE_CHECKING:
    import grpc

log = Logger(__name__)


class RaftNode(OfOneProcess):
    """One server of a cluster, in this process.

        node = RaftNode(app, SqliteStorage("n1.db"), id="n1", bootstrap={"n1": "127.0.0.1:7001", ...})
        with node:
            node.apply(b"deposit 10")

    app: your state machine. storage: its log; one per node. id: the name that never changes.
    listen: "host:port" to bind, by default this node's address in the bootstrap list or, later, in the log; port 0
    takes a free one.
    bootstrap: the voters that found the cluster, address by id, the same on each of them. It founds a cluster only over
    an empty store; over the state of that same cluster it changes nothing, over any other state the start is refused.
    cluster_name: tells two clusters founded by the same list apart.
    join: addresses of members of a cluster that this node shall join. Over an empty store it asks to be let in, and
    start() returns once it is a learner that the leader reaches; it becomes a voter by itself when it has caught up, or
    stays a learner if `learner` (a read replica). Over the state of that same cluster it changes nothing.
    advertise: "host:port" under which the others reach it, if that is not where it listens. A node that comes back
    under another one tells the cluster itself.
    dial: for the address of a member, the one to reach it by from here, where that is another one: a tunnel, a proxy.
    tls: with which certificate it shows who it is, and whom it believes; a Tls, or the directory of the files. With it
    nobody is let in who has no certificate of the cluster (docs/security.md). Without it the node does not listen where
    other machines reach it, unless insecure says that all of them may do everything.

    server: a gRPC server of yours that serves the node beside your own services, at the address `listen`;
    make_raft_service tells what it needs. shared, group: for RaftHost.node, which makes the nodes of many groups.

    Every method may be called from any thread and any greenlet, patched or not, and blocks only its caller.
    A node starts once, and runs in the process that started it. In a forked child apply, commit, read, sessions, status
    and cluster_info go to it through a Client; everything else raises NodeForked.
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
        tls: Tls | str | os.PathLike[str] | None = None,
        insecure: bool = False,
        server: grpc.Server | None = None,
        shared: SharedRuntime | None = None,
        group: str = "",
    ) -> None:
        if not isinstance(app, RaftApp):
            raise ConfigError("app must be a RaftApp; make one of a SimpleRaftApp with to_raft_app(app)")
        if not isinstance(storage, RaftStorage):
            raise ConfigError("storage must be a RaftStorage, for example SqliteStorage(path)")
        if config is not None and not isinstance(config, Config):
            raise ConfigError(f"config must be a Config, as Config(trailing_entries=1000), not {config!r}")
        app.keep_beside(storage.snapshots_path)
        storage.keep_for_itself(app.snapshots_directory)
        if storage.durable and not app.durable_snapshots:
            raise ConfigError(
                "the log is kept on disk and the snapshots in memory, so the state would be lost in a restart: use"
                " to_raft_app(app), which keeps them beside the log, or give it a FileRepository(directory)"
            )
        check_id(id)
        check_text(cluster_name, "cluster_name")
        if bootstrap is not None:
            bootstrap = checked_members(bootstrap)
        if listen:
            listen = checked_address(listen, "listen")
        if advertise:
            advertise = member_address(advertise, "advertise")
        seeds = _seeds(join, bootstrap, listen, advertise)
        dial = checked_dial(dial)
        tls = checked_tls(tls)
        if tls is not None:
            tls.check_member(id)
        self._tls = tls
        self.id = id
        self.group = group
        """Which of the groups of its RaftHost it belongs to; empty for a node with a server of its own."""
        self._client: ProcessLocal[Client] = ProcessLocal()  # of a forked child
        self._fresh_reads = FreshReads()
        self.pages = Pages(self)
        """What plugins serve on its port, as a WSGI application."""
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

    @property
    def _supervisor(self) -> Lifecycle:
        """For scripts written for an earlier layout, which look here for the phase, and the cause of a failure."""
        return self._runtime.life

    # Life

    def start(self, timeout_seconds: float = 30.0) -> Self:
        """Open the store, listen, and take part; blocks until the node runs, not until there is a leader.

        With join over an empty store, blocks until the cluster has let it in.
        Raises StorageError for a store that is locked, corrupt, foreign or too new, BootstrapRefused, JoinRefused,
        AddressInUse, GrpcHubTaken; the node then holds nothing and can't be started again.
        If the node runs already in the process that started this one, as under a development server that reloads, this
        one reaches it as a forked child does.
        The first one in a process loads the plugins that are installed (docs/plugins.md).
        """
        check_timeout(timeout_seconds)
        load_plugins_once()
        try:
            self._runtime.start(timeout_seconds)
        except StorageLocked as error:
            if error.holder != os.getppid() or not error.address:
                raise
            log.warning(
                "%s runs in process %d, which started this one: it serves both, with the app as that process loaded it."
                " After a change of the app restart that one, not only what it reloads",
                self.id,
                error.holder,
            )
            self._runtime.life.attached_to = error.address
            return self
        _running.add(self)
        return self

    def stop(self, timeout_seconds: float | None = None) -> None:
        """Hand leadership over, then stop. Again is no error.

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

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    @property
    def running(self) -> bool:
        """Whether it takes part: it was started, and neither was stopped nor failed."""
        return self._runtime.life.phase is Phase.RUNNING

    @property
    def address(self) -> str:
        """What the node listens on, "host:port"."""
        return self._runtime.life.address

    @property
    def config(self) -> Config:
        """The settings in force: those given at the start, as changed by tune."""
        return self._runtime.tuner.config

    def tune(self, timeout_seconds: float = 5.0, **changes: float) -> Config:
        """Change settings of this node while it runs; blocks until they are in force, and gives all of them.

            node.tune(heartbeat_interval_seconds=0.2, election_timeout_seconds=2.0)

        Takes the fields of Config that docs/configuration.md marks as tunable. All or none is changed: raises
        ConfigError for a field that is not tunable and for values that Config would refuse, NodeStopped, and
        OutcomeUnknown if the node did not come to it in time. It is forgotten when the node restarts. What must be
        equal on all nodes is for the caller to set on each, as `geraft config set` does; leases stay sound meanwhile.
        """
        check_timeout(timeout_seconds)
        tuning = self._runtime.tuner.tuning(changes)
        self._runtime.put(tuning)
        config: Config = tuning.result(
            timeout_seconds, lambda: OutcomeUnknown(f"not tuned within {timeout_seconds} s; it may still be")
        )
        self._record(tuned(changes, self.id))
        return config

    def lease_seconds(self) -> float:
        """For how long from now no other server can lead the cluster; 0.0 if this node does not lead for certain.

        For work of which only the leader may do any: the signals leader_confirmed and leader_lost tell when to begin
        and when to end, and this is right even if the process stood still in between. Asks nobody, and reads a clock
        that goes on while the machine sleeps. Rests on Config.clock_drift_max.

        It is 0.0, too, until the followers have promised to help nobody else. They are asked for that once somebody
        calls this or receives one of the two signals, and have done so a few heartbeats later.
        """
        try:
            self._runtime.life.check()
        except (NodeStopped, NodeForked):
            return 0.0
        return self._runtime.report.lease_seconds()

    def measurements(self) -> Measurements:
        """How long the node takes to commit, apply, write and read, what waits in it, and what it has been through.

        Latencies are gathered from the first call on; until then they cost nothing. Raises NodeStopped.
        """
        self._runtime.life.check()
        return self._runtime.report.measurements()

    # Writes and reads

    def apply(self, command: bytes, timeout_seconds: float = 5.0, *, wait_for_leader: bool = True) -> bytes:
        """Write: append the command to the log of the cluster; blocks until it is applied, and gives the app's reply.

        On a follower the call is forwarded once, to the leader it knows. wait_for_leader: without one, or while its
        app is stuck at an entry, wait within the timeout; False: raise NoLeader or ProposalDropped at once, which say
        why. Raises NothingHappened errors (NoLeader, NotLeader, ProposalDropped, NodeStopped: retry freely),
        CommandTooLarge, Refused with what the app says of the command, AnswerLost if the write happened and its answer
        can't be given, and OutcomeUnknown if it may still happen.
        """
        try:
            reply: bytes = self._write(CallKind.APPLY, command, timeout_seconds, wait_for_leader)
        except NodeForked:
            return self._from_child().apply(command, timeout_seconds)
        return reply

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write all of these commands, each as apply does, and many at a time: a thousand take little more than one.

        Gives for each the app's reply, or in its place the error that apply would have raised; they are no transaction.
        They stand in the log in this order, unless leadership changes meanwhile or one has more than 64 KiB. Blocks
        until all have an answer, for the timeout at most. Raises NodeStopped if the node does not run, and
        CommandTooLarge and ConfigError before anything is written.
        """
        check_timeout(timeout_seconds)
        portions = portions_of(commands, self.config.largest_command_bytes)
        self._check_outside()
        deadline = monotonic() + timeout_seconds
        try:
            self._runtime.life.check()
        except NodeForked:
            return self._from_child().apply_many([one for portion in portions for one in portion], timeout_seconds)
        answers: list[Any] = []
        for portion in portions:
            answers += self._attempt_all([Call(CallKind.APPLY, command, deadline=deadline) for command in portion])
        return answers

    def _attempt_all(self, calls: list[Call]) -> list[Any]:
        """Hand in all of them; what each was answered, or the error in its place."""
        seconds = max(calls[0].deadline - monotonic(), 0.0)
        with ExitStack() as spans:
            for number, call in enumerate(calls):
                if tracing.tracer is not None:
                    spans.enter_context(tracing.follow(call))
                try:
                    self._runtime.put(call)
                except NodeStopped as stopped:
                    answered = answers_of(calls[:number], lambda: self._write_timed_out(seconds))
                    return answered + [stopped] * (len(calls) - number)
            return answers_of(calls, lambda: self._write_timed_out(seconds))

    def commit(self, command: bytes, timeout_seconds: float = 5.0, *, wait_for_leader: bool = True) -> int:
        """Write like apply, but block only until the command is committed: a quorum holds it, it will be applied.

        Gives its index. Raises as apply does.
        """
        try:
            index: int = self._write(CallKind.COMMIT, command, timeout_seconds, wait_for_leader)
        except NodeForked:
            return self._from_child().commit(command, timeout_seconds)
        return index

    def session(self) -> NodeSession:
        """For writes that are applied once, whatever happens on the way: see NodeSession. Asks nobody yet."""
        return NodeSession(self)

    def _write(self, kind: CallKind, command: bytes, timeout_seconds: float, wait_for_leader: bool) -> Any:
        self._check_command(command, timeout_seconds)
        call = Call(kind, command, deadline=monotonic() + timeout_seconds, wait_for_leader=wait_for_leader)
        if tracing.tracer is not None:
            return self._follow(call, timeout_seconds)
        self._runtime.put(call)
        return call.result(timeout_seconds, lambda: self._write_timed_out(timeout_seconds))

    def _follow(self, call: Call, timeout_seconds: float) -> Any:
        """Have a write done, and its way through the cluster told."""
        with tracing.follow(call):
            self._runtime.put(call)
            return call.result(timeout_seconds, lambda: self._write_timed_out(timeout_seconds))

    def _check_command(self, command: bytes, timeout_seconds: float) -> None:
        check_command(command)
        check_size(command, self.config.largest_command_bytes)
        check_timeout(timeout_seconds)
        self._check_outside()

    def _check_outside(self) -> None:
        """Raises Rejected for the app in the midst of a command, whose call would wait for itself."""
        if self._runtime.parts.applier.inside:
            raise Rejected(
                "the app asked its node for this while it applies a command or handles a snapshot: the answer would"
                " wait for that to end, or tell of a state that is half changed. Ask before the command is sent, or"
                " from a receiver of geraft.signals.committed"
            )

    def _send_of_session(self, kind: CallKind, command: bytes, session: SessionWrite, deadline: float) -> Any:
        call = Call(kind, command, deadline=deadline, session=session)
        return self._follow(call, max(deadline - monotonic(), 0.0))

    def _write_timed_out(self, timeout_seconds: float) -> BaseException:
        return OutcomeUnknown(
            f"no answer within {timeout_seconds} s; the write may still happen ({self._explanation()})"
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
        """Read: run the app's process_read, and give its answer.

        consistency: "linearizable" (the default: never older than any write that was answered before the call; a quorum
        confirms the leader, Raft dissertation 6.4), "lease" (the same as long as clocks keep within
        Config.clock_drift_max; no round trip), "stale" (whatever this node has applied). For the first two a follower
        asks the leader. min_index: makes it a stale read that waits until this node has applied that entry: with what
        commit gave, on whatever node, it sees that write. max_age_seconds: makes it a stale read that sees every write
        that was answered so long ago; to know them the leader is asked once in such a time. Raises ReadTimeout,
        ReadFailed with what process_read raised, and NothingHappened errors as apply does.
        """
        if not isinstance(request, bytes):
            raise ConfigError(f"a request must be bytes, not {type(request).__name__}")
        check_size(request, self.config.largest_command_bytes)
        if max_age_seconds is not None:
            min_index, timeout_seconds = self._fresh_reads.begin(
                max_age_seconds, consistency, min_index, timeout_seconds, self.read_index
            )
            consistency = Consistency.STALE
        consistency = checked_consistency(consistency, min_index)
        check_timeout(timeout_seconds)
        self._check_outside()
        local_reads = self._runtime.local_reads
        if consistency is not Consistency.LINEARIZABLE and local_reads.can_answer(consistency, min_index):
            return local_reads.read(request)
        call = (OwnRead if local_reads.can_answer(Consistency.STALE) else Call)(
            CallKind.READ,
            request,
            deadline=monotonic() + timeout_seconds,
            wait_for_leader=wait_for_leader,
            consistency=consistency,
            min_index=min_index,
        )
        try:
            self._runtime.put(call)
        except NodeForked:
            asked = self.reached_at if consistency in LOCAL else ""
            return self._from_child().read(request, consistency, timeout_seconds, address=asked, min_index=min_index)
        answer: bytes | None = call.result(timeout_seconds, lambda: self._read_timed_out(timeout_seconds, min_index))
        return local_reads.read(request) if answer is None else answer

    def read_everywhere(self, request: bytes, timeout_seconds: float = 1.0) -> dict[str, bytes | GeraftError]:
        """Have each member answer a stale read itself, as Client.read_everywhere."""
        self._check_outside()
        with self.make_client() as client:
            return client.read_everywhere(request, timeout_seconds)

    def wait_until_applied(self, index: int, timeout_seconds: float = 5.0) -> int:
        """Block until this node has applied the entry at index, as commit gives it; gives how far it is then.

        Raises ReadTimeout if it has not come so far in time.
        """
        check_index(index, "index")
        return self._ask_index(Consistency.REACHED, index, timeout_seconds)

    def read_index(self, timeout_seconds: float = 5.0) -> int:
        """The index of an entry that is no earlier than any write that was answered before this call.

        With it as min_index, a read on any node sees all of those writes. Costs what a linearizable read costs, and
        raises the same (ReadIndex, Raft dissertation 6.4).
        """
        return self._ask_index(Consistency.LINEARIZABLE, 0, timeout_seconds)

    def _ask_index(self, consistency: Consistency, index: int, timeout_seconds: float) -> int:
        """How far the app is, once it is as far as such a read would need."""
        check_timeout(timeout_seconds)
        self._check_outside()
        deadline = monotonic() + timeout_seconds
        call = Call(CallKind.INDEX, b"", deadline=deadline, consistency=consistency, min_index=index)
        try:
            self._runtime.put(call)
        except NodeForked:
            client = self._from_child()
            if consistency is Consistency.LINEARIZABLE:
                return client.read_index(timeout_seconds)
            return client.wait_until_applied(index, timeout_seconds, address=self.reached_at)
        applied: int = call.result(timeout_seconds, lambda: self._read_timed_out(timeout_seconds, index))
        return applied

    def _read_timed_out(self, timeout_seconds: float, min_index: int) -> BaseException:
        if min_index:
            return ReadTimeout(
                f"{self.id} has not applied entry {min_index} within {timeout_seconds} s ({self._explanation()})"
            )
        return ReadTimeout(f"the read was not answered within {timeout_seconds} s ({self._explanation()})")

    # Feeds

    def feed(
        self,
        name: str = "",
        *,
        after: int | None = None,
        new_after: int = 0,
        shared: bool = False,
        timeout_seconds: float | None = None,
        acts: bool = False,
    ) -> Feed:
        """Every command that was committed and applied, in order, and for ever on: for item in node.feed("search").

        name: under which the position is kept, in the replicated state: the next one who opens the feed goes on there.
        Without one the feed begins with what comes next, and leaves nothing behind: for a cache in memory.
        Each node has a position of its own, as it may feed an index beside it; shared: one for the whole cluster, for a
        consumer that may run anywhere. new_after: a feed that is new begins behind this entry, by default at the first.
        after: begin here whatever was kept, for who keeps the position himself, beside what he makes of the items.
        timeout_seconds: end after so long without an item; None: never. acts: give also what admins did, each as an
        AdminAct. Feed and docs/feeds.md tell the rest.

        The log is kept for whoever lags, up to Config.feed_log_bytes_max; beyond that he gets a Compacted.
        """
        source = Source(self.ask_feed, self._is_over)
        return Feed(
            source,
            name,
            after=after,
            new_after=new_after,
            shared=shared,
            timeout_seconds=timeout_seconds,
            acts=acts,
        )

    def drop_feed(self, name: str, *, shared: bool = False, timeout_seconds: float = 5.0) -> None:
        """Forget a feed that nobody reads any more, as the log is kept for it; none there is no error.

        Whoever reads it all the same gets FeedTaken. Raises NothingHappened errors, and OutcomeUnknown.
        """
        check_timeout(timeout_seconds)
        self.ask_feed(dropping(name, of_node=not shared, timeout_seconds=timeout_seconds))

    def ask_feed(self, ask: Ask) -> Page:
        """What a Feed asks for."""
        self._check_outside()
        try:
            return self._runtime.feeds.answer(ask)
        except NodeForked:
            return self._from_child().ask_feed(ask, address=self.reached_at)

    def _is_over(self) -> bool:
        life = self._runtime.life
        return life.phase in (Phase.STOPPING, Phase.STOPPED, Phase.FAILED) and not life.attached_to

    # Snapshots

    def take_snapshot(self, timeout_seconds: float = 60.0) -> int:
        """Have this node make a snapshot of its app's state now; gives its index.

        The app copies its state, by copy_snapshot, or folds the log beside the normal work, by fold_snapshot. If its
        state is not what the other nodes have, it gets a snapshot of the leader's instead.

        Blocks until it is recorded durably. With nothing applied since the newest one, gives the index of that; 0 if
        nothing was ever applied. Raises SnapshotFailed if the app could not make one, OutcomeUnknown if not in time.
        """
        check_timeout(timeout_seconds)
        self._check_outside()
        index: int = self._runtime.take_snapshot().result(
            timeout_seconds, lambda: OutcomeUnknown(f"no snapshot was made within {timeout_seconds} s; it may still be")
        )
        return index

    # The cluster

    def wait_for_leader(self, timeout_seconds: float = 10.0) -> str:
        """Block until this node knows a leader, and give its id. Raises NoLeader, with the reason, in the end."""
        check_timeout(timeout_seconds)
        wanted = LeaderWanted(monotonic() + timeout_seconds)
        self._runtime.put(wanted)
        leader_id: str = wanted.result(timeout_seconds, lambda: NoLeader(self._runtime.report.why_no_leader()))
        return leader_id

    def transfer_leadership(self, target: str = "", timeout_seconds: float = 5.0) -> None:
        """Let the leader hand over to a voter, by default the one that holds most of the log (Raft dissertation 3.10).

        On a follower this is forwarded once, to the leader it knows. Blocks until another term began, or the attempt
        was given up after an election timeout. New writes wait meanwhile. Raises TransferFailed if leadership stays
        where it is, NoLeader if there is none, and OutcomeUnknown if the other one may still take over.
        """
        check_timeout(timeout_seconds)
        transfer = Transfer(check_id(target) if target else "", monotonic() + timeout_seconds, forwarded=False)
        self._ask(transfer, timeout_seconds)

    def add_server(self, id: str, address: str, *, learner: bool = False, timeout_seconds: float = 30.0) -> None:
        """Let a server into the cluster; blocks until it is a voter, or a learner if `learner` (dissertation 4.2.1).

        The server must run at the address, "host:port", started with join. It becomes a learner first, and a voter once
        it has caught up. One that is a member already may be added any number of times: a learner becomes a voter,
        nobody becomes less. Raises MembershipRefused, MembershipPending, CatchUpFailed (which names the address; the
        members are as before), NoLeader, and OutcomeUnknown if leadership was lost meanwhile: look at cluster_info(),
        and ask again.
        """
        self._change(AddServer(id=check_id(id), address=member_address(address), learner=learner), timeout_seconds)

    def remove_server(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Take a member out; blocks until that is committed.

        A leader that is removed hands over at once. Its data may be deleted afterwards; to bring it back, start it over
        an empty store with join. Raises as add_server; removing the last voter, or one without whom the others are no
        quorum, is refused.
        """
        check_id(id)
        self._change(RemoveServer(id=id), timeout_seconds)

    def promote(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Make a learner a voter once it has caught up; blocks until then. Raises as add_server."""
        check_id(id)
        self._change(PromoteServer(id=id), timeout_seconds)

    def demote(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Make a voter a learner; a leader hands over then. Blocks until it is committed. Raises as add_server."""
        check_id(id)
        self._change(DemoteServer(id=id), timeout_seconds)

    def change_membership(
        self,
        *,
        voters: Mapping[str, str] | Iterable[str],
        learners: Mapping[str, str] | Iterable[str] = (),
        timeout_seconds: float = 30.0,
    ) -> None:
        """Make these the members, and no others; blocks until it is so.

        voters, learners: addresses by id, or ids alone, for those who are members already. Newcomers catch up first as
        learners; several voters then change in one step, through a joint configuration that needs both majorities
        (dissertation 4.3). Raises as add_server.
        """
        change = ReplaceMembers(voters=named_members(voters), learners=named_members(learners))
        self._change(change, timeout_seconds)

    def _change(self, change: MembershipChange, timeout_seconds: float) -> None:
        check_timeout(timeout_seconds)
        self._ask(Change(change, monotonic() + timeout_seconds), timeout_seconds)

    def _ask(self, admin_request: AdminRequest, timeout_seconds: float) -> None:
        self._runtime.put(admin_request)
        admin_request.result(timeout_seconds + 3 * ANSWER_GRACE_SECONDS, admin_request.timed_out)
        self._record(in_words(admin_request))

    def _record(self, did: str) -> None:
        """Have it stand in the log that this program did that, where it is known who does what."""
        if self._tls is not None:
            self._runtime.services.record_act(f"member {self.id}", did)

    def status(self) -> NodeStatus:
        """This node's own view, at once and without asking anybody."""
        try:
            self._runtime.life.check()
        except NodeForked:
            return self._from_child().status(self.reached_at)
        return self._runtime.status()

    def cluster_info(self) -> ClusterInfo:
        """Who leads and who is a member, as far as this node knows."""
        try:
            self._runtime.life.check()
        except NodeForked:
            return self._from_child().cluster_info()
        return self._runtime.info()

    @property
    def reached_at(self) -> str:
        """The address by which other processes of this machine reach it."""
        return self._runtime.life.reached_at

    def _from_child(self) -> Client:
        """In a forked child: a client for the node, which runs in the parent."""
        return self._client.get(self.make_client)

    def make_client(self, *, exactly_once: bool = False) -> Client:
        """A client of the node's cluster, which begins with this node, and may do all that it may. Close it."""
        bytes_max = int(self.config.message_bytes_max)
        return Client(
            self.reached_at, group=self.group, exactly_once=exactly_once, message_bytes_max=bytes_max, tls=self._tls
        )

    def _explanation(self) -> str:
        try:
            return self.status().explanation
        except Exception as error:
            return str(error)


class NodeSession:
    """Writes of this process that are applied once, however often they have to be sent (Raft dissertation 6.3).

        with node.session() as session:
            session.apply(b"deposit 10")

    apply and commit of the node say OutcomeUnknown when leadership is lost before the answer came; those of a session
    send the write again, under its number, until its outcome is known or the time is up. One session is for any number
    of threads and greenlets, and for as long as the process lives; each takes one of Config.sessions_max places.
    """

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._client: ProcessLocal[Client] = ProcessLocal()  # of a forked child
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
        """Give up its place in the replicated state; blocks for a second at most. Writes after it are refused."""
        try:
            self._node._runtime.life.check()
        except NodeForked:
            client = self._client.made()
            if client is not None:
                client.close()
        except NothingHappened:
            pass  # it stopped: the session expires one day
        else:
            self._session.close()

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        """Write; blocks until the command is applied, and gives the app's reply to it.

        Raises NothingHappened errors if it is not applied and will not be, OutcomeUnknown if the time ran out first,
        SessionExpired if the session expired after an attempt that may have been applied, AnswerForgotten if it
        was applied and its answer was too large to be kept.
        """
        try:
            reply: bytes = self._write(CallKind.APPLY, command, timeout_seconds)
        except NodeForked:
            return self._from_child().apply(command, timeout_seconds)
        return reply

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write all of these commands, many at a time and each once; gives the reply or the error of each, in order."""
        check_timeout(timeout_seconds)
        node = self._node
        portions = portions_of(commands, node.config.largest_command_bytes)
        node._check_outside()
        try:
            node._runtime.life.check()
        except NodeForked:
            return self._from_child().apply_many([one for portion in portions for one in portion], timeout_seconds)
        deadline = monotonic() + timeout_seconds
        answers: list[Any] = []
        for portion in portions:
            answers += self._session.write_all(CallKind.APPLY, portion, deadline, node._attempt_all)
        return answers

    def commit(self, command: bytes, timeout_seconds: float = 5.0) -> int:
        """Write; blocks until the command is applied, and gives the index at which it was. Raises as apply does."""
        try:
            index: int = self._write(CallKind.COMMIT, command, timeout_seconds)
        except NodeForked:
            return self._from_child().commit(command, timeout_seconds)
        return index

    def _from_child(self) -> Client:
        """In a forked child: a client with a session of the child's own, as the parent goes on with this one."""
        return self._client.get(lambda: self._node.make_client(exactly_once=True))

    def _write(self, kind: CallKind, command: bytes, timeout_seconds: float) -> Any:
        self._node._check_command(command, timeout_seconds)
        self._node._runtime.life.check()
        return self._session.write(kind, command, monotonic() + timeout_seconds)


def _may_retry(error: BaseException) -> bool:
    return isinstance(error, NothingHappened) and not isinstance(error, NodeStopped | NodeForked)


_running: weakref.WeakSet[RaftNode] = weakref.WeakSet()


def _stop_running() -> None:
    """At the interpreter's end: let go of stores and ports of nodes that were never stopped."""
    for node in list(_running):
        try:
            node.stop(timeout_seconds=1.0)
        except Exception:
            pass  # the process ends anyway


atexit.register(_stop_running)


def _seeds(
    join: Iterable[str] | None, bootstrap: Mapping[str, str] | None, listen: str, advertise: str
) -> tuple[str, ...]:
    if join is None:
        return ()
    seeds = checked_addresses(join, "join address")
    if not seeds:
        raise ConfigError("join is empty: name the address of at least one member of the cluster")
    if bootstrap is not None:
        raise ConfigError("bootstrap founds a cluster and join enters one: pass one of them")
    reached = advertise or listen
    if not reached or split_address(reached)[0] in EVERYWHERE:
        raise ConfigError(f"pass advertise, the address under which the others reach this node; {reached!r} is none")
    return seeds
