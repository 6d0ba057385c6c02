"""Opens the node that a SQLAlchemy URL names, and decides whether this process may run it (docs/sites/sqlalchemy.md).

A node directory does not record the class of its replicated object. A node that is started with the wrong class would
skip the commands in the log. So this process runs the node in only two cases: the URL names the class, or the cluster
was founded through a URL and still has just this one member. Otherwise the process attaches to a node that another
process runs.
"""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Any, NamedTuple

from geraft import opening
from geraft.common.logs import Logger
from geraft.db.errors import Unavailable
from geraft.errors import ConfigError
from geraft.names import check_id
from geraft.node.opened_node import OpenedNode
from geraft.node.url_marker import URL_MARKER, create_url_marker
from geraft.settings.reader import site_variables
from geraft.settings.url_sites import read_url_settings, site_of_url
from geraft.simple import SimpleRaftApp
from geraft.sites import NODE_FINDERS, Site, SiteNode, SiteSettings
from geraft.storage.node_files import GIT_IGNORE
from geraft.storage.store_lock import is_held
from geraft.structures import Structures
from geraft.threads.native import monotonic
from geraft.threads.per_process import ProcessLocal
from geraft.threads.waiters import sleep

log = Logger(__name__)

ATTACH_SECONDS = 2.0
"""How long to wait for another process to start running the node, for example during a takeover."""
POLL_SECONDS = 0.05

_opened: dict[str, ProcessLocal[SiteNode]] = {}
"""The nodes that URLs have opened, by the real path of their directory."""


class UrlNode(NamedTuple):
    """The node settings in a database URL.

    directory: the node's directory; "" selects the node of the web site in this process.
    The other fields are the URL parameters of the same names.
    """

    directory: str = ""
    app: str = ""
    id: str = ""
    members: str = ""
    tls: str = ""
    role: str = ""

    def get(self) -> SiteNode:
        """Return the node, which is opened once per process. If a web site in this process uses the directory, that
        site opens the node.

        Blocks like geraft.open. Raises the errors of geraft.open, ConfigError and Unavailable.

        Raises ConfigError if the directory does not exist or holds unrelated files, so that a mistyped path does not
        create an empty database. If the directory is empty and members are listed, the URL must have the parameter
        `app`.

        Without `app`, this process runs the node only if a URL without `app` founded the cluster, and neither its class
        nor its members have changed since. Otherwise the process attaches to the node, and raises Unavailable if no
        process runs it.

        While a process runs a single node that was founded through a URL, a site that lists several members refuses to
        start on that directory.
        """
        directory = self.directory and os.path.realpath(self.directory)
        if not directory and find_spec("geraft_flask"):
            # The plugin registers its finder, for a site that names geraft only in its settings. An entry point can't
            # replace this upward import: pip removes entry points during an upgrade, and a vendored plugin has none.
            import_module("geraft_flask")
        for find in NODE_FINDERS:
            if (found := find(directory)) is not None:
                return found
        if not directory:
            raise ConfigError(
                "the URL geraft:// names no directory, and this process has no Flask site whose node could be used:"
                " install geraft-flask and create the site with GERAFT_DIRECTORY first, name a directory as in"
                ' geraft:///srv/shop/n1, or pass connect_args={"store": store}'
            )
        return _opened.setdefault(directory, ProcessLocal()).get(self._open)

    def stop(self) -> None:
        """Stop using the directory in this process, if a URL has opened it. The next `get` opens it again."""
        opened = _opened.pop(self.directory and os.path.realpath(self.directory), None)
        if opened is not None and (made := opened.made()) is not None:
            made.node.stop()

    def _open(self) -> SiteNode:
        options = {"ID": self.id, "MEMBERS": self.members, "TLS_DIR": self.tls, "ROLE": self.role}
        settings = read_url_settings(self.directory, options, "the URL parameter", general_names=options)
        # A script must ask for weaker reads in its own URL.
        return SiteNode(self._open_node(settings), "lease" if settings.consistency == "lease" else "linearizable")

    def _open_node(self, settings: SiteSettings) -> OpenedNode:
        app = self._class()
        names = self._file_names()
        is_for_cluster = bool(settings.members or settings.join or "JOIN" in site_variables())
        if not names and not is_for_cluster:
            return self._found(site_of_url(settings, app))
        storage = opening.storage_in(self.directory)
        has_log = os.path.exists(storage.path)
        if not has_log and URL_MARKER not in names and not os.path.exists(storage.lock_path):
            if names:
                raise ConfigError(
                    f"{self.directory} holds other files but no node: correct the URL, or name an empty directory."
                    " If the node's log was moved away, put it back"
                )
            if not (self.app and (settings.members or settings.join)):
                raise ConfigError(
                    f"{self.directory} is empty, and a new node must run the same class as the other members: start"
                    " the site first, or name the members and add app=geraft.structures:Structures to the URL"
                )
        if not self.app and (is_for_cluster or URL_MARKER not in names):
            return self._attach(settings, storage.lock_path)
        return _node_of(site_of_url(settings, app).open())

    def _class(self) -> Any:
        if not self.app:
            return Structures
        try:
            found = resolve_name(self.app)
        except (ValueError, ImportError, AttributeError) as error:
            raise ConfigError(f"app={self.app} in the URL must be MODULE:CLASS, and was not found: {error}") from error
        if not (isinstance(found, type) and issubclass(found, Structures)):
            raise ConfigError(f"app={self.app} in the URL must name Structures or a subclass, not {found!r}")
        return found

    def _file_names(self) -> set[str]:
        try:
            return set(os.listdir(self.directory)) - {"lost+found", GIT_IGNORE}  # in a new volume; after `rm *`
        except FileNotFoundError:
            raise ConfigError(
                f"there is no directory {self.directory}: correct the URL, whose path is absolute, or create the"
                " directory to begin with an empty database"
            ) from None
        except OSError as error:
            raise ConfigError(f"can't open the directory of the URL: {error}") from None

    def _found(self, site: Site) -> OpenedNode:
        """Create a cluster of one node. The marker file is written first, so other processes never see the log without
        it.
        """
        check_id(site.node_id())
        log.warning("%s is empty, so a new cluster of one node begins there", self.directory)
        if site.app is Structures:
            create_url_marker(self.directory)
        return _node_of(site.open())

    def _attach(self, settings: SiteSettings, lock_path: str) -> OpenedNode:
        deadline = monotonic() + ATTACH_SECONDS
        while not is_held(lock_path):
            if monotonic() > deadline:
                raise Unavailable(
                    f"no process runs the node of {self.directory}: start the site, or let this process run the node"
                    " by adding its class to the URL, as in app=geraft.structures:Structures"
                )
            sleep(POLL_SECONDS)
        node: OpenedNode = site_of_url(settings._replace(role="attach"), _AnyApp).open()
        return node


class _AnyApp(SimpleRaftApp):
    """A placeholder app for a process that only attaches to a node. It matches a node of any class, and never runs."""

    def process_read(self, request: bytes) -> bytes:
        raise NotImplementedError

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        raise NotImplementedError

    def snapshot(self) -> bytes:
        raise NotImplementedError

    def restore(self, snapshot: bytes | None) -> None:
        raise NotImplementedError


def _node_of(store: Any) -> OpenedNode:
    node: OpenedNode = store.node
    return node
