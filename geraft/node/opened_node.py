"""OpenedNode: the node of a directory, which one process of a machine runs and the other processes call.

The process that runs the node is its owner, and the others are attached. takeover.py elects the next owner, and
candidates.py decides when the owner gives the node up to a fitter process.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar

from geraft.calls.fresh_reads import FreshReads
from geraft.calls.requests import LOCAL_CONSISTENCIES, Consistency, checked_consistency
from geraft.client.client import Client
from geraft.client.retry import retry_until
from geraft.common.logs import Logger
from geraft.core.membership import MembershipChange
from geraft.errors import (
    AddressInUse,
    ConfigError,
    GeraftError,
    NodeForked,
    NodeStopped,
    NoLeader,
    NothingHappened,
    StorageForeign,
    StorageLocked,
)
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.node.candidates import Candidacy, why_none_runs
from geraft.node.directory_client import directory_client, seeds_of
from geraft.node.node_methods import NodeMethods
from geraft.node.raft_node import NodeSession, RaftNode
from geraft.node.signal_listener import SignalListener
from geraft.node.takeover import Outcome, cancel_takeover, wait_to_take_over
from geraft.pb import geraft_pb2 as pb
from geraft.plugins import load_plugins_once
from geraft.runtime.measurements import Measurements
from geraft.runtime.status import ClusterInfo, NodeStatus
from geraft.security.tls import Tls
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import FileLock, claim_with_lock, drop_claim, holder_of
from geraft.threads.backends import ThreadBackend, user_code_backend
from geraft.threads.native import fork_generation, monotonic, native_lock, start_native_thread
from geraft.threads.per_process import ProcessLocal
from geraft.threads.waiters import check_timeout
from geraft.transport.grpc_mode import sleep

log = Logger(__name__)

T = TypeVar("T")

ROLES = ("", "own", "attach")
POLL_SECONDS = 0.02
"""Interval at which an attaching process checks whether the node, which is starting, can be reached."""
STATUS_TIMEOUT_SECONDS = 5.0
"""Timeout of status requests, which wait while another process takes the node over."""
LOCAL_READ_SECONDS = 1.0
"""How long a stale read waits for the process of the node before it asks another member."""
WATCH_SECONDS = 0.25
"""Interval at which the process that runs the node checks whether another one has asked for it."""
GRACE_SECONDS = 0.1
"""Time in which calls that are under way can end before a process stops the node that it gives up."""
HAND_OVER_SECONDS = 5.0
"""How long geraft.open waits for a process of another user to give the node up."""


class AppUsed(ConfigError):
    """The app object was already used by a node, in this process or its parent, and there is no class to create
    another."""


class OpenedNode(NodeMethods):
    """The node of a directory, shared by all processes of a machine that open it. Returned by geraft.open.

    One process runs the node. The others are attached: their calls go to that process, or to other members while no
    process runs the node. When the process ends or is killed, another one takes the node over. All processes have the
    same calls and errors. Calls during a takeover wait within their timeout, and a write in progress raises
    OutcomeUnknown if it may have happened. A process of another user than the directory's owner, or with an older
    class, gives the node up to a fitter one and stays attached.

    Every method may be called from any thread and any greenlet, and blocks only its caller. A forked child opens the
    directory again at its first call. If the parent ran the node at the fork, the child is attached and never takes the
    node over.
    """

    def __init__(
        self,
        make_storage: Callable[[], DiskStorage],
        make_node: Callable[[DiskStorage], RaftNode],
        make_moved_node: Callable[[DiskStorage], RaftNode | None] = lambda storage: None,
        *,
        id: str,
        addresses: Iterable[str],
        role: str,
        message_bytes_max: int,
        tls: Tls | None,
        timeout_seconds: float,
        app: str = "",
        abilities: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """make_moved_node: returns a node for another address if the first is in use; None if the node can't move.
        addresses: of members known in advance. app: required value of NodeStatus.app, "" for any. abilities: returns
        what the class of this process can run. The other arguments are those of geraft.open."""
        if role not in ROLES:
            raise ConfigError(f'role must be "own", "attach", or "" for either, not {role!r}')
        check_timeout(timeout_seconds)
        self.id = id
        self._storage = make_storage()
        """Used for its paths only, and never opened."""
        self._make_storage = make_storage
        self._make_node = make_node
        self._make_moved_node = make_moved_node
        self._addresses = tuple(address for address in addresses if not address.endswith(":0"))
        self._role = role
        self._message_bytes_max = message_bytes_max
        self._tls = tls
        self._app = app
        self._abilities = abilities
        self.timeout_seconds = timeout_seconds
        self._generation = fork_generation()
        self._local_access: ProcessLocal[_NodeAccess] = ProcessLocal()
        self._leader_client: ProcessLocal[Client] = ProcessLocal()
        """Calls the leader while the node runs in this process as a follower."""
        self._stopped = False
        self._fresh_reads = FreshReads()

    def __repr__(self) -> str:
        access = self._local_access.made()
        if access is None or self._stopped:
            state = "stopped" if self._stopped else "not opened in this process yet"
        elif access.attached_at is None:
            state = f"runs in this process, {os.getpid()}"
        else:
            holder, address = holder_of(self._storage.lock_path)
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(access.attached_at))
            state = f"attached since {since} to process {holder or 'unknown'} at {address or 'no address yet'}"
        return f"<OpenedNode {self.id} of {os.path.dirname(self._storage.lock_path)}, {state}>"

    # Life

    def start(self) -> Self:
        """Run the node, or attach to the process that runs it. geraft.open has already called this; repeating is no
        error.

        Raises the errors of RaftNode.start, and StorageLocked with role="own" if another process has the directory.
        """
        self._access()
        return self

    def stop(self, timeout_seconds: float | None = None) -> None:
        """Stop using the node in this process. If the node runs here, it transfers leadership and stops, and another
        process takes it over.

        Blocks as RaftNode.stop. Repeating is no error. Later calls raise NodeStopped.
        """
        self._stopped = True
        leader_client = self._leader_client.made()
        if leader_client is not None:
            leader_client.close()
        access = self._local_access.made()
        if access is not None:
            access.stop(timeout_seconds)

    def __enter__(self) -> Self:
        return self.start()

    @property
    def raft_node(self) -> RaftNode | None:
        """The RaftNode if it runs in this process, else None. For its settings, and as the sender of signals."""
        access = self._local_access.made()
        return access.cluster if access is not None and isinstance(access.cluster, RaftNode) else None

    @property
    def running(self) -> bool:
        """Whether the node runs in this process."""
        node = self.raft_node
        return node is not None and node.running

    @property
    def address(self) -> str:
        """Address of the node, "host:port"; "" while no process runs it."""
        node = self.raft_node
        return node.address if node is not None else holder_of(self._storage.lock_path)[1]

    @property
    def attached_at(self) -> float | None:
        """Unix time since which this process is attached to another one; None if the node runs here."""
        access = self._local_access.made()
        return access.attached_at if access is not None else None

    # Writes and reads. A call that gets NodeStopped because this process has given the node up starts again.

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        """Write. Blocks until the command is applied, and returns the app's reply, as RaftNode.apply."""
        cluster = self._cluster()
        try:
            return cluster.apply(command, timeout_seconds)
        except NodeStopped:
            if self._cluster() is cluster:
                raise
        return self.apply(command, timeout_seconds)

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write many commands at once. Returns the reply or the exception of each, as RaftNode.apply_many."""
        return self._cluster().apply_many(commands, timeout_seconds)

    def commit(self, command: bytes, timeout_seconds: float = 5.0) -> int:
        """Write. Blocks until the command is committed, and returns its index, as RaftNode.commit."""
        cluster = self._cluster()
        try:
            return cluster.commit(command, timeout_seconds)
        except NodeStopped:
            if self._cluster() is cluster:
                raise
        return self.commit(command, timeout_seconds)

    def session(self) -> OpenedSession:
        """Return a session, whose writes are applied exactly once, also if another process takes the node over."""
        return OpenedSession(self)

    def read(
        self,
        request: bytes,
        consistency: Consistency | str | None = None,
        timeout_seconds: float = 5.0,
        *,
        min_index: int = 0,
        max_age_seconds: float | None = None,
    ) -> bytes:
        """Read: run the app's process_read and return its answer. Arguments and errors are those of RaftNode.read.

        This node answers stale reads, or any other member while no process runs it.
        """
        if max_age_seconds is not None:
            min_index, timeout_seconds = self._fresh_reads.begin(
                max_age_seconds, consistency, min_index, timeout_seconds, self.read_index
            )
            consistency = Consistency.STALE
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            try:
                return cluster.read(request, consistency, timeout_seconds, min_index=min_index)
            except NodeStopped:
                if self._cluster() is cluster:
                    raise
            return self.read(request, consistency, timeout_seconds, min_index=min_index)
        address = self.address
        level = checked_consistency(consistency, min_index)
        if address and level in LOCAL_CONSISTENCIES:
            deadline = monotonic() + timeout_seconds
            try:
                return cluster.read(
                    request, level, min(timeout_seconds, LOCAL_READ_SECONDS), address=address, min_index=min_index
                )
            except NothingHappened:
                timeout_seconds = max(deadline - monotonic(), POLL_SECONDS)
        return cluster.read(request, level, timeout_seconds, min_index=min_index)

    def read_everywhere(self, request: bytes, timeout_seconds: float = 1.0) -> dict[str, bytes | GeraftError]:
        """Send a stale read to each member, as Client.read_everywhere."""
        return self._cluster().read_everywhere(request, timeout_seconds)

    def wait_until_applied(self, index: int, timeout_seconds: float = 5.0) -> int:
        """Block until the node has applied the entry at index, as returned by commit. Returns the last applied index.

        Raises NothingHappened errors, such as ReadTimeout.
        """

        def ask(client: Client) -> int:
            return client.wait_until_applied(index, timeout_seconds, address=self._reached_at())

        return self._call(lambda node: node.wait_until_applied(index, timeout_seconds), ask, timeout_seconds)

    def read_index(self, timeout_seconds: float = 5.0) -> int:
        """Return an index that covers every write answered before this call, as RaftNode.read_index."""
        cluster = self._cluster()
        try:
            return cluster.read_index(timeout_seconds)
        except NodeStopped:
            if self._cluster() is cluster:
                raise
        return self.read_index(timeout_seconds)

    def ask_feed(self, ask: FeedRequest) -> FeedPage:
        """Answer one request of a Feed. For internal use."""
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            try:
                return cluster.ask_feed(ask)
            except NodeStopped:
                if self._cluster() is cluster:
                    raise
            return self.ask_feed(ask)
        return cluster.ask_feed(ask, address=self._reached_at())

    def _has_ended(self) -> bool:
        return self._stopped

    # The node and its cluster

    def status(self) -> NodeStatus:
        """Return the status as seen by the node. Its process_id is that of the process that runs the node.

        During a takeover it waits for some seconds.
        """
        return self._call(RaftNode.status, lambda client: client.status(self._reached_at()))

    def measurements(self) -> Measurements:
        """Return latencies, queue lengths and counters of the node, as RaftNode.measurements."""
        return self._call(RaftNode.measurements, lambda client: client.measurements(self._reached_at()))

    def cluster_info(self) -> ClusterInfo:
        """Return the leader and the members."""
        return self._call(RaftNode.cluster_info, Client.cluster_info)

    def wait_for_leader(self, timeout_seconds: float = 10.0) -> str:
        """Block until there is a leader, and return its id. Raises NothingHappened errors, such as NoLeader, after the
        timeout."""

        def leader(client: Client) -> str:
            leader_id = client.cluster_info().leader_id
            if not leader_id:
                raise NoLeader("no leader is known")
            return leader_id

        return self._call(lambda node: node.wait_for_leader(timeout_seconds), leader, timeout_seconds)

    def take_snapshot(self, timeout_seconds: float = 60.0) -> int:
        """Make a snapshot on the node and return its index, as RaftNode.take_snapshot."""
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            return cluster.take_snapshot(timeout_seconds)
        return cluster.take_snapshot(self._reached_at(), timeout_seconds)

    def transfer_leadership(self, target: str = "", timeout_seconds: float = 5.0) -> None:
        """Transfer leadership to a voter, as RaftNode.transfer_leadership."""
        self._cluster().transfer_leadership(target, timeout_seconds=timeout_seconds)

    def _change(self, change: MembershipChange, timeout_seconds: float) -> None:
        self._cluster()._change(change, timeout_seconds)

    def _call(
        self,
        node: Callable[[RaftNode], T],
        client: Callable[[Client], T],
        timeout_seconds: float = STATUS_TIMEOUT_SECONDS,
    ) -> T:
        """Call `node` with the RaftNode if it runs here, else `client` with a Client, which is repeated until the
        timeout while no process answers."""
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            try:
                return node(cluster)
            except NodeStopped:
                if self._cluster() is cluster:
                    raise
            return self._call(node, client, timeout_seconds)
        return retry_until(
            monotonic() + timeout_seconds,
            lambda: client(cluster),
            lambda error: isinstance(error, NothingHappened) and not self._stopped,
        )

    def _reached_at(self) -> str:
        address = self.address
        if not address:
            reason = why_none_runs(self._storage)
            raise NodeStopped(f"no process runs node {self.id} at present{reason and f': {reason}'}")
        return address

    def leader_elsewhere(self) -> Client | None:
        """Return a client that calls the leader; None if the leader runs in this process."""
        cluster = self._cluster()
        if isinstance(cluster, Client):
            return cluster
        return None if cluster.lease_seconds() else self._leader_client.get(self.make_client)

    # Owning and attaching

    def require_ability(self, ability: str, timeout_seconds: float) -> bool:
        """Have the node handed over if the class of its process lacks the ability, and that of a fitter one has it.

        Blocks until then. Returns whether some process of the directory lacks it. For internal use.
        """
        access = self._local_access.made() or self._access()
        if isinstance(access.cluster, RaftNode):
            return False
        access.candidacy.ask_for(lambda one: ability in one.abilities, timeout_seconds)
        return any(ability not in one.abilities for one in access.candidacy.all())

    def _cluster(self) -> RaftNode | Client:
        return (self._local_access.made() or self._access()).cluster

    def _access(self) -> _NodeAccess:
        if self._stopped:
            raise NodeStopped(f"node {self.id} was stopped in this process: call geraft.open again")
        return self._local_access.get(self._open)

    def _open(self) -> _NodeAccess:
        """Run the node if no other process does, else attach to that process."""
        deadline = monotonic() + self.timeout_seconds
        storage = self._storage
        node = None
        nobody: GeraftError = NodeStopped(f"no process runs the node of {storage.path}")
        if self._role != "attach":
            load_plugins_once()  # here, so that a later takeover does not wait for it
            try:
                node = self.make_node()  # checks the arguments before anything is written
            except AppUsed as error:
                if self._role == "own":
                    raise
                nobody = error  # in a forked child, whose parent has used the app
        while True:
            if node is not None:
                try:
                    storage.claim()
                except StorageLocked as error:
                    nobody = error
                except NodeForked as error:
                    nobody, node = error, None
                else:
                    return _NodeAccess(self, node).own(max(deadline - monotonic(), 0.0))
                if self._role == "own":
                    raise nobody
            if self.seeds():
                return self._attach(node, nobody)
            if monotonic() >= deadline:
                raise nobody
            sleep(POLL_SECONDS)

    def _attach(self, node: RaftNode | None, locked: Exception) -> _NodeAccess:
        if getattr(locked, "holder", 0) == os.getppid() and self._generation == fork_generation():
            log.warning(
                "%s already runs in the parent process %d, which now serves both, with the app that it has loaded."
                " After changing the app, restart the parent process too",
                self.id,
                os.getppid(),
            )
        threads = None
        try:
            threads = user_code_backend()
        except ConfigError as error:
            log.warning("%s is attached, but gets no signals and can't take the node over: %s", self.id, error)
        client = self.make_client()
        try:
            self._check_id(client)
        except BaseException:
            client.close()
            raise
        return _NodeAccess(self, node).attach(client, threads)

    def _check_id(self, client: Client) -> None:
        """Raise StorageForeign if the process with the directory runs another node there, or another object class.

        Otherwise this process could take the node over later, and would skip all commands of the other class.
        """
        address = self.address
        if not address:
            return  # the node is starting
        try:
            found = client.status(address, LOCAL_READ_SECONDS)
        except GeraftError:
            return  # the node is stopping, or overloaded
        path = self._storage.path
        if found.id != self.id:
            raise StorageForeign(
                f"{path} belongs to node {found.id}, not to {self.id}: pass its id, or another directory"
            )
        if self._app and found.app not in ("", self._app):
            raise StorageForeign(
                f"{path} is of the {found.app}, whose node is running, and not of the {self._app}: pass that class, or"
                " another directory"
            )

    def seeds(self) -> tuple[str, ...]:
        """Return the addresses to try: that of the process which runs the node, or ran it last, and those of members
        known in advance."""
        return seeds_of(self._storage, self._addresses)

    def make_client(self, *, exactly_once: bool = False) -> Client:
        """Return a client that follows the node from process to process.

        Its callbacks hold no reference to the OpenedNode, which can so be garbage-collected.
        """
        return directory_client(
            self._storage,
            self._addresses,
            exactly_once=exactly_once,
            message_bytes_max=self._message_bytes_max,
            tls=self._tls,
            id=self.id,
        )

    def make_node(self) -> RaftNode:
        """Return a new RaftNode for the directory, not started yet."""
        return self._make_node(self._make_storage())

    @property
    def lock_path(self) -> str:
        """Path of the file that is locked by the process which runs the node."""
        return self._storage.lock_path


class _NodeAccess:
    """Access of one process to the node: the RaftNode itself, or a client of the process that runs it."""

    cluster: RaftNode | Client
    threads: ThreadBackend
    """Kind of threads on which the node is started at a takeover."""
    _listener: SignalListener
    """Referenced here, as blinker holds receivers weakly."""

    def __init__(self, opened: OpenedNode, node: RaftNode | None) -> None:
        """node: the RaftNode to start if this process becomes the owner."""
        self._opened = opened
        self._unstarted_node = node
        self._node: RaftNode | None = None
        self._client: Client | None = None
        self._stopped = False
        self._is_candidate = False
        self._watching = native_lock()
        """Locked until the stop, which wakes the thread that waits for it."""
        self._watching.acquire()
        self.attached_at: float | None = None
        self.candidacy = Candidacy(opened._storage, opened._abilities)

    def own(self, timeout_seconds: float) -> Self:
        """Run the node in this process, which must have claimed the lock. Releases the lock after any error."""
        may_give_up = self._opened._role != "own"
        try:
            if may_give_up:
                self.threads = self.threads if self._is_candidate else user_code_backend()
                self.candidacy.update(is_running=True, ran_at=time.time())  # before the node answers anyone
            self._node, self._unstarted_node = self._unstarted_node or self._opened.make_node(), None
            if self._stopped:
                raise NodeStopped(f"node {self._opened.id} was stopped while it started")
            try:
                self.cluster = self._node.start(timeout_seconds)
            except AddressInUse:
                self._node = self._opened._make_moved_node(self._opened._make_storage())
                if self._node is None or self._stopped:
                    raise
                self.cluster = self._node.start(timeout_seconds)
        except BaseException as error:
            if self._is_candidate and not isinstance(error, AppUsed):
                self.candidacy.update(is_running=False, ran_at=0.0, failure=f"{type(error).__name__}: {error}")
            else:
                self.candidacy.withdraw()
            raise
        finally:
            drop_claim(self._opened.lock_path)
        self.attached_at = None
        own = self.candidacy.own
        if own.failure or own.is_stuck:
            self.candidacy.update(failure="", is_stuck=False)
        if may_give_up and (own.abilities or not own.owns_store):
            with suppress(NodeStopped):  # the interpreter is ending
                start_native_thread(partial(self._watch, self._node), name="geraft watch for fitter processes")
        return self

    def _watch(self, node: RaftNode) -> None:
        """Give the node up once a fitter process has asked for it, or can apply the entry at which the app is stuck."""
        candidacy = self.candidacy
        parts = node._runtime.parts
        app: Any = getattr(parts.app, "app", None)
        while not self._watching.acquire(True, WATCH_SECONDS) and node.running:
            is_stuck = bool(candidacy.own.abilities and parts.applier.apply_error)
            if is_stuck != candidacy.own.is_stuck:
                candidacy.update(is_stuck=is_stuck)
            if lacked_a_method := getattr(app, "_geraft_lacked_a_method", False):  # for a caller on any machine
                app._geraft_lacked_a_method = False
            if fitter := candidacy.choose_successor(needs_newer_class=is_stuck or lacked_a_method):
                reason = (
                    "has a newer class" if fitter.owns_store == candidacy.own.owns_store else "is of the store's owner"
                )
                log.warning("%s gives %s up to %s, which %s", candidacy.own.process, node.id, fitter.process, reason)
                with suppress(NodeStopped):  # the interpreter is ending
                    self.threads.start(partial(self._give_up, node), name="geraft hand-over")
                return

    def _give_up(self, node: RaftNode) -> None:
        """Attach, and stop the node."""
        client = self._client or self._opened.make_client()
        self.attach(client, self.threads)
        sleep(GRACE_SECONDS)
        raft = node._runtime.parts.raft
        if not raft.peer_ids:  # with other members, the transfer of leadership lets the writes in the log end
            with suppress(NodeStopped):
                node._runtime.life.post(setattr, raft, "is_leaving", True)
            sleep(GRACE_SECONDS)
        self.candidacy.update(is_running=False)  # first, as the next process to get the lock ignores running ones
        node.stop()
        if self._stopped:
            client.close()
        else:
            self._become_candidate()

    def _become_candidate(self) -> None:
        self._is_candidate = True
        self.candidacy.update(is_running=False)
        wait_to_take_over(self._opened.lock_path, self)

    def attach(self, client: Client, threads: ThreadBackend | None) -> Self:
        """Use the node through the client, and wait to take it over. threads: for signals and for the takeover."""
        self.cluster = self._client = client
        self.attached_at = time.time()
        if threads is not None:
            self.threads = threads
            self._listener = SignalListener(self._opened, self._ask_signals, self._is_attached, threads)
            if self._unstarted_node is not None:
                self._become_candidate()
                if self.candidacy.own.owns_store:
                    seconds = min(HAND_OVER_SECONDS, self._opened.timeout_seconds)
                    self.candidacy.ask_for(lambda one: one.owns_store, seconds)
        return self

    def _is_attached(self) -> bool:
        return not self._stopped and self.cluster is self._client

    def _ask_signals(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        assert self._client is not None
        return self._client.ask_signals(after, wait_seconds, self._opened._reached_at())

    def take_over(self, lock: FileLock) -> Outcome:
        opened = self._opened
        if self._stopped:
            lock.release()
            return Outcome.DONE
        if self.candidacy.should_defer():
            lock.release()
            return Outcome.DEFERRED
        claim_with_lock(opened.lock_path, lock)
        log.info("%s: the process that ran the node has ended, and process %d takes over", opened.id, os.getpid())
        try:
            self.own(opened.timeout_seconds)
        except Exception as error:
            if not self._stopped:
                log.error("process %d can't take over %s: %s", os.getpid(), opened.id, error)
            return Outcome.DONE if self._stopped or isinstance(error, AppUsed) else Outcome.FAILED
        return Outcome.DONE

    def stop(self, timeout_seconds: float | None) -> None:
        self._stopped = True
        cancel_takeover(self._opened.lock_path, self)
        with suppress(RuntimeError):  # stopped before
            self._watching.release()
        if self._node is not None:
            self._node.stop(timeout_seconds)
        self.candidacy.withdraw()
        if self._client is not None:  # also after a takeover, as earlier calls may still wait there
            self._client.close()


class OpenedSession:
    """Writes of this process that are applied exactly once, whichever process runs the node.

        with node.session() as session:
            session.apply(b"deposit 10")

    Uses a NodeSession if the node runs in this process, else a Client. A forked child gets a session of its own.
    """

    def __init__(self, opened: OpenedNode) -> None:
        self._opened = opened
        self._own: ProcessLocal[NodeSession | Client] = ProcessLocal()
        self._after_hand_over: ProcessLocal[Client] = ProcessLocal()
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Delete the session from the replicated state. Blocks for at most a second. Later writes are rejected."""
        for session in (self._own.made(), self._after_hand_over.made()):
            if session is not None:
                self._is_closed = True
                session.close()

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        """Write. Blocks until the command is applied, and returns the app's reply, as NodeSession.apply."""
        return self._session().apply(command, timeout_seconds)

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write many commands at once, each exactly once. Returns the reply or the exception of each, in order."""
        return self._session().apply_many(commands, timeout_seconds)

    def commit(self, command: bytes, timeout_seconds: float = 5.0) -> int:
        """Write. Blocks until the command is applied, and returns its index."""
        return self._session().commit(command, timeout_seconds)

    def _session(self) -> NodeSession | Client:
        session = self._own.get(self._make)
        if type(session) is NodeSession and session._node is not self._opened._cluster() and not self._is_closed:
            return self._after_hand_over.get(partial(self._opened.make_client, exactly_once=True))
        return session

    def _make(self) -> NodeSession | Client:
        node = self._opened.start().raft_node
        return node.session() if node is not None else self._opened.make_client(exactly_once=True)
