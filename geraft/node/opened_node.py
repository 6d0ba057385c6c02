"""OpenedNode: the node of a directory, which one process of a machine runs and the others reach."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import Any, Self, TypeVar

from geraft.calls.fresh_reads import FreshReads
from geraft.calls.requests import LOCAL, Consistency, checked_consistency
from geraft.client.client import Client
from geraft.client.gateway import Gateway
from geraft.client.retry import retry_until
from geraft.common.logs import Logger
from geraft.errors import (
    ConfigError,
    GeraftError,
    NodeForked,
    NodeStopped,
    NoLeader,
    NothingHappened,
    StorageForeign,
    StorageLocked,
)
from geraft.feeds.feed import Feed, dropping
from geraft.feeds.items import Ask, Page, Source
from geraft.node.raft_node import NodeSession, RaftNode
from geraft.node.signal_listener import Listener
from geraft.node.takeover import stand_by, stand_down
from geraft.pb import geraft_pb2 as pb
from geraft.plugins import load_plugins_once
from geraft.runtime.measurements import Measurements
from geraft.runtime.status import ClusterInfo, NodeStatus
from geraft.security.tls import Tls
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import Lock, drop_claim, give_claimed, holder_of
from geraft.threads.backends import Threads, threads_of_users
from geraft.threads.native import fork_generation, monotonic
from geraft.threads.per_process import OfOneProcess, ProcessLocal
from geraft.threads.waiters import check_timeout
from geraft.transport.grpc_mode import sleep

log = Logger(__name__)

T = TypeVar("T")

ROLES = ("", "own", "attach")
LOOK_SECONDS = 0.02
"""How often to look whether a node that another process starts just now can be reached."""
QUESTION_SECONDS = 5.0
"""How long a question about the node may take while another process takes it over."""
STALE_SECONDS = 1.0
"""What the node's own process gets for a stale read before any other member is asked."""


class AppUsed(ConfigError):
    """The only app object there is has been run by a node already, in this process or before it was forked."""


class OpenedNode(OfOneProcess):
    """The node of a directory, for all processes of a machine that open it. geraft.open gives it.

    One of them runs the node; the others are attached to that one, and their calls go there, or to other members while
    nobody runs it. When that process ends, or is killed, another one takes the node over. Calls are the same in all,
    and so is what they raise: those begun in between wait within their timeout, and a write that was under way ends as
    OutcomeUnknown if it may have happened.

    Every method may be called from any thread and any greenlet, and blocks only its caller. In a forked child the first
    call opens the directory anew. The child of a process that ran the node then is attached, and never takes it over.
    """

    def __init__(
        self,
        make_storage: Callable[[], DiskStorage],
        make_node: Callable[[DiskStorage], RaftNode],
        *,
        id: str,
        addresses: Iterable[str],
        role: str,
        message_bytes_max: int,
        tls: Tls | None,
        timeout_seconds: float,
        app: str = "",
    ) -> None:
        """addresses: of members that are known beforehand. app: what NodeStatus.app has to be, "" for anything. The
        rest is as in geraft.open."""
        if role not in ROLES:
            raise ConfigError(f'role must be "own", "attach", or "" for whichever is possible, not {role!r}')
        check_timeout(timeout_seconds)
        self.id = id
        self._storage = make_storage()
        """Tells the paths, and is never opened."""
        self._make_storage = make_storage
        self._make_node = make_node
        self._addresses = tuple(address for address in addresses if not address.endswith(":0"))
        self._role = role
        self._message_bytes_max = message_bytes_max
        self._tls = tls
        self._app = app
        self.timeout_seconds = timeout_seconds
        self._generation = fork_generation()
        self._here: ProcessLocal[_Place] = ProcessLocal()
        self._stopped = False
        self._fresh_reads = FreshReads()

    def __repr__(self) -> str:
        place = self._here.made()
        if place is None or self._stopped:
            state = "stopped" if self._stopped else "not opened in this process yet"
        elif place.attached_at is None:
            state = f"runs in this process, {os.getpid()}"
        else:
            holder, address = holder_of(self._storage.lock_path)
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(place.attached_at))
            state = f"attached since {since} to process {holder or 'unknown'} at {address or 'no address yet'}"
        return f"<OpenedNode {self.id} of {os.path.dirname(self._storage.lock_path)}, {state}>"

    # Life

    def start(self) -> Self:
        """Run the node, or attach to the process that does; again is no error. geraft.open has done it already.

        Raises as RaftNode.start does; StorageLocked with role="own" if another process holds the directory.
        """
        self._place()
        return self

    def stop(self, timeout_seconds: float | None = None) -> None:
        """End it for this process. If the node runs here it hands leadership over, then another process takes it over.

        Blocks as RaftNode.stop. Again is no error; calls after it raise NodeStopped.
        """
        self._stopped = True
        place = self._here.made()
        if place is not None:
            place.stop(timeout_seconds)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    @property
    def raft_node(self) -> RaftNode | None:
        """The node itself if it runs in this process, else None: for its settings, and as the sender of signals."""
        place = self._here.made()
        return place.cluster if place is not None and isinstance(place.cluster, RaftNode) else None

    @property
    def running(self) -> bool:
        """Whether the node runs in this process."""
        node = self.raft_node
        return node is not None and node.running

    @property
    def address(self) -> str:
        """The address by which the node is reached, "host:port"; "" while nobody runs it."""
        node = self.raft_node
        return node.address if node is not None else holder_of(self._storage.lock_path)[1]

    @property
    def attached_at(self) -> float | None:
        """Since when this process is attached to another one, in seconds since 1970; None if the node runs here."""
        place = self._here.made()
        return place.attached_at if place is not None else None

    # Writes and reads

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        """Write; blocks until the command is applied, and gives the app's reply. Raises as RaftNode.apply."""
        return self._cluster().apply(command, timeout_seconds)

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write all of these commands, many at a time; gives the reply or the error of each, as RaftNode.apply_many."""
        return self._cluster().apply_many(commands, timeout_seconds)

    def commit(self, command: bytes, timeout_seconds: float = 5.0) -> int:
        """Write; blocks until the command is committed, and gives its index. Raises as RaftNode.apply."""
        return self._cluster().commit(command, timeout_seconds)

    def session(self) -> OpenedSession:
        """For writes that are applied once, whatever happens on the way, also while another process takes over."""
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
        """Read: run the app's process_read, and give its answer. Arguments and errors are those of RaftNode.read.

        A stale read is answered by this node, or by any other member while nobody runs it.
        """
        if max_age_seconds is not None:
            min_index, timeout_seconds = self._fresh_reads.begin(
                max_age_seconds, consistency, min_index, timeout_seconds, self.read_index
            )
            consistency = Consistency.STALE
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            return cluster.read(request, consistency, timeout_seconds, min_index=min_index)
        address = self.address
        level = checked_consistency(consistency, min_index)
        if address and level in LOCAL:
            deadline = monotonic() + timeout_seconds
            try:
                return cluster.read(
                    request, level, min(timeout_seconds, STALE_SECONDS), address=address, min_index=min_index
                )
            except NothingHappened:
                timeout_seconds = max(deadline - monotonic(), LOOK_SECONDS)
        return cluster.read(request, level, timeout_seconds, min_index=min_index)

    def read_everywhere(self, request: bytes, timeout_seconds: float = 1.0) -> dict[str, bytes | GeraftError]:
        """Have each member answer a stale read itself, as Client.read_everywhere."""
        return self._cluster().read_everywhere(request, timeout_seconds)

    def wait_until_applied(self, index: int, timeout_seconds: float = 5.0) -> int:
        """Block until the node has applied the entry at index, as commit gives it; gives how far it is then.

        Raises NothingHappened errors, as ReadTimeout.
        """

        def ask(client: Client) -> int:
            return client.wait_until_applied(index, timeout_seconds, address=self._reached_at())

        return self._ask(lambda node: node.wait_until_applied(index, timeout_seconds), ask, timeout_seconds)

    def read_index(self, timeout_seconds: float = 5.0) -> int:
        """The index of an entry that is no earlier than any write that was answered before, as RaftNode.read_index."""
        return self._cluster().read_index(timeout_seconds)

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
        """Every command that was committed and applied, as RaftNode.feed.

        Goes on when another process takes the node over, and ends when `stop` is called in this one.
        """
        source = Source(self.ask_feed, lambda: self._stopped)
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
        """Forget a feed that nobody reads any more, as RaftNode.drop_feed."""
        self.ask_feed(dropping(name, of_node=not shared, timeout_seconds=timeout_seconds))

    def ask_feed(self, ask: Ask) -> Page:
        """What a Feed asks for."""
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            return cluster.ask_feed(ask)
        return cluster.ask_feed(ask, address=self._reached_at())

    # The node and its cluster

    def status(self) -> NodeStatus:
        """The node's own view; its process_id tells which process runs it. While nobody does, waits some seconds."""
        return self._ask(RaftNode.status, lambda client: client.status(self._reached_at()))

    def measurements(self) -> Measurements:
        """How long the node takes for what it does, whichever process runs it, as RaftNode.measurements."""
        return self._ask(RaftNode.measurements, lambda client: client.measurements(self._reached_at()))

    def cluster_info(self) -> ClusterInfo:
        """Who leads and who is a member."""
        return self._ask(RaftNode.cluster_info, Client.cluster_info)

    def wait_for_leader(self, timeout_seconds: float = 10.0) -> str:
        """Block until there is a leader, and give its id. Raises NothingHappened errors, as NoLeader, in the end."""

        def leader(client: Client) -> str:
            leader_id = client.cluster_info().leader_id
            if not leader_id:
                raise NoLeader("no leader is known")
            return leader_id

        return self._ask(lambda node: node.wait_for_leader(timeout_seconds), leader, timeout_seconds)

    def take_snapshot(self, timeout_seconds: float = 60.0) -> int:
        """Have the node make a snapshot now; gives its index. Raises as RaftNode.take_snapshot."""
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            return cluster.take_snapshot(timeout_seconds)
        return cluster.take_snapshot(self._reached_at(), timeout_seconds)

    def transfer_leadership(self, target: str = "", timeout_seconds: float = 5.0) -> None:
        """Let the leader hand over to a voter, as RaftNode.transfer_leadership."""
        self._cluster().transfer_leadership(target, timeout_seconds=timeout_seconds)

    def add_server(self, id: str, address: str, *, learner: bool = False, timeout_seconds: float = 30.0) -> None:
        """Let a server into the cluster, as RaftNode.add_server."""
        self._cluster().add_server(id, address, learner=learner, timeout_seconds=timeout_seconds)

    def remove_server(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Take a member out, as RaftNode.remove_server."""
        self._cluster().remove_server(id, timeout_seconds=timeout_seconds)

    def promote(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Make a learner a voter, as RaftNode.promote."""
        self._cluster().promote(id, timeout_seconds=timeout_seconds)

    def demote(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Make a voter a learner, as RaftNode.demote."""
        self._cluster().demote(id, timeout_seconds=timeout_seconds)

    def change_membership(
        self,
        *,
        voters: Mapping[str, str] | Iterable[str],
        learners: Mapping[str, str] | Iterable[str] = (),
        timeout_seconds: float = 30.0,
    ) -> None:
        """Make these the members, and no others, as RaftNode.change_membership."""
        self._cluster().change_membership(voters=voters, learners=learners, timeout_seconds=timeout_seconds)

    def _ask(
        self, node: Callable[[RaftNode], T], client: Callable[[Client], T], timeout_seconds: float = QUESTION_SECONDS
    ) -> T:
        """The answer of the node if it runs here, else what a client is told, once somebody can be asked."""
        cluster = self._cluster()
        if isinstance(cluster, RaftNode):
            return node(cluster)
        return retry_until(
            monotonic() + timeout_seconds,
            lambda: client(cluster),
            lambda error: isinstance(error, NothingHappened) and not self._stopped,
        )

    def _reached_at(self) -> str:
        address = self.address
        if not address:
            raise NodeStopped(f"no process runs node {self.id} just now")
        return address

    # What this process has of it

    def _cluster(self) -> RaftNode | Client:
        return (self._here.made() or self._place()).cluster

    def _place(self) -> _Place:
        if self._stopped:
            raise NodeStopped(f"node {self.id} was stopped in this process: call geraft.open again")
        return self._here.get(self._open)

    def _open(self) -> _Place:
        """Own the directory if nobody does, else attach to who does."""
        deadline = monotonic() + self.timeout_seconds
        storage = self._storage
        node = None
        nobody: GeraftError = NodeStopped(f"no process runs the node of {storage.path}")
        if self._role != "attach":
            load_plugins_once()  # now, as a takeover must not wait for it
            try:
                node = self.make_node()  # before anything is written, as it says what is wrong with its settings
            except AppUsed as error:
                if self._role == "own":
                    raise
                nobody = error  # in a forked child: the parent has it
        while True:
            if node is not None:
                try:
                    storage.claim()
                except StorageLocked as error:
                    nobody = error
                except NodeForked as error:
                    nobody, node = error, None
                else:
                    return _Place(self, node).own(max(deadline - monotonic(), 0.0))
                if self._role == "own":
                    raise nobody
            if self.seeds():
                return self._attach(node, nobody)
            if monotonic() >= deadline:
                raise nobody
            sleep(LOOK_SECONDS)

    def _attach(self, node: RaftNode | None, locked: Exception) -> _Place:
        if getattr(locked, "holder", 0) == os.getppid() and self._generation == fork_generation():
            log.warning(
                "%s runs in process %d, which started this one: it serves both, with the app as that process loaded it."
                " After a change of the app restart that one, not only what it reloads",
                self.id,
                os.getppid(),
            )
        threads = None
        try:
            threads = threads_of_users()
        except ConfigError as error:
            log.warning("%s is attached, hears no signals, and will not take the node over: %s", self.id, error)
        client = self.make_client()
        try:
            self._check_id(client)
        except BaseException:
            client.close()
            raise
        return _Place(self, node).attach(client, threads)

    def _check_id(self, client: Client) -> None:
        """Raises StorageForeign if the process that holds the directory runs another node there, or another object.

        This process would take the node over one day, and leave out every command of the other class.
        """
        address = self.address
        if not address:
            return  # it starts just now
        try:
            found = client.status(address, STALE_SECONDS)
        except GeraftError:
            return  # it ends just now, or has much to do
        path = self._storage.path
        if found.id != self.id:
            raise StorageForeign(
                f"{path} belongs to node {found.id}, not to {self.id}: pass its id, or another directory"
            )
        if self._app and found.app not in ("", self._app):
            raise StorageForeign(
                f"{path} is of the {found.app}, whose node runs just now, and not of the {self._app}: pass that class,"
                " or another directory"
            )

    def seeds(self) -> tuple[str, ...]:
        """Whom to ask: the process that runs the node, or did so last, and the members that are known beforehand."""
        return _seeds(self._storage, self._addresses)

    def make_client(self, *, exactly_once: bool = False) -> Client:
        """For the node, whichever process runs it. What it is given holds no OpenedNode, so that it ends with ours."""
        last = self.seeds()
        storage, addresses = self._storage, self._addresses

        def seeds() -> tuple[str, ...]:
            nonlocal last
            last = _seeds(storage, addresses) or last  # nobody tells an address while the node starts
            return last

        def beside(address: str) -> str:
            return storage.socket_path if holder_of(storage.lock_path)[1] == address else ""

        return _Neighbour(
            beside, seeds, exactly_once=exactly_once, message_bytes_max=self._message_bytes_max, tls=self._tls
        )

    def make_node(self) -> RaftNode:
        """Another one for the directory, not started yet."""
        return self._make_node(self._make_storage())

    @property
    def lock_path(self) -> str:
        """The file that the process locks which runs the node."""
        return self._storage.lock_path


def _seeds(storage: DiskStorage, addresses: tuple[str, ...]) -> tuple[str, ...]:
    address = holder_of(storage.lock_path)[1]
    return (address, *addresses) if address else addresses


class _Neighbour(Client):
    """A client that reaches the node of a directory by the socket there. beside: as of a Dialer."""

    def __init__(self, beside: Callable[[str], str], *args: Any, **options: Any) -> None:
        self._beside = beside
        super().__init__(*args, **options)

    def _make_gateway(self) -> Gateway:
        gateway = super()._make_gateway()
        gateway.dialer.beside = self._beside
        return gateway


class _Place:
    """What one process has of the node: the node itself, or a client for the process that runs it."""

    cluster: RaftNode | Client
    threads: Threads
    """On which it takes the node over."""
    _listener: Listener
    """Kept, as signals forget who is not."""

    def __init__(self, opened: OpenedNode, node: RaftNode | None) -> None:
        """node: the one to start here, if it comes to that."""
        self._opened = opened
        self._next = node
        self._node: RaftNode | None = None
        self._client: Client | None = None
        self._stopped = False
        self.attached_at: float | None = None

    def own(self, timeout_seconds: float) -> Self:
        """Run the node here. The lock must have been claimed; whatever goes wrong, it is released."""
        try:
            self._node, self._next = self._next or self._opened.make_node(), None
            if self._stopped:
                raise NodeStopped(f"node {self._opened.id} was stopped while it started")
            self.cluster = self._node.start(timeout_seconds)
        finally:
            drop_claim(self._opened.lock_path)
        self.attached_at = None
        return self

    def attach(self, client: Client, threads: Threads | None) -> Self:
        """Reach the node where it runs. threads: on which to tell its signals, and to take it over one day."""
        self.cluster = self._client = client
        self.attached_at = time.time()
        if threads is not None:
            self.threads = threads
            self._listener = Listener(self._opened, self._ask_signals, self._is_attached, threads)
            if self._next is not None:
                stand_by(self._opened.lock_path, self)
        return self

    def _is_attached(self) -> bool:
        return not self._stopped and self.cluster is self._client

    def _ask_signals(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        assert self._client is not None
        return self._client.ask_signals(after, wait_seconds, self._opened._reached_at())

    def take_over(self, lock: Lock) -> bool:
        opened = self._opened
        if self._stopped:
            lock.release()
            return True
        give_claimed(opened.lock_path, lock)
        log.info("%s: the process that ran the node is gone, and process %d takes over", opened.id, os.getpid())
        try:
            self.own(opened.timeout_seconds)
        except Exception as error:
            if not self._stopped:
                log.error("process %d can't take over %s: %s", os.getpid(), opened.id, error)
            return self._stopped or isinstance(error, AppUsed)
        return True

    def stop(self, timeout_seconds: float | None) -> None:
        self._stopped = True
        stand_down(self._opened.lock_path, self)
        if self._node is not None:
            self._node.stop(timeout_seconds)
        if self._client is not None:  # calls of before it took over may wait there
            self._client.close()


class OpenedSession:
    """Writes of this process that are applied once, however often they have to be sent, and whoever runs the node.

        with node.session() as session:
            session.apply(b"deposit 10")

    As NodeSession, which it is where the node runs in this process. A forked child has a session of its own.
    """

    def __init__(self, opened: OpenedNode) -> None:
        self._opened = opened
        self._own: ProcessLocal[NodeSession | Client] = ProcessLocal()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Give up its place in the replicated state; blocks for a second at most. Writes after it are refused."""
        session = self._own.made()
        if session is not None:
            session.close()

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        """Write; blocks until the command is applied, and gives the app's reply. Raises as NodeSession.apply."""
        return self._own.get(self._make).apply(command, timeout_seconds)

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float = 5.0) -> list[bytes | GeraftError]:
        """Write all of these commands, many at a time and each once; gives the reply or the error of each, in order."""
        return self._own.get(self._make).apply_many(commands, timeout_seconds)

    def commit(self, command: bytes, timeout_seconds: float = 5.0) -> int:
        """Write; blocks until the command is applied, and gives the index at which it was."""
        return self._own.get(self._make).commit(command, timeout_seconds)

    def _make(self) -> NodeSession | Client:
        node = self._opened.start().raft_node
        return node.session() if node is not None else self._opened.make_client(exactly_once=True)
