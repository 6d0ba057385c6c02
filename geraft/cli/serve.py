"""geraft serve: runs one node of the key-value store, or of the user's app."""

from __future__ import annotations

import json
import logging
import os
import pkgutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import gevent
from gevent import monkey

from geraft.admin.command import (
    AddressesParam,
    AddressParam,
    AppFactoryParam,
    DialParam,
    Failed,
    MembersParam,
    NodeIdParam,
    SettingParam,
    TextParam,
    current_credentials,
    explain_state_errors,
    make_app,
    one_line,
    tls_option,
)
from geraft.cli.log_stores import StorageParam, store_for_node
from geraft.errors import BootstrapRefused, ConfigError, NodeStopped, StoreOutdated

if TYPE_CHECKING:
    from geraft.app import RaftApp
    from geraft.config import Config
    from geraft.node.raft_node import RaftNode
    from geraft.security.tls import Plain, Tls
    from geraft.simple import SnapshotRepository
    from geraft.storage.base import RaftStorage

PEER_ANSWER_SECONDS = 0.5
"""Time that a starting node waits for running members to accept or reject it."""
NODES_CHECKED_MAX = 10
"""Maximum number of nodes whose readiness is checked at the start of a process that runs many groups."""


@dataclass(frozen=True, kw_only=True)
class MemberOptions:
    """The options that name the node, and determine how it finds and reaches the other members."""

    id: str
    listen: str
    advertise: str
    bootstrap: dict[str, str] | None
    join: tuple[str, ...] | None
    learner: bool
    cluster_name: str
    dial: dict[str, str] | None
    tls: Tls | None
    insecure: bool

    def check(self) -> None:
        """Raise UsageError if the options contradict each other."""
        if self.bootstrap is not None and self.id not in self.bootstrap:
            raise click.UsageError(f"--bootstrap must include this node: {self.id}=HOST:PORT")
        if self.join is not None and not (self.advertise or self.listen):
            raise click.UsageError("--join needs --listen HOST:PORT, the address at which other nodes reach this node")
        if self.learner and self.join is None:
            raise click.UsageError("--learner needs --join")


@dataclass(frozen=True, kw_only=True)
class DataOptions:
    """The options that choose the app, and the places of its log and its snapshots.

    is_default_app: whether the command line names no app.
    """

    factory: Callable[[], Any]
    is_default_app: bool
    storage: str
    data_dir: Path | None
    sync: str
    snapshots: str

    def describe(self) -> str:
        """Return the part of the start message that names the place of the data."""
        return "its data in memory" if self.storage == "memory" else f"its data in {self.data_dir}"

    def of_group(self, group: str) -> DataOptions:
        """Return the options of one group, which has a subdirectory in each place."""
        data_dir = self.data_dir / group if self.data_dir else None
        snapshots = f"{self.snapshots.rstrip('/')}/{group}" if self.snapshots else ""
        return replace(self, data_dir=data_dir, snapshots=snapshots)

    def create(self) -> tuple[RaftApp, RaftStorage]:
        """Create the app and the log store."""
        return make_app_and_storage(
            self.storage, self.data_dir, self.sync, self.factory, self.snapshots, is_default_app=self.is_default_app
        )

    def hide_from_git(self) -> None:
        from geraft.storage.node_files import hide_from_git

        if self.data_dir is not None and self.storage != "memory":
            hide_from_git(self.data_dir)


@click.command()
@click.option(
    "--id",
    "node_id",
    type=NodeIdParam(),
    default=None,
    metavar="NAME",
    help="Id of the node in the cluster. It never changes.  [default: that in --data-dir, else that of this machine in"
    " --bootstrap]",
)
@click.option(
    "--listen",
    type=AddressParam(),
    default=None,
    help="Address to listen on, if it differs from the address for other nodes.",
)
@click.option(
    "--advertise",
    type=AddressParam(),
    default=None,
    help="Address for other nodes, if it differs from --listen. The node reports a changed address to them.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    default=None,
    help="Directory of the node's data. Created if missing. Required unless --storage is memory.",
)
@click.option(
    "--bootstrap",
    type=MembersParam(),
    default=None,
    help="Create a cluster of these members, once all of them run with the same list. Ignored on later starts.",
)
@click.option(
    "--dial",
    type=DialParam(),
    default=None,
    help="Connect to other addresses than those of the members, such as a tunnel or proxy.",
)
@click.option(
    "--join",
    type=AddressesParam(),
    default=None,
    help="Join the cluster of these members. Ignored on later starts.",
)
@click.option("--learner", is_flag=True, help="With --join: stay a learner, which is a read replica without a vote.")
@click.option(
    "--group",
    "groups",
    multiple=True,
    metavar="NAME",
    help="Run a node of this group, which is a cluster of its own. Repeat it for further groups in the same process.",
)
@click.option(
    "--cluster-name",
    type=TextParam(),
    default="",
    help="Name of a new cluster, which distinguishes it from others with the same members.",
)
@click.option(
    "--storage",
    type=StorageParam(),
    default="sqlite",
    show_default=True,
    help="The log store, which may also be that of a plugin. memory is for trials: after a restart the node can't"
    " rejoin with its id.",
)
@click.option(
    "--snapshots",
    default="",
    metavar="URL",
    help="Place for the snapshots of this node, such as s3://bucket/cluster/n1.  [default: beside the log]",
)
@click.option(
    "--sync",
    type=click.Choice(["full", "normal", "off"]),
    default="full",
    show_default=True,
    help="When SQLite syncs the disk. Unless full, a power failure may lose acknowledged writes.",
)
@click.option(
    "--app",
    "factory",
    type=AppFactoryParam(),
    default=None,
    help="Class or function that creates the app, such as a ReplicatedObject.  [default: the key-value store]",
)
@click.option(
    "--snapshot-every",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    metavar="WRITES",
    help="Create a snapshot of the key-value store after this number of writes; 0 for never.",
)
@click.option(
    "--compaction-interval",
    "compaction_interval_seconds",
    type=click.FloatRange(min=0),
    default=0.0,
    show_default=True,
    metavar="SECONDS",
    help="At this interval, create a snapshot from the previous snapshot and the log; 0 for never.",
)
@click.option(
    "--trailing-entries",
    type=click.IntRange(min=0),
    default=10_000,
    show_default=True,
    help="Log entries to keep before the newest snapshot, for followers that lag.",
)
@click.option(
    "--set",
    "settings",
    type=SettingParam(),
    multiple=True,
    metavar="NAME=VALUE",
    help="Change a setting, such as election_timeout_seconds=2. Repeat it for further ones. geraft config get lists all"
    " settings. Takes precedence over other options.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="warning",
    show_default=True,
    help="Lowest level of messages logged on stderr.",
)
@click.option(
    "--callers",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    default=None,
    hidden=True,
    help="Run the test clients described in this JSON file inside the process, for geraft chaos.",
)
@tls_option
@click.option(
    "--plain",
    type=click.Choice(["refuse", "accept", "dial"]),
    default="refuse",
    show_default=True,
    envvar="GERAFT_PLAIN",
    show_envvar=True,
    help="While a cluster changes to TLS: also accept, or also open connections without TLS.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Without TLS, allow a public address and other users. Anyone who can connect then has full access.",
)
@click.option("--until-stdin-closes", is_flag=True, hidden=True, help="Stop when the parent process has ended.")
def serve(
    node_id: str | None,
    listen: str | None,
    advertise: str | None,
    data_dir: Path | None,
    bootstrap: dict[str, str] | None,
    join: tuple[str, ...] | None,
    learner: bool,
    dial: dict[str, str] | None,
    groups: tuple[str, ...],
    cluster_name: str,
    storage: str,
    snapshots: str,
    sync: str,
    factory: Callable[[], Any] | None,
    snapshot_every: int,
    compaction_interval_seconds: float,
    trailing_entries: int,
    settings: tuple[tuple[str, float], ...],
    log_level: str,
    plain: Plain,
    insecure: bool,
    callers: Path | None,
    until_stdin_closes: bool,
) -> None:
    """Run one node of the key-value store, or of your own app with --app, until SIGTERM or SIGINT (Ctrl-C).

    Prints one line when the node is ready. Each node needs an id, an address and a data directory of its own. All nodes
    get the same --bootstrap list, and on several machines the same GERAFT_SECRET, which geraft secret creates.

    \b
    Example: a cluster of one node
      geraft serve --id n1 --listen 127.0.0.1:7001 --data-dir n1 --bootstrap n1=127.0.0.1:7001
    \b
    Example: the same command on each of three machines
      geraft serve --data-dir node --bootstrap n1=10.0.0.1:7001,n2=10.0.0.2:7001,n3=10.0.0.3:7001
    \b
    Example: the second of three nodes on one machine
      geraft serve --id n2 --listen 127.0.0.1:7002 --data-dir n2 \\
          --bootstrap n1=127.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003
    \b
    Example: class Bank of bank.py in the current directory
      geraft serve --id n1 --listen 127.0.0.1:7001 --data-dir n1 --bootstrap n1=127.0.0.1:7001 --app bank:Bank
    \b
    Example: a fourth node joins the cluster
      geraft serve --id n4 --listen 127.0.0.1:7004 --data-dir n4 --join 127.0.0.1:7001,127.0.0.1:7002
    \b
    Example: two stores in one process, selected by geraft kv --group
      geraft serve --id n1 --listen 127.0.0.1:7001 --data-dir n1 --bootstrap n1=127.0.0.1:7001 --group a --group b
    """
    if storage != "memory" and data_dir is None:
        raise click.UsageError(f"--storage {storage} needs --data-dir")
    if snapshot_every and factory is not None:
        raise click.UsageError(
            "--snapshot-every is for the key-value store: your app can return MakeSnapshot.COPY instead"
        )
    tls = _credentials(plain)
    own_address = advertise or listen or ""
    if node_id is None:
        first_dir = data_dir.joinpath(*groups[:1]) if data_dir else None
        node_id = _find_own_id(first_dir, bootstrap, own_address)
    if bootstrap is not None and own_address:
        bootstrap.setdefault(node_id, own_address)
    member = MemberOptions(
        id=node_id,
        listen=listen or "",
        advertise=advertise or "",
        bootstrap=bootstrap,
        join=join,
        learner=learner,
        cluster_name=cluster_name,
        dial=dial,
        tls=tls,
        insecure=insecure,
    )
    member.check()
    if groups and callers is not None:
        raise click.UsageError("--callers can't be used with --group")
    if len(set(groups)) < len(groups):
        raise click.UsageError(f"a group is named twice: {', '.join(groups)}")
    logging.basicConfig(
        level=log_level.upper(), format=f"%(asctime)s {node_id} %(levelname)s %(name)s: %(message)s", stream=sys.stderr
    )
    signals = StopSignals()
    signals.install(until_stdin_closes=until_stdin_closes)

    from geraft.config import Config
    from geraft.kv import KeyValueApp

    data = DataOptions(
        factory=factory or partial(KeyValueApp, snapshot_every=snapshot_every),
        is_default_app=factory is None,
        storage=storage,
        data_dir=data_dir,
        sync=sync,
        snapshots=snapshots,
    )
    config = Config.of(
        {
            "compaction_interval_seconds": compaction_interval_seconds,
            "trailing_entries": trailing_entries,
            **dict(settings),
        }
    )
    if groups:
        _run_groups(groups, member, data, config, signals)
    else:
        _run_node(member, data, config, signals, callers)


def _credentials(plain: Plain) -> Tls | None:
    """Return the credentials of the command with the option --plain applied; None if it has none."""
    tls = current_credentials()
    if tls is not None:
        tls.plain = plain
    elif plain != "refuse":
        raise click.UsageError("--plain needs --tls-dir or GERAFT_SECRET")
    return tls


def _find_own_id(data_dir: Path | None, bootstrap: dict[str, str] | None, own_address: str) -> str:
    """Return the id that the directory records, or else the id of this machine in the list of members."""
    from geraft.node.own_id import own_id

    try:
        return own_id(data_dir, bootstrap, own_address, setting="--id")
    except ConfigError as error:
        raise click.UsageError(str(error)) from None


def _run_node(
    member: MemberOptions, data: DataOptions, config: Config, signals: StopSignals, callers: Path | None
) -> None:
    """Run one node until a signal stops it. If its store is outdated, the node joins again with a new store."""
    from geraft.node.raft_node import RaftNode
    from geraft.storage.set_aside import mark_as_outdated, set_aside_if_marked

    while True:
        app, store = data.create()
        node = RaftNode(
            app,
            store,
            id=member.id,
            listen=member.listen,
            bootstrap=member.bootstrap,
            join=member.join,
            learner=member.learner,
            advertise=member.advertise,
            cluster_name=member.cluster_name,
            dial=member.dial,
            config=config,
            tls=member.tls,
            insecure=member.insecure,
        )
        set_aside_if_marked(store)
        try:
            with explain_first_start(member.bootstrap, member.join), explain_state_errors(data.data_dir):
                node.start()
            data.hide_from_git()
            signals.note_started()
            if callers is not None:
                _start_callers(node, callers)
            line = f"{member.id} {describe_readiness([node], node.address)}, {data.describe()}; Ctrl-C stops it"
            wait_for_stop([node], signals.request, line)
            return
        except (StoreOutdated, NodeStopped) as error:
            cause = error.cause if isinstance(error, NodeStopped) else error
            if not isinstance(cause, StoreOutdated) or not cause.can_rejoin:
                raise
            logging.warning("%s: %s. The node sets it aside, and joins again", member.id, cause.reason)
            mark_as_outdated(store.path)
        finally:
            node.stop()


def _run_groups(
    groups: Sequence[str], member: MemberOptions, data: DataOptions, config: Config, signals: StopSignals
) -> None:
    """Run one node of each group, all on one address, until a signal stops them."""
    from geraft.node.raft_host import RaftHost

    address = member.listen or member.advertise or (member.bootstrap or {}).get(member.id, "")
    host = RaftHost(
        address,
        id=member.id,
        advertise=member.advertise,
        config=config,
        dial=member.dial,
        tls=member.tls,
        insecure=member.insecure,
    )
    with host.start(groups=groups):
        for group in groups:
            app, store = data.of_group(group).create()
            node = host.node(
                group,
                app,
                store,
                id=member.id,
                bootstrap=member.bootstrap,
                cluster_name=member.cluster_name,
                join=member.join,
                learner=member.learner,
            )
            with explain_first_start(member.bootstrap, member.join), explain_state_errors(data.data_dir):
                node.start()
        data.hide_from_git()
        signals.note_started()
        nodes = list(host.nodes.values())
        held = f"groups {', '.join(groups)}" if len(groups) <= 10 else f"{len(groups)} groups"
        line = f"{member.id} {describe_readiness(nodes, host.address)} with {held}, {data.describe()}; Ctrl-C stops it"
        wait_for_stop(nodes, signals.request, line)


def _start_callers(node: RaftNode, description: Path) -> None:
    """Call the function that the JSON file names under "start", with the node and the path of the file."""
    pkgutil.resolve_name(json.loads(description.read_text())["start"])(node, description)


def describe_readiness(nodes: Collection[RaftNode], address: str) -> str:
    """Return the part of the start message that states whether the nodes are ready, or why the cluster rejects one.

    Blocks until each node has a leader or is rejected. The wait is limited to PEER_ANSWER_SECONDS, because the other
    members may not be running yet.
    """
    deadline = time.monotonic() + PEER_ANSWER_SECONDS
    unsure = list(nodes)[:NODES_CHECKED_MAX]
    while unsure:
        for node in list(unsure):
            status = node.status()
            asked = [peer for peer in status.peers if status.leader_id in ("", peer.id)]
            refusal = next((peer.refusal for peer in asked if peer.refusal), "")
            if refusal:
                return f"runs on {address}, but the cluster rejects it ({one_line(refusal)})"
            if status.leader_id or not status.peers:
                unsure.remove(node)
        if time.monotonic() > deadline:
            break
        time.sleep(0.02)
    return f"is ready on {address}"


@contextmanager
def explain_first_start(bootstrap: dict[str, str] | None, join: tuple[str, ...] | None) -> Iterator[None]:
    """Convert BootstrapRefused to a usage error that names --bootstrap and --join, if neither option was given."""
    try:
        yield
    except BootstrapRefused:
        if bootstrap is not None or join is not None:
            raise
        raise click.UsageError(
            "this node starts for the first time: create a cluster with --bootstrap ID=HOST:PORT,..., the same list for"
            " each of its nodes, or join one with --join HOST:PORT"
        ) from None


def make_app_and_storage(
    storage: str,
    data_dir: Path | None,
    sync: str,
    factory: Callable[[], Any] | None = None,
    snapshots: str = "",
    *,
    is_default_app: bool = False,
) -> tuple[RaftApp, RaftStorage]:
    """Create the app and the log store, both in data_dir or both in memory. The default app is a key-value store.

    snapshots: the URL of another location for the snapshots. Only a SimpleRaftApp can use it, because other apps store
    their snapshots themselves.
    is_default_app: if True, raise Failed for the directory of another app than the key-value store.
    """
    from geraft.app import RaftApp
    from geraft.kv import KeyValueApp
    from geraft.simple import FileRepository, MemoryRepository, SimpleRaftApp, to_raft_app
    from geraft.storage import MemoryStorage

    made = KeyValueApp() if factory is None else make_app(factory)
    if not isinstance(made, RaftApp | SimpleRaftApp):
        raise Failed(
            f"--app created a {type(made).__name__}, which is not a ReplicatedObject, SimpleRaftApp or RaftApp"
        )
    directory = None if storage == "memory" else data_dir
    store = MemoryStorage() if directory is None else store_for_node(storage, directory, sync)
    if is_default_app:
        _check_is_of_default_app(store)
    if isinstance(made, SimpleRaftApp):
        beside = MemoryRepository() if directory is None else FileRepository(directory / "snapshots")
        made = to_raft_app(made, _repository_at(snapshots) if snapshots else beside)
    elif snapshots:
        raise click.UsageError("--snapshots is for apps whose snapshots are bytes: this app stores them by itself")
    return made, store


def _check_is_of_default_app(store: RaftStorage) -> None:
    """Raise Failed if another app than the key-value store has run on the store (docs/internals/hazards.md, rule
    46)."""
    from geraft.kv import KeyValueApp
    from geraft.storage.app_record import app_record_path, read_app_record

    found = read_app_record(store.path)
    if found is not None and found.name != KeyValueApp.__name__:
        raise Failed(
            f"{store.path} belongs to the app {found.name!r}, not to the key-value store. Nothing was changed: name the"
            f" app with --app MODULE:CLASS. If this record is wrong, delete {app_record_path(store.path)}, which holds"
            " no data"
        )


def _repository_at(url: str) -> SnapshotRepository:
    """Open the snapshot repository at the URL, through the plugin for its scheme or else through fsspec."""
    from geraft.plugins import REPOSITORIES, find
    from geraft.simple import FsspecRepository

    made: SnapshotRepository = (find(REPOSITORIES, url.partition("://")[0]) or FsspecRepository)(url)
    return made


class StopRequest:
    """A flag by which a signal handler requests the end of the process.

    The flag is a threading event. A signal handler may interrupt code that holds the event's lock, such as the handler
    of an earlier signal. Waiting for the lock would then deadlock, so ask() never waits for it.
    """

    def __init__(self) -> None:
        self._event = threading.Event()
        self._asked = False

    def ask(self) -> None:
        """Request the end of the process. Safe in a signal handler: never blocks, and may be called again."""
        if self._asked:
            return
        self._asked = True
        if monkey.is_module_patched("threading"):
            gevent.spawn(self._event.set)
        else:
            with suppress(RuntimeError):  # the interpreter already shuts down
                monkey.get_original("_thread", "start_new_thread")(self._event.set, ())

    def wait(self, timeout_seconds: float) -> bool:
        """Block for up to the timeout, and return whether the end was requested."""
        return self._event.wait(timeout_seconds)


class StopSignals:
    """Turns SIGTERM and SIGINT into a StopRequest.

    A signal during the start also raises SystemExit, because a node that joins may wait for its cluster for minutes.
    """

    def __init__(self) -> None:
        self.request = StopRequest()
        self._may_interrupt = True

    def install(self, *, until_stdin_closes: bool) -> None:
        """Install the signal handlers. until_stdin_closes: if True, the end of stdin acts like SIGTERM."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._handle)
        if until_stdin_closes:
            # A native thread, as reading would block the hub if gevent has patched threading.
            monkey.get_original("_thread", "start_new_thread")(_wait_until_stdin_closes, ())

    def note_started(self) -> None:
        """Note that the nodes run, so that a signal no longer raises an exception."""
        self._may_interrupt = False

    def _handle(self, *_: object) -> None:
        self.request.ask()
        if self._may_interrupt:
            self._may_interrupt = False  # a second signal must not interrupt the stop
            raise SystemExit(0)


def wait_for_stop(nodes: Sequence[RaftNode], stopping: StopRequest, line: str) -> None:
    """Print the line, and block until the end of the process is requested. Raises NodeStopped if a node fails first."""
    from geraft.threads.log_queue import is_full

    while True:
        if line and not is_full(sys.stdout):  # a blocked write would ignore signals, and stop the app if patched
            click.echo(line)
            line = ""
        if stopping.wait(0.5):
            return
        for node in nodes:
            if not node.running:
                node.status()


def _wait_until_stdin_closes() -> None:
    # Does not use sys.stdin: this thread would hold its lock, and the interpreter would crash at shutdown.
    while os.read(0, 4096):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
