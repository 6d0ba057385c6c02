"""Geraft, the extension, and current_geraft, its object for the current site."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast, overload

from flask import Flask, current_app, has_app_context
from werkzeug.local import LocalProxy

from geraft import OpenedNode, PerProcess, RaftApp, ReplicatedObject, SimpleRaftApp
from geraft.errors import ConfigError
from geraft.frameworks.preloading import preload
from geraft.frameworks.site_store import node_in
from geraft.node.web_servers import open_with_web_server
from geraft.sites import OWN_WRITES
from geraft.structures import Structures
from geraft_flask.answers import answer_errors
from geraft_flask.backend_checks import check_flask_session
from geraft_flask.commands import command_for
from geraft_flask.databases import mark_requests
from geraft_flask.own_writes import watch_visits
from geraft_flask.settings import read_settings
from geraft_flask.site_nodes import has_node, node_of

if TYPE_CHECKING:
    from geraft.testing.memory import MemoryCluster

Object = TypeVar("Object", bound=ReplicatedObject | OpenedNode)
type StateMachine = SimpleRaftApp | RaftApp | Callable[[], SimpleRaftApp | RaftApp]


class Geraft(Generic[Object]):
    """A replicated object or a state machine inside a Flask site.

        geraft = Geraft(app)                      # dicts, locks, queues ...: geraft.structures
        geraft = Geraft(app, Bank)                # your own ReplicatedObject
        geraft = Geraft(app, Stock)               # your own SimpleRaftApp, RaftApp or DiskRaftApp
        geraft = Geraft(); geraft.init_app(app)   # later, for an application factory

    make: the class of the object, or a function that creates the object. For a SimpleRaftApp or a RaftApp, the site's
    object is the OpenedNode, whose apply(), commit(), apply_many() and read() follow the site's settings.
    prefix: the prefix of the extension's settings, GERAFT by default. Two extensions in one site need different
    prefixes.

    Each worker of a web server opens the object once the site is loaded. Other processes open it at its first use.
    The site may use its database and caches before it has the extension, unless `make` is a class of your own.

    The extension turns geraft's errors into HTTP responses, even if SQLAlchemy has wrapped them. Your own error
    handlers take precedence. It reports the statuses 503 and 504, a lost lock, and each request that was only partly
    done: it sends got_request_exception, and logs an error to app.logger. Within 10 minutes, a process reports 3
    requests with status 503 and 10 with each other status, for each class of errors. It logs further failures as
    warnings. It does not report a refusal in a request that has changed nothing, and a failed readiness check is only a
    warning.
    """

    @overload
    def __init__(self: Geraft[Structures], app: Flask | None = None, *, prefix: str = "GERAFT") -> None: ...
    @overload
    def __init__(
        self: Geraft[OpenedNode], app: Flask | None, make: StateMachine, *, prefix: str = "GERAFT"
    ) -> None: ...
    @overload
    def __init__(
        self: Geraft[OpenedNode], app: Flask | None = None, *, make: StateMachine, prefix: str = "GERAFT"
    ) -> None: ...
    @overload
    def __init__(self, app: Flask | None, make: Callable[[], Object], *, prefix: str = "GERAFT") -> None: ...
    @overload
    def __init__(self, app: Flask | None = None, *, make: Callable[[], Object], prefix: str = "GERAFT") -> None: ...
    def __init__(self, app: Flask | None = None, make: Any = Structures, *, prefix: str = "GERAFT") -> None:
        self._make = make
        self._prefix = prefix
        self._apps: list[Flask] = []
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Register current_geraft, responses for errors, and `flask geraft` for the site. Opens nothing.

        Raises ConfigError if a setting is wrong. Settings changed later are read when the object is opened.
        """
        name = self._prefix.lower()
        if name in app.extensions:
            raise ConfigError(
                f"the site has a Geraft with the prefix {self._prefix} already: choose another prefix for this one"
            )
        settings = read_settings(app.config, self._prefix)
        check_flask_session(app.config)
        visits = watch_visits(app, name) if settings.consistency == OWN_WRITES else None
        app.extensions[name] = node_of(app, self._prefix).set_up(self._make, visits)
        self._apps.append(app)
        mark_requests(app)
        answer_errors(app)
        app.cli.add_command(command_for(app, self._make, self._prefix))
        preload(settings.role)
        open_with_web_server(partial(_open_in_context, app, name))

    @property
    def object(self) -> Object:
        """The object of the current site, or of the only site. Opened at its first use.

        Blocks until the node runs, or until the process that runs it is found. Raises the errors of geraft.open.
        """
        return cast(Object, self._here().get())

    def start(self) -> None:
        """Open the object now. A script that imports the site and then runs a server calls this in between."""
        self._here().get()

    def stop(self) -> None:
        """Close the object in this process, if it is open. Another process then takes the node over."""
        opened = self._here().made()
        if opened is not None:
            node_in(opened).stop()

    @contextmanager
    def cluster_in_memory(self) -> Iterator[MemoryCluster[Any]]:
        """Let the site use a cluster in memory within the block, for tests. No node runs.

            with geraft.cluster_in_memory() as cluster:
                assert app.test_client().post("/visits").text == "1"

        The cluster is empty at first, and its time passes only by pass_time.

        To simulate an outage, set `cluster.unreachable = NoLeader("cut off")`, with the class from geraft.errors. Every
        call to the cluster then raises that exception.
        """
        from geraft.testing.memory_machine import site_cluster

        extensions, name = self._app().extensions, self._prefix.lower()
        with site_cluster(self._make) as cluster:
            before, extensions[name] = extensions[name], PerProcess(cluster.object)
            try:
                yield cluster
            finally:
                extensions[name] = before

    def _app(self) -> Flask:
        app = self._apps[0] if len(self._apps) == 1 else None
        if has_app_context() and self._prefix.lower() in current_app.extensions:
            app = cast(Any, current_app)._get_current_object()
        if app is None:
            raise RuntimeError(
                "there is no current site: call init_app(app), and use the extension within app.app_context()"
            )
        return app

    def _here(self) -> PerProcess[Any]:
        here: PerProcess[Any] = self._app().extensions[self._prefix.lower()]
        return here


def _open_in_context(app: Flask, name: str) -> None:
    with app.app_context():  # as in a request, since the function that makes the object may use current_app
        app.extensions[name].get()


def own_name(name: str, app: Flask | None = None) -> str:
    """Return the cluster-wide name for a structure of the site, so that it does not collide with the structures of
    other sites.

    name: the short name within the site.
    app: the site, by default the current one. Its replicated object is opened at the first use.
    """
    app = app or cast(Any, current_app)._get_current_object()
    store = object_of(app)
    return node_of(app).names_in(store).own(name)


def object_of(app: Flask) -> Any:
    """Return the object of the site's extension with the prefix GERAFT, or else of its settings with that prefix."""
    if (here := app.extensions.get("geraft")) is not None:
        return here.get()
    if not has_node(app):
        raise RuntimeError("this site has no Geraft extension and no GERAFT_DIRECTORY: set it, and call Geraft(app)")
    return node_of(without_proxy(app)).store()


current_geraft = cast(Structures, LocalProxy(lambda: object_of(current_app)))
"""The object of the current site. Type checkers treat it as Structures; use Geraft.object to get the type of your own
class.
"""


def without_proxy[T](value: T) -> T:
    """Return the present object of a proxy such as current_app or current_geraft; any other value unchanged."""
    return cast(T, value._get_current_object()) if isinstance(value, LocalProxy) else value
