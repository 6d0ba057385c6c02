"""geraft.open: a directory, an app, and a node that runs here or is reached where it runs."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, TypeVar, overload

from geraft.app import AppHandle, RaftApp, handle_class
from geraft.config import Config
from geraft.errors import ConfigError
from geraft.names import check_id, checked_addresses, checked_members
from geraft.node.opened_node import AppUsed, OpenedNode
from geraft.node.raft_node import RaftNode
from geraft.objects.factory import app_of, object_of
from geraft.objects.replicated import ReplicatedObject
from geraft.plugins import STORES, names
from geraft.security.tls import Tls, checked_tls
from geraft.simple import SimpleRaftApp, to_raft_app
from geraft.storage import LOG_NAMES, FileStorage, RaftStorage, RocksdbStorage, SqliteStorage
from geraft.storage.disk import DiskStorage
from geraft.threads.native import fork_generation

App = SimpleRaftApp | RaftApp
Object = TypeVar("Object", bound=ReplicatedObject)
Handle = TypeVar("Handle", bound=AppHandle)


@overload
def open(
    directory: str | os.PathLike[str],
    app: Callable[[], Object],
    *,
    id: str,
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    role: Literal["", "own", "attach"] = "",
    timeout_seconds: float = 30.0,
) -> Object: ...
@overload
def open(
    directory: str | os.PathLike[str],
    app: type[Handle],
    *,
    id: str,
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    role: Literal["", "own", "attach"] = "",
    timeout_seconds: float = 30.0,
) -> Handle: ...
@overload
def open(
    directory: str | os.PathLike[str],
    app: App | Callable[[], App],
    *,
    id: str,
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    role: Literal["", "own", "attach"] = "",
    timeout_seconds: float = 30.0,
) -> OpenedNode: ...
def open(
    directory: str | os.PathLike[str],
    app: Any,
    *,
    id: str,
    members: Mapping[str, str] | None = None,
    join: Iterable[str] | None = None,
    listen: str = "",
    advertise: str = "",
    config: Config | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
    insecure: bool = False,
    role: Literal["", "own", "attach"] = "",
    timeout_seconds: float = 30.0,
) -> Any:
    """Open the directory of a node, made if need be: run the node, or attach to the process that does.

        bank = geraft.open("n1", Bank, id="n1", members={"n1": "10.0.0.1:7001", "n2": ..., "n3": ...})
        bank.deposit("ann", 500)

    Every process of the machine may say this line: the workers of a site, a shell, a script. The first one runs the
    node, the others reach it there, and when that one ends or is killed another takes over. Log and snapshots are kept
    in the directory, the log is compacted by itself, and the node goes on where it stopped.

    app: your ReplicatedObject class, or a function that makes such an object: then this gives the object, whose `node`
    is the OpenedNode, and which ends that at the end of a with block. So does geraft.sql.Database, and any AppHandle.
    Or your SimpleRaftApp or RaftApp, or what makes one: then this gives the OpenedNode.

    id: the node's name, which never changes. members: address by id of those who found the cluster, the same on each
    of them. join: in its place, addresses of members of a cluster to enter. listen, advertise, config, tls,
    insecure: as in RaftNode, which takes each part for itself.
    role: "own" insists on running the node, and raises StorageLocked if another process does; "attach" never runs it.

    Blocks until the node runs, or its process is known, not until there is a leader. Raises as RaftNode and
    RaftNode.start do.
    """
    if not os.fspath(directory):
        raise ConfigError("the directory has no name, which would be the one where this process runs: name one")
    handle = handle_class(app)
    apps = _Apps(app)
    directory = os.path.abspath(directory)

    def make_node(storage: RaftStorage) -> RaftNode:
        return RaftNode(
            apps.next(),
            storage,
            id=id,
            bootstrap=members,
            join=join,
            listen=listen,
            advertise=advertise,
            config=config,
            tls=tls,
            insecure=insecure,
        )

    if not isinstance(config, Config | None):
        raise ConfigError(f"config must be a geraft.Config, not {config!r}")
    tls = checked_tls(tls)
    founders = {} if members is None else checked_members(members, "members")
    if members is not None and join is not None:
        raise ConfigError("members found a cluster, and join enters one: pass one of them")
    if founders and check_id(id) not in founders and role != "attach":
        raise ConfigError(f"members must name this node, {id!r}, too; they are {sorted(founders)}")
    join = tuple(join) if join is not None and not isinstance(join, str) else join
    node = OpenedNode(
        lambda: _storage_in(directory),
        make_node,
        id=id,
        addresses=[*founders.values(), *checked_addresses(join or (), "join address")],
        role=role,
        message_bytes_max=int((config or Config()).message_bytes_max),
        tls=tls,
        timeout_seconds=timeout_seconds,
        app=f"object {apps.kind._geraft_name}" if apps.kind is not None else "",
    ).start()
    if handle is not None:
        return handle.of_node(node)
    return node if apps.kind is None else object_of(node, apps.kind)


class _Apps:
    """The app for each node that a process starts: none may begin with what another one has changed.

    kind: of the replicated object, if it is one.
    """

    def __init__(self, given: Any) -> None:
        if isinstance(given, ReplicatedObject):
            raise ConfigError(
                f"pass the class {type(given).__name__}, or a function that makes the object, not the object"
            )
        self._make: Callable[[], Any] | None = None
        made = given
        if not isinstance(given, App):
            if not callable(given):
                raise ConfigError(
                    f"app must be a class of ReplicatedObject, a SimpleRaftApp, a RaftApp, or what makes one, not"
                    f" {given!r}"
                )
            self._make = given
            made = app_of(given)
            if not isinstance(made, App):
                raise ConfigError(
                    f"{given!r} must make a ReplicatedObject, a SimpleRaftApp or a RaftApp, not a {type(made).__name__}"
                )
        self.kind: type[ReplicatedObject] | None = getattr(made, "kind", None)
        self._unused: App | None = made
        self._generation = fork_generation()

    def next(self) -> RaftApp:
        """One that no node has used. Raises AppUsed if there was but one."""
        app, self._unused = self._unused, None
        if self._make is not None and (app is None or self._generation != fork_generation()):
            app = app_of(self._make)  # what was made before a fork may hold files and connections of the parent
        if app is None:
            raise AppUsed("this process or its parent has run a node with this app already: pass its class instead")
        return to_raft_app(app) if isinstance(app, SimpleRaftApp) else app


def _storage_in(directory: str | os.PathLike[str]) -> DiskStorage:
    """A store of the kind that is there, as another log would forget what the node promised; SQLite if none is."""
    kinds: dict[str, Callable[[str], DiskStorage]] = {"file": FileStorage, "rocksdb": RocksdbStorage}
    for kind, make in kinds.items():
        if os.path.exists(path := os.path.join(directory, LOG_NAMES[kind])):
            return make(path)
    path = os.path.join(directory, LOG_NAMES["sqlite"])
    if not os.path.exists(path):
        for kind in names(STORES):
            if os.path.exists(os.path.join(directory, f"log.{kind}")):
                raise ConfigError(f"{directory} holds a log of the store {kind}: run its node by geraft serve")
    return SqliteStorage(path)
