"""geraft.open: run the node of a directory, or attach to the process that runs it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Literal, overload

import geraft.storage
from geraft.app import AppHandle, RaftApp, handle_class
from geraft.backups.settings import ContinuousBackup
from geraft.common.tested_directory import refuse_tested_directory
from geraft.config import Config
from geraft.errors import ConfigError
from geraft.names import check_id, checked_addresses, checked_members, is_loopback, join_address, split_address
from geraft.node.arguments import checked_arguments, place_snapshots
from geraft.node.opened_node import AppUsed, OpenedNode
from geraft.node.opener import Opener
from geraft.node.own_id import own_id
from geraft.node.raft_node import RaftNode
from geraft.node.spawning import PREPARATIONS, Launcher, Step, own_launch
from geraft.node.url_marker import remove_url_marker
from geraft.node.wrapper_check import check_wrapper
from geraft.objects.abilities import abilities_of
from geraft.objects.edit_check import EditCheck
from geraft.objects.factory import app_from_factory, object_class_of, object_on_node
from geraft.objects.registry import by_name, observers, register_again
from geraft.objects.replicated import ReplicatedObject
from geraft.objects.snapshots import advise_name
from geraft.plugins import STORES, names
from geraft.runtime.extension import bound_name_of, extension_of
from geraft.security.secret import credentials_from
from geraft.security.tls import Tls
from geraft.simple import SimpleRaftApp, to_raft_app
from geraft.storage import LOG_NAMES, RaftStorage, SqliteStorage
from geraft.storage.app_record import check_app_record
from geraft.storage.disk import DiskStorage
from geraft.storage.node_files import hide_from_git, kinds_of_other_logs
from geraft.threads.late_imports import late_import
from geraft.threads.native import fork_generation
from geraft.transport.serving.listening_sockets import bind

APP_USED = "a node of this process or its parent already used this app object: pass its class instead"

App = SimpleRaftApp | RaftApp


@overload
def open[Object: ReplicatedObject](
    directory: str | os.PathLike[str],
    app: Callable[[], Object],
    *,
    id: str = "",
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    secret: str | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    any_port: bool = False,
    role: Literal["", "own", "attach", "spawn"] = "",
    timeout_seconds: float = 30.0,
    backup: ContinuousBackup | str | None = None,
) -> Object: ...
@overload
def open[Handle: AppHandle](
    directory: str | os.PathLike[str],
    app: type[Handle],
    *,
    id: str = "",
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    secret: str | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    any_port: bool = False,
    role: Literal["", "own", "attach", "spawn"] = "",
    timeout_seconds: float = 30.0,
    backup: ContinuousBackup | str | None = None,
) -> Handle: ...
@overload
def open(
    directory: str | os.PathLike[str],
    app: App | Callable[[], App],
    *,
    id: str = "",
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    secret: str | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    any_port: bool = False,
    role: Literal["", "own", "attach", "spawn"] = "",
    timeout_seconds: float = 30.0,
    backup: ContinuousBackup | str | None = None,
) -> OpenedNode: ...
def open(
    directory: str | os.PathLike[str],
    app: Any,
    *,
    id: str = "",
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    secret: str | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    any_port: bool = False,
    role: Literal["", "own", "attach", "spawn"] = "",
    timeout_seconds: float = 30.0,
    backup: ContinuousBackup | str | None = None,
    _opener: Opener | None = None,
) -> Any:
    """Start the node of a data directory, or attach to the process that already runs that node.

        bank = geraft.open("data", Bank, members={"n1": "10.0.0.1:7001", "n2": ..., "n3": ...})
        bank.deposit("ann", 500)

    Every process of the machine can make the same call: the workers of a site, a shell, a script. The first process
    runs the node, and the others send their calls to that process. When the process that runs the node exits or is
    killed, another process takes the node over. The data directory is created if necessary, and holds the Raft log and
    the snapshots. The log is compacted automatically, and a restarted node continues where it stopped.

    app: the state machine. If you pass a ReplicatedObject class, or a function that creates such an object, open()
    returns a proxy of the object. The proxy's attribute `node` is the OpenedNode, and a `with` block on the proxy stops
    the node at its end. geraft.sql.Database and every other AppHandle work the same way. If you pass a SimpleRaftApp, a
    RaftApp, or a function that creates either, open() returns the OpenedNode itself.
    id: the name of the node, which never changes. The default is the id stored in the data directory, or else the id of
    the only member at an address of this machine.
    members: the first members of a new cluster, as addresses by id. Pass the same mapping on each of these members.
    The cluster is created once all of them run.
    join: addresses of members of an existing cluster to join. Pass it instead of `members`.
    listen, advertise, config, secret, tls, insecure: see RaftNode.
    any_port: if the node's port is in use, move to a free port instead of raising AddressInUse. This applies only to
    the sole member of a cluster, on a loopback address. Other processes find the node through the data directory alone.
    role: the process role. By default, this process runs the node unless another process already does. With "own", this
    process must run the node, or else open() raises StorageLocked. With "attach", this process never runs the node.
    With "spawn", the node runs in a separate process, which must be able to import `app` (docs/sites/processes.md).
    backup: the URL or the settings of a continuous backup (docs/operations/backups.md). Pass the same on all machines.
    timeout_seconds: the time limit for starting the node, or for finding the process that runs it.

    Unless the role is "attach", the call blocks until it has started the node, or has found the process that runs the
    node. It never waits for a leader. Raises the errors of RaftNode and RaftNode.start.

    With role="attach", open() does not check that the node runs. It returns at once if it has an address to try: the
    address at which the node has last run, or one from `members` or `join`. If no server answers there, the later calls
    raise Unreachable. Only without any address does open() wait for the node, and it raises NodeStopped after
    timeout_seconds.

    With role="spawn", the node process inherits the interpreter, sys.path, environment, user and resource limits of the
    process that starts it. If the node fails to start, that process raises the error.

    The node process logs to node.log in the data directory, and renames that file to node.log.1 at 10 MiB. You can also
    use logrotate, which needs to send no signal, because the process opens the new file within a second. Use its option
    `delaycompress` to keep the lines of that second, and let the site's user own the new file.
    """
    if not os.fspath(directory):
        raise ConfigError('directory is an empty string: pass a path, or "." for the current directory')
    handle = handle_class(app)
    apps = _AppSource(app)
    directory = os.path.abspath(directory)

    def make_node(storage: RaftStorage, advertise: str = advertise) -> RaftNode:
        return RaftNode(
            apps.next(),
            storage,
            id=id,
            bootstrap=members,
            join=join,
            listen=listen,
            advertise=advertise,
            config=config,
            secret="",
            tls=tls,
            insecure=insecure,
        )

    def check_node(storage: RaftStorage) -> None:
        apps.check(storage)
        checked_arguments(id=id, bootstrap=members, join=join, listen=listen, advertise=advertise, secret="", tls=tls)

    def make_moved_node(storage: RaftStorage) -> RaftNode | None:
        address = _free_address(storage, founders) if any_port and not (listen or advertise) else ""
        return make_node(storage, address) if address else None

    refuse_tested_directory(directory)
    if not isinstance(config, Config | None):
        raise ConfigError(f"config must be a geraft.Config, not {config!r}")
    if backup is not None:
        backup = backup if isinstance(backup, ContinuousBackup) else ContinuousBackup(backup)
        backup.check()
    if id == "":
        id = own_id(directory, members, advertise or listen)
    tls = credentials_from(tls, secret, id)
    founders = {} if members is None else checked_members(members, "members")
    if members is not None and join is not None:
        raise ConfigError("members creates a new cluster, and join enters an existing one: pass only one of them")
    if founders and check_id(id) not in founders and role != "attach":
        raise ConfigError(f"members must include this node, {id!r}, not only {sorted(founders)}")
    join = tuple(join) if join is not None and not isinstance(join, str) else join
    if role != "attach" and apps.kind is None:  # also if another process runs the node, as this one may take it over
        check_app_record(storage_in(directory).path, apps.name)
    launcher = None
    if role == "spawn" and not own_launch:  # the modules that a node process imports may make the same call
        places = {
            "id": id,
            "members": members and dict(members),
            "join": join,
            "listen": listen,
            "advertise": advertise,
        }
        options: dict[str, Any] = {
            "config": config,
            "secret": "",
            "tls": tls,
            "insecure": insecure,
            "any_port": any_port,
        }
        if _opener is not None:  # the node process outlives this one, and so must not report its secret keys
            options["_opener"] = _opener._replace(site_keys=())
        start = partial(open, directory, app, **places, **options, timeout_seconds=timeout_seconds, backup=backup)
        launcher = Launcher(storage_in(directory), start, partial(_preparations, app))
    edit_check = EditCheck(directory, apps.app_class)
    node = OpenedNode(
        lambda: storage_in(directory),
        make_node,
        make_moved_node,
        id=id,
        addresses=[] if any_port else [*founders.values(), *checked_addresses(join or (), "join address")],
        role=role,
        message_bytes_max=(config or Config()).largest_message_bytes,
        tls=tls,
        timeout_seconds=timeout_seconds,
        app=f"object {apps.kind._geraft_name}" if apps.kind is not None else "",
        advise_app=partial(advise_name, kind=apps.kind),
        abilities=partial(abilities_of, apps.kind),
        launcher=launcher,
        backup=backup,
        opener=_opener,
        check_node=check_node,
        app_modules=("geraft.pages.extension",) if apps.kind is not None else (),
        stop_timeout_seconds=(config or Config()).stop_timeout_seconds,
    ).start()
    hide_from_git(directory)
    edit_check.on_opened(node, may_run_node=role != "attach")
    if launcher is not None:
        observers.add(node)
    is_alone = len(founders) <= 1 and not join
    if role != "attach" and not (is_alone and getattr(apps.kind, "_geraft_name", "") == "Structures"):
        remove_url_marker(node, directory, is_joining=bool(join))
    if handle is not None:
        return handle.of_node(node)
    return node if apps.kind is None else object_on_node(node, apps.kind)


def _preparations(app: Any) -> list[Step]:
    """Return the functions that a node process calls before it loads the app."""
    types = list(by_name.values())
    modules = {getattr(one, "__module__", "") for one in (app, *(each.kind for each in types))}
    has_site_code = any(not module.startswith("geraft.") for module in modules)
    return [*(PREPARATIONS if has_site_code else ()), *(partial(register_again, one) for one in types)]


class _AppSource:
    """Provides a new app for each node that the process starts, because a node must not start with another node's
    state.

    kind: the class of the replicated object, or None for other apps.
    app_class: the class of the replicated object, or else the class of the app.
    name: the name of an app that is no replicated object, as its directory records it.
    """

    kind: type[ReplicatedObject] | None
    app_class: type
    name = ""

    def __init__(self, given: Any) -> None:
        if isinstance(given, ReplicatedObject):
            raise ConfigError(
                f"app is an instance of {type(given).__name__}: pass the class {type(given).__name__},"
                " or a function that returns the object"
            )
        self._make: Callable[[], Any] | None = None
        self._unused: App | None = None
        self._generation = fork_generation()
        if isinstance(given, type) and given.__module__ == "geraft.structures.store":
            # This class needs no checks, so only the process that runs the node loads the code of its app.
            self._make = self.kind = self.app_class = given
            return
        made = given
        if not isinstance(given, App):
            if not callable(given):
                raise ConfigError(
                    f"app must be a class of ReplicatedObject, a SimpleRaftApp, a RaftApp, or a callable that returns"
                    f" one, not {given!r}"
                )
            self._make = given
            made = app_from_factory(given)
            if not isinstance(made, App):
                raise ConfigError(
                    f"{given!r} must return a ReplicatedObject, SimpleRaftApp or RaftApp, not a {type(made).__name__}"
                )
        self.kind = object_class_of(made)
        self.app_class = self.kind or type(made)
        self.name = bound_name_of(made, extension_of(made))
        self._unused = made

    def check(self, storage: RaftStorage) -> None:
        """Raise the errors that a node would raise for the next app, and leave that app unused."""
        if self._generation != fork_generation():  # the parent has made the checks
            if self._make is None:
                raise AppUsed(APP_USED)
        elif self._unused is not None and type(self._unused).__module__ != "geraft.objects.app":
            # An ObjectApp always passes, and its adapter would load the code of the databases.
            app = _as_raft_app(self._unused)
            place_snapshots(app, storage)
            check_wrapper(app)

    def next(self) -> RaftApp:
        """Return an app that no node has used. Raises AppUsed if only one app object was given, and it was used."""
        with late_import() if self.kind else nullcontext():  # the app of an object imports its parts
            return _as_raft_app(self._take())

    def _take(self) -> App:
        app, self._unused = self._unused, None
        if app is None or self._generation != fork_generation():
            # an app from before a fork may share files and connections with the parent
            app = None if self._make is None else app_from_factory(self._make)
        if app is None:
            raise AppUsed(APP_USED)
        return app


def _as_raft_app(app: App) -> RaftApp:
    return to_raft_app(app) if isinstance(app, SimpleRaftApp) else app


def _free_address(storage: RaftStorage, founders: Mapping[str, str]) -> str:
    """Return an address with a free port to which the store's node may move, or "" if the node must not move.

    Only the sole member of a cluster may move, and only if it listens on loopback. A member of a larger cluster must
    not move by itself, because its directory may be a copy while the original node still runs.
    """
    state = storage.open()
    storage.close()
    stored = [member.address for _, known in state.configurations[-1:] for member in known.members.values()]
    hosts = [split_address(address)[0] for address in stored or founders.values()]
    if len(hosts) != 1 or not is_loopback(hosts[0]):
        return ""
    sockets, address, _ = bind(join_address(hosts[0], 0))
    for each in sockets:
        each.close()
    return address


def storage_in(directory: str | os.PathLike[str]) -> DiskStorage:
    """Return a store of the kind found in the directory, SQLite by default.

    A store of another kind would begin with an empty log, and so lose the node's votes and acknowledgements.
    """
    if os.path.exists(path := os.path.join(directory, LOG_NAMES["file"])):
        with late_import():
            return geraft.storage.FileStorage(path)
    if os.path.exists(path := os.path.join(directory, LOG_NAMES["rocksdb"])):
        with late_import():
            return geraft.storage.RocksdbStorage(path)
    path = os.path.join(directory, LOG_NAMES["sqlite"])
    if not os.path.exists(path):
        for kind in (*names(STORES), *kinds_of_other_logs(Path(directory))):
            if os.path.exists(os.path.join(directory, f"log.{kind}")):
                raise ConfigError(f"{directory} has a log of the store plugin {kind}: run its node with geraft serve")
    return SqliteStorage(path)
