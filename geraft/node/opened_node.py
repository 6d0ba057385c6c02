"""OpenedNode: the node of a directory, which one process of a machine runs and the other processes call.

The process that runs the node is its owner, and the others are attached. takeover.py elects the next owner, and
candidates.py decides when the owner hands the node over to a more suitable process.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from importlib import import_module
from typing import Any, Self, cast

from geraft.backups.settings import ContinuousBackup
from geraft.calls.pending import send_before_stop
from geraft.client.client import Client
from geraft.client.route import RouteSlot
from geraft.common.logs import Logger
from geraft.common.this_process import is_shell_or_command
from geraft.common.time_limits import time_limits
from geraft.errors import (
    AddressInUse,
    ConfigError,
    GeraftError,
    NodeForked,
    NodeStopped,
    StorageForeign,
    StorageLocked,
    StoreOutdated,
)
from geraft.node.attached_routes import DirectoryRoute
from geraft.node.backup_process import BackupProcess
from geraft.node.backup_trials import BackupTrials
from geraft.node.candidates import Candidacy
from geraft.node.directory_client import directory_client, seeds_of
from geraft.node.node_methods import NodeMethods
from geraft.node.opener import Opener, backup_id_of, misses_backup
from geraft.node.process_users import leaving_at_exit, wait_until_saved
from geraft.node.raft_node import RaftNode
from geraft.node.signal_listener import SignalListener
from geraft.node.spawning import Launcher, own_launch
from geraft.node.takeover import OfferResult, cancel_takeover, wait_to_take_over
from geraft.pb import geraft_pb2 as pb
from geraft.plugins import load_plugins_once
from geraft.runtime.reports.status import NodeStatus
from geraft.security.tls import Tls
from geraft.storage.disk import DiskStorage
from geraft.storage.set_aside import mark_as_outdated, set_aside_if_marked
from geraft.storage.store_lock import FileLock, claim_with_lock, drop_claim, holder_of, is_held, take_claim
from geraft.threads.backends import ThreadBackend, user_code_backend
from geraft.threads.late_imports import late_import
from geraft.threads.native import fork_generation, monotonic, native_lock, start_native_thread
from geraft.threads.process_exit import prepare_exit
from geraft.threads.waiters import check_timeout, sleep

log = Logger(__name__)

ROLES = ("", "own", "attach", "spawn")
POLL_SECONDS = 0.02
"""Interval at which an attaching process checks whether the starting node can be reached."""
WATCH_SECONDS = 0.25
"""Interval at which the process that runs the node checks whether another process has requested a hand-over."""
GRACE_SECONDS = 0.1
"""Time that calls in progress have to finish before a process stops the node for a hand-over."""
IDLE_SECONDS = 1.0
"""Time without a write after which a command counts as idle. A busy one keeps the node, as a move may fail writes."""


class AppUsed(ConfigError):
    """Raised if the app object has already been used by a node in this process or its parent, and no class was given
    from which to create a new object."""


class OpenedNode(NodeMethods):
    """The node of a data directory, shared by all processes of a machine that open it. Returned by geraft.open.

    One process runs the node. The others are attached: their calls go to that process, or to other members while no
    process runs the node. When the running process ends or is killed, another one takes the node over. The same methods
    and errors apply in all processes. During a takeover, calls wait up to their timeout, and a write in progress raises
    OutcomeUnknown if it may have happened.

    Every method may be called from any thread and any greenlet, and blocks only its caller. A forked child opens the
    directory again at its first call. If the parent was running the node at the time of the fork, the child only sends
    calls to the node, and never takes it over.

    Hand-over: in five cases the process that runs the node hands it over to a more suitable process. The former process
    keeps using the node, by sending its calls to the new process.

    1. The process that runs the node has a replicated class without the command, command version, parameter or query
       that another process calls.
    2. The process that runs the node can't apply a log entry, and lacks a method or a registered type that another
       process has.
    3. The Unix user who owns the log store's files opens the data directory, while the node runs as a different user.
    4. The node runs in an idle shell or management command, and a web server's process opens the directory.
    5. The process that runs the node lacks the continuous backup of another process. Or it has opened the directory
       through a URL, and a Django or Flask site opens it with other settings for the node.

    A call may need a hand-over, which moves the node to another process. The call waits for the hand-over if it comes
    from a process that has opened the same data directory. Other callers get Refused or ReadFailed until the hand-over
    is done. A failed hand-over is retried at the next call that needs it. The process that failed to take the node gets
    its next attempt after 30 s at the earliest. A node that was started with role="own" or by `geraft serve` is never
    handed over.

    In case 4, a shell or management command is idle when it has made no write for one second. A management command
    whose name begins with "run" or ends with "worker" keeps the node.

    To choose the process that runs the node, geraft ranks the processes by these rules, in this order:

    1. A process comes last if it has failed to take the node over, or if its version of the replicated class could not
       apply the log.
    2. Processes of the Unix user who owns the log store come before those of other users, such as root.
    3. Process A comes before process B if A's version of the class has all commands of B's version, and more. If the
       commands are equal, the queries are compared in the same way.
    4. If a web server has opened the data directory, shells and management commands come after other processes.
    5. A process with a continuous backup comes before one without. Otherwise a site comes before a URL with other
       settings. This rule does not apply to shells and management commands.
    6. The process that ran the node last comes first.
    7. The process that opened the directory first comes first.

    With role="spawn", the process that is chosen to run the node starts a separate node process instead, and sends its
    calls there.

    When the node has to be taken over, the most suitable process may try first. The other processes wait up to two
    seconds for it to start the node.

    An OpenedNode calls only the cluster to which its data directory belongs, and raises WrongCluster for any other
    cluster. The same holds in forked children, and for clients from make_client(). A restored or recovered cluster
    counts as another cluster, unless this data directory was restored or recovered with it. A call is not retried if
    every known address leads to the other cluster, and that cluster has a node with this node's id. So that the
    clusters can be told apart, the node writes the identity of its log store to the file *.identity beside the log at
    each start. A process that attaches to a copy of a data directory gets WrongCluster too, until the node has run in
    that copy as a member of the cluster.

    A receiver that is connected with this object as `sender` gets the node's signals, wherever the node runs. In an
    attached process (one that does not run the node itself), signals have the OpenedNode as their sender, and one
    thread calls all receivers. The attached process first gets the latest role_changed, leader_changed and
    configuration_changed that the node has sent since its start. An exception of the app arrives as a GeraftError with
    the same text.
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
        advise_app: Callable[[str], str] = lambda name: "pass that class",
        abilities: Callable[[], Iterable[str]] = tuple,
        launcher: Launcher | None = None,
        backup: ContinuousBackup | None = None,
        opener: Opener | None = None,
        check_node: Callable[[DiskStorage], object] | None = None,
        stop_timeout_seconds: float = 0.0,
        app_modules: Iterable[str] = (),
    ) -> None:
        """Create the object without starting the node.

        make_moved_node: a function that is called if the node's address is in use. It returns a node with another
        address, or None if the node can't change its address.
        addresses: addresses of members that are known in advance.
        app: the required value of NodeStatus.app; "" accepts any app.
        advise_app: a function that returns the remedy if the running node has an object of another name.
        abilities: a function that returns the commands, queries and types of this process's class (see
        objects/abilities.py).
        launcher: an object that starts the node in a separate process. It is used whenever this process would otherwise
        run the node itself.
        opener: the origin of the settings, if they are those of a site.
        check_node: a function that raises the errors of make_node, but does not load the code of a node.
        stop_timeout_seconds: the time for which the last user of a node process waits for that process.
        app_modules: the modules that the app imports when its node is created.

        The other arguments are the same as for geraft.open.
        """
        if role not in ROLES:
            raise ConfigError(f'role must be "own", "attach", "" for either, or "spawn", not {role!r}')
        check_timeout(timeout_seconds)
        super().__init__()
        self.id = id
        self._storage = make_storage()
        """A store object that only provides the paths of the store. It is never opened."""
        self._make_storage = make_storage
        self._make_node = make_node
        self._check_node = check_node or make_node
        self._stop_timeout_seconds = stop_timeout_seconds
        self._app_modules = app_modules
        self._make_moved_node = make_moved_node
        self._addresses = tuple(address for address in addresses if not address.endswith(":0"))
        self._role = role
        self._message_bytes_max = message_bytes_max
        self._tls = tls
        self._app = app
        self._advise_app = advise_app
        self._abilities = abilities
        self._launcher = launcher
        self._backup = backup
        self._opener = opener or Opener()
        self.timeout_seconds = timeout_seconds
        self._generation = fork_generation()
        self._stopped = False

    def __repr__(self) -> str:
        access = self._existing_access()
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
        """Run the node, or attach to the process that runs it. geraft.open has already called this method, and
        calling it again is harmless.

        Raises the errors of RaftNode.start. With role="own", raises StorageLocked if another process runs the node.
        """
        self._access()
        return self

    def stop(self, timeout_seconds: float | None = None) -> None:
        """Send the commands that later() has queued, and stop using the node in this process.

        If the node runs here, it transfers leadership and stops, and another process takes it over. With role="spawn",
        the last process to stop waits until the node has uploaded its last writes to the continuous backup, transferred
        leadership and made its last snapshot.

        If the cluster does not answer for twice as long as a call's timeout, the process gives the queued commands up,
        and logs their number.

        Blocks like RaftNode.stop. Calling it again is harmless. Later calls of other methods raise NodeStopped.
        """
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
        timeout_seconds = send_before_stop(self, timeout_seconds)
        self._stopped = True
        self._close_other_servers()
        access = self._existing_access()
        if access is not None:
            access.stop(timeout_seconds)

    def __enter__(self) -> Self:
        return self.start()

    @property
    def raft_node(self) -> RaftNode | None:
        """The RaftNode if it runs in this process, else None. Use it for the node's settings."""
        access = self._existing_access()
        return access.running_node if access is not None else None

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
        """Unix time at which this process attached to the process that runs the node; None if the node runs here."""
        access = self._existing_access()
        return access.attached_at if access is not None else None

    def _has_ended(self) -> bool:
        return self._stopped

    def leader_elsewhere(self) -> Client | None:
        """Return a client that calls the leader; None if the leader runs in this process. For internal use."""
        access = self._existing_access() or self._access()
        node = access.running_node
        if node is None:
            return access.client
        runtime = node._runtime
        leads = runtime.life.runs_here and runtime.parts.raft.leadership is not None
        return None if leads else self._other_servers.get(self.make_client)

    # Owning and attaching

    def require_ability(self, ability: str, timeout_seconds: float) -> bool:
        """Try to have the node run in a process whose code supports `ability`, which names a command, for example.

        The process that runs the node may lack `ability`. If a more suitable process has it, this method requests that
        the node move to that process, and blocks until the node has moved. Returns whether some process that uses the
        data directory lacks `ability`. For internal use.
        """
        access = self._existing_access() or self._access()
        if access.running_node is not None:
            return False
        access.candidacy.ask_for(lambda one: ability in one.abilities, timeout_seconds)
        return any(ability not in one.abilities for one in access.candidacy.all())

    def on_type_registered(self) -> None:
        """Record that this process has registered a new type. If the process that runs the node lacks the type, it can
        then hand the node over to this process. For internal use."""
        if access := self._existing_access():
            access.candidacy.update()

    def _existing_access(self) -> _NodeAccess | None:
        return cast("_NodeAccess | None", self._slots.made())

    def _access(self) -> _NodeAccess:
        self._check_not_stopped()
        return cast(_NodeAccess, self._slot())

    def _check_not_stopped(self) -> None:
        if self._stopped:
            raise NodeStopped(f"node {self.id} was stopped in this process: call geraft.open again")

    def _open(self) -> _NodeAccess:
        """Run the node if no other process does, else attach to that process."""
        self._check_not_stopped()
        prepare_exit()
        deadline = monotonic() + self.timeout_seconds
        storage = self._storage
        node = None
        may_own = False
        nobody: GeraftError = NodeStopped(f"no process runs the node of {storage.path}")
        if self._role != "attach":
            load_plugins_once()  # here, so that a later takeover does not wait for it
            try:
                node = self._prepare_node()
                may_own = True
            except AppUsed as error:
                if self._role == "own":
                    raise
                nobody = error  # in a forked child, whose parent has used the app
        while True:
            if may_own:
                try:
                    storage.claim()
                except StorageLocked as error:
                    nobody = error
                except NodeForked as error:
                    nobody, node, may_own = error, None, False
                else:
                    seconds = max(deadline - monotonic(), 0.0)
                    if self._launcher is None:
                        return _NodeAccess(self, node).own(seconds)
                    self._launcher.launch(take_claim(storage.lock_path), seconds)
                if self._role == "own":
                    raise nobody
            if self.seeds():
                return self._attach(node, nobody, may_own=may_own)
            if monotonic() >= deadline:
                raise nobody
            sleep(POLL_SECONDS)

    def _prepare_node(self) -> RaftNode | None:
        """Check the arguments before anything is written. Return the node, unless this process is unlikely to run it.

        An attached service creates its node in advance, so that a takeover does not wait for imports.
        """
        if self._launcher is not None or (is_shell_or_command() and is_held(self.lock_path)):
            self._check_node(self._make_storage())
            return None
        return self.make_node()

    def _attach(self, node: RaftNode | None, locked: Exception, *, may_own: bool) -> _NodeAccess:
        if getattr(locked, "holder", 0) == os.getppid() != 0 and self._generation == fork_generation():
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
            if found := self._status_of_owner(client):
                self._check_id(found)
        except BaseException:
            client.close()
            raise
        access = _NodeAccess(self, node).attach(client, threads, may_own=may_own)
        if self._misses_backup(found) and self._misses_backup(self._status_of_owner(client)):  # despite a hand-over
            log.error(
                "the settings name a backup that node %s does not make, because process %s runs the node with other"
                " settings: restart that process with the same BACKUP_URL, or stop it",
                self.id,
                holder_of(self.lock_path)[0],
            )
        return access

    def _status_of_owner(self, client: Client) -> NodeStatus | None:
        """Return the status of the directory's node; None if the node is starting, stopping or overloaded."""
        with suppress(GeraftError):
            if address := holder_of(self.lock_path)[1]:
                return client.status(address, time_limits.client_home_read_seconds)
        return None

    def _misses_backup(self, found: NodeStatus | None) -> bool:
        return bool(self._backup and found and misses_backup(asdict(found), backup_id_of(self._backup)))

    def _check_id(self, found: NodeStatus) -> None:
        """Raise StorageForeign if the process that owns the directory runs a node with another id or another object
        class.

        Without this check, this process could later take the node over with the wrong class, and would skip all
        commands in the log.
        """
        path = self._storage.path
        if found.id != self.id:
            raise StorageForeign(
                f"{path} belongs to node {found.id}, not to {self.id}: pass its id, or another directory"
            )
        if self._app and found.app not in ("", self._app):
            name = found.app.removeprefix("object ")
            advice = self._advise_app(name) if name != found.app else "pass that class, or another directory"
            raise StorageForeign(
                f"{path} belongs to the {found.app}, whose node is running, and not to the {self._app}: {advice}"
            )

    def seeds(self) -> tuple[str, ...]:
        """Return the addresses to try: the address of the process that runs the node or ran it last, and the addresses
        of members that are known in advance."""
        return seeds_of(self._storage, self._addresses)

    def make_client(self, *, exactly_once: bool = False) -> Client:
        """Return a client of the node. The client finds the node again when another process takes it over.

        The client's callbacks hold no reference to the OpenedNode, so the OpenedNode can be garbage-collected.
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


class _NodeAccess(RouteSlot):
    """One process's access to the node.

    After own(), calls go to a RaftNode in this process. After attach(), they go to the process that runs the node.
    """

    threads: ThreadBackend
    """Kind of threads on which the node is started at a takeover."""
    _listener: SignalListener
    """The listener for signals of the node. This reference keeps it alive, because blinker holds receivers weakly."""

    def __init__(self, opened: OpenedNode, node: RaftNode | None) -> None:
        """Create an access object that neither runs the node nor is attached yet.

        node: the RaftNode to start if this process becomes the owner; None to create it only then.
        """
        self._opened = opened
        self._unstarted_node = node
        self._node: RaftNode | None = None
        self.running_node: RaftNode | None = None
        """The RaftNode, as long as this process routes its calls to it."""
        self.client: Client | None = None
        self._attached_route: DirectoryRoute | None = None
        self._stopped = False
        self._may_own = False
        self._is_candidate = False
        self._watching = native_lock()
        """Locked until the node stops. Releasing it wakes the watching thread."""
        self._watching.acquire()
        self._owned = native_lock()
        """Locked while this process starts the node."""
        self.attached_at: float | None = None
        launch = opened._launcher.digest if opened._launcher else own_launch.get(opened.lock_path, "")
        self.candidacy = Candidacy(
            opened._storage,
            opened._abilities,
            launch,
            has_backup=opened._backup is not None,
            opener=opened._opener.kind,
            settings=opened._opener.settings,
            site_keys=opened._opener.site_keys,
        )

    def own(self, timeout_seconds: float) -> Self:
        """Run the node in this process, which must already hold the lock of the store. Releases the lock after any
        error."""
        may_give_up = self._opened._role != "own"
        owned = self._owned = native_lock()
        owned.acquire()
        try:
            self.threads = self.threads if self._is_candidate else user_code_backend()
            if may_give_up:
                self.candidacy.update(is_running=True, ran_at=time.time())  # before the node answers anyone
            self._node, self._unstarted_node = self._unstarted_node or self._opened.make_node(), None
            if self._stopped:
                raise NodeStopped(f"node {self._opened.id} was stopped while it started")
            try:
                self._start(self._node, timeout_seconds)
            except StoreOutdated as error:
                self._node = self._successor_of(error)
                self._start(self._node, timeout_seconds)
            except AddressInUse:
                self._node = self._opened._make_moved_node(self._opened._make_storage())
                if self._node is None or self._stopped:
                    raise
                self._start(self._node, timeout_seconds)
            self.route, self.running_node = self._node._slot().route, self._node
        except BaseException as error:
            if self._is_candidate and not isinstance(error, AppUsed):
                self.candidacy.update(is_running=False, ran_at=0.0, failure=f"{type(error).__name__}: {error}")
            else:
                self.candidacy.withdraw()
            raise
        finally:
            drop_claim(self._opened.lock_path)
            owned.release()
        self.attached_at = None
        if self._opened._backup is not None:
            with suppress(NodeStopped):  # the interpreter is ending
                BackupProcess(self._node, self._opened._backup)
                BackupTrials(self._node, self._opened._backup)
        own = self.candidacy.own
        if own.failure or own.is_stuck:
            self.candidacy.update(failure="", is_stuck=False)
        if may_give_up and (own.abilities or not own.owns_store):
            with suppress(NodeStopped):  # the interpreter is ending
                start_native_thread(
                    partial(self._watch, self._node, self.route), name="geraft watch for fitter processes"
                )
        return self

    def _start(self, node: RaftNode, timeout_seconds: float) -> None:
        set_aside_if_marked(self._opened._storage)
        node._runtime.parts.dispatcher.opened_node = self._opened
        node._runtime.report.backup_id = backup_id_of(self._opened._backup)
        node._runtime.report.site_keys = self.candidacy.site_keys
        node._runtime.will_last = self.candidacy.has_lasting_user
        node._runtime.on_outdated = lambda error: self.threads.start(
            partial(self._rejoin, node, error), name="geraft rejoin"
        )
        node.start(timeout_seconds)

    def _successor_of(self, error: StoreOutdated) -> RaftNode:
        """Mark the outdated store, and return a node that is to join with an empty one. Raise `error` if none can."""
        if not error.can_rejoin or self._stopped:
            raise error
        try:
            node = self._opened.make_node()
        except AppUsed:
            raise error from None
        log.warning("%s: %s. The node sets it aside, and joins again", node.id, error.reason)
        mark_as_outdated(error.path)
        return node

    def _rejoin(self, node: RaftNode, error: StoreOutdated) -> None:
        """Stop the node of an outdated store. Calls go to other members until a process has started its successor."""
        while self._owned.locked():
            sleep(POLL_SECONDS)
        try:
            if self.running_node is node:  # otherwise the next process that runs it finds the same
                self._give_up(node, self._successor_of(error))
        except Exception as cause:
            node._runtime.failed(cause)

    def _watch(self, node: RaftNode, route: Any) -> None:
        """Watch for a reason to hand the node over to a more suitable process, and then start the hand-over.

        Such a reason is a request from another process, a log entry that this process's app can't apply but another
        process can, settings that this process lacks, or that it is a command whose LocalRoute has no writes.
        """
        candidacy = self.candidacy
        parts = node._runtime.parts
        busy_until = 0.0
        while not self._watching.acquire(True, WATCH_SECONDS) and node.running:
            candidacy.note_arrivals()
            if route.has_written:
                route.has_written, busy_until = False, monotonic() + IDLE_SECONDS
            is_command = candidacy.is_of_command and monotonic() > busy_until
            if is_command != candidacy.own.is_command:
                candidacy.update(is_command=is_command)
            # The caller of that method may be on any machine.
            lacked_a_method = parts.extension.needs_newer_code()
            is_stuck = bool(candidacy.own.abilities and parts.applier.apply_error)
            is_stuck |= lacked_a_method and parts.extension.has_refused_a_call() and candidacy.lacks_types_of_another()
            if is_stuck != candidacy.own.is_stuck:
                candidacy.update(is_stuck=is_stuck)
            if fitter := candidacy.choose_successor(needs_newer_class=is_stuck or lacked_a_method):
                reason = "has a newer class"
                if fitter.owns_store != candidacy.own.owns_store:
                    reason = "runs as the store's owner"
                elif fitter.is_command < candidacy.own.is_command:
                    reason = "is no shell or management command"
                elif candidacy.own.lacks_settings_of(fitter):
                    reason = "has the settings of the site"
                log.warning("%s gives %s up to %s, which %s", candidacy.own.process, node.id, fitter.process, reason)
                with suppress(NodeStopped):  # the interpreter is ending
                    self.threads.start(partial(self._give_up, node), name="geraft hand-over")
                return

    def _give_up(self, node: RaftNode, successor: RaftNode | None = None) -> None:
        """Hand the node over: attach this process as a client of the next owner, and stop the node in this process.

        successor: the node to start if this process becomes the owner again.
        """
        from geraft.core.events import ProcessStopping  # the running node has loaded it

        client = self.client or self._opened.make_client()
        self.attach(client, self.threads, may_own=False)
        sleep(GRACE_SECONDS)
        parts = node._runtime.parts
        if not parts.raft.peer_ids:  # with other members, the transfer of leadership lets the writes in the log end
            parts.events.put(ProcessStopping())
            sleep(GRACE_SECONDS)
        self.candidacy.update(is_running=False)  # first, as the next process to get the lock ignores running ones
        node._before_stop = None  # the next process continues the backup
        node.stop()
        if self._stopped:
            client.close()
        else:
            self._unstarted_node = successor
            self._become_candidate()

    def _become_candidate(self) -> None:
        self._is_candidate = True
        self.candidacy.update(is_running=False, is_command=self.candidacy.is_of_command)
        wait_to_take_over(self._opened.lock_path, self)
        if self._opened._launcher is not None:
            leaving_at_exit.add(self)

    def attach(self, client: Client, threads: ThreadBackend | None, *, may_own: bool) -> Self:
        """Route calls through the client, and wait for a chance to take the node over.

        threads: the backend on which signals are delivered and the takeover runs.
        may_own: whether this process becomes a candidate for the takeover now.
        """
        route = self._attached_route = DirectoryRoute(client, self._opened._storage, self._opened.id)
        self.client, self.route, self.running_node = client, route, None
        self.attached_at = time.time()
        self._may_own = may_own
        if threads is not None:
            self.threads = threads
            self._listener = SignalListener(self._opened, partial(_ask_signals, route), self._is_attached, threads)
            if may_own:
                self._become_candidate()
                if self._unstarted_node is None and self._opened._launcher is None:
                    wait = partial(_import_unless_short, self._opened._app_modules, self._watching, threads)
                    start_native_thread(wait, name="geraft wait for imports")
                self.candidacy.ask_if_preferred(min(time_limits.local_hand_over_seconds, self._opened.timeout_seconds))
        return self

    def _is_attached(self) -> bool:
        return not self._stopped and self.running_node is None

    def take_over(self, lock: FileLock) -> OfferResult:
        opened = self._opened
        if self._stopped:
            lock.release()
            return OfferResult.DONE
        if self.candidacy.should_defer():
            lock.release()
            return OfferResult.DEFERRED
        log.info("%s: the process that ran the node has ended, and process %d takes over", opened.id, os.getpid())
        try:
            if opened._launcher is not None:
                self._launch(opened._launcher, lock)
                return OfferResult.SPAWNED
            claim_with_lock(opened.lock_path, lock)
            self.own(opened.timeout_seconds)
        except Exception as error:
            if not self._stopped:
                log.error("process %d can't take over %s: %s", os.getpid(), opened.id, error)
            return OfferResult.DONE if self._stopped or isinstance(error, AppUsed) else OfferResult.FAILED
        return OfferResult.DONE

    def _launch(self, launcher: Launcher, lock: FileLock) -> None:
        try:
            launcher.launch(lock, self._opened.timeout_seconds)
        except Exception as error:
            self.candidacy.update(ran_at=0.0, failure=f"{type(error).__name__}: {error}")
            raise
        self.candidacy.update(ran_at=time.time(), failure="")

    def leave(self, timeout_seconds: float | None = None) -> None:
        """Stop being a candidate. The last user of a node process waits until a kill of that process is harmless."""
        cancel_takeover(self._opened.lock_path, self)
        self.candidacy.withdraw()
        leaving_at_exit.discard(self)
        if self._opened._launcher is not None and self._may_own:
            if timeout_seconds is None:
                timeout_seconds = self._opened._stop_timeout_seconds
            wait_until_saved(self._opened._storage, timeout_seconds)

    def stop(self, timeout_seconds: float | None) -> None:
        self._stopped = True
        cancel_takeover(self._opened.lock_path, self)
        with suppress(RuntimeError):  # stopped before
            self._watching.release()
        if self._node is not None:
            self._node.stop(timeout_seconds)
        if self._attached_route is not None:
            self._attached_route.direct_reads.close()
        if self.client is not None:  # also after a takeover, as earlier calls may still wait there
            self.client.close()
        self.leave(timeout_seconds)


def _import_unless_short(app_modules: Iterable[str], until_stop: Any, threads: ThreadBackend) -> None:
    """Import the node once an attached command has run for a while, so that a takeover does not wait for imports.

    until_stop: a lock that is released when the process stops using the node.
    """

    def import_node() -> None:
        # A late monkey.patch_all() can break this import. It only saves time, and a takeover repeats it.
        with suppress(RuntimeError), late_import():
            for name in (*app_modules, "geraft.node.local_route"):
                import_module(name)

    if until_stop.acquire(True, time_limits.local_short_command_seconds):
        with suppress(RuntimeError):  # stop() was called again
            until_stop.release()
    else:
        with suppress(NodeStopped):  # the interpreter is ending
            threads.start(import_node, name="geraft imports")


def _ask_signals(route: DirectoryRoute, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
    return route.client.ask_signals(after, wait_seconds, route.find_home())
