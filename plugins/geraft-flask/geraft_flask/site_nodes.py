"""FlaskNode: opens the node of a Flask site at its first use in each process. It needs only the site's settings, so a
database or a cache can use the node before Geraft(app) is called.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from flask import Flask, has_request_context

from geraft import PerProcess
from geraft.errors import ConfigError
from geraft.frameworks.own_class import check_default_class
from geraft.frameworks.site_store import is_state_machine, node_in, open_store, with_call_options
from geraft.node.opener import mark_site_keys
from geraft.settings.url_sites import LOADED_SITES
from geraft.sites import OWN_WRITES, Site, SiteSettings
from geraft.structures import Structures
from geraft.web import SiteNames, Visits
from geraft_flask.backend_checks import (
    checked_structures,
    needs_structures,
    setting_with_structures,
    settings_with_names,
)
from geraft_flask.settings import check_variables, read_settings, secret_keys_of

NODES = "geraft nodes"
"""Key in app.extensions for the site's FlaskNodes, by their prefixes."""
HAS_SERVED = "geraft has served"
"""Key in app.extensions for whether the site has begun a request. It exists once the site's requests are marked."""

all_nodes: WeakValueDictionary[int, FlaskNode] = WeakValueDictionary()
"""The nodes of all sites of this process, the oldest first."""


class FlaskNode:
    """The node that a site's settings with one prefix describe. Its class is Structures until set_up() names one."""

    def __init__(self, app: Flask, prefix: str = "GERAFT") -> None:
        self.prefix = prefix
        self.config = app.config
        self.is_set_up = False
        self._app = app
        self._names: SiteNames | None = None
        self._make: Callable[[], Any] = Structures
        self._opened = PerProcess(self._open)
        self._early_store = PerProcess(lambda: self._with_options(None))

    def settings(self) -> SiteSettings:
        return read_settings(self.config, self.prefix)

    def store(self) -> Any:
        """Return the replicated object, which is opened at its first use in a process."""
        return self._app.extensions.get(self.prefix.lower(), self._early_store).get()

    def names_in(self, store: Any) -> SiteNames:
        """Return the names of the site's structures. store: the result of store()."""
        names = self._names
        if names is None or names.store is not store:
            checked_structures(store, "a cache, a session or a rate limit")
            names = self._names = SiteNames(store, secret_keys_of(self._app), self.settings().site)
        return names

    def check_site_key(self) -> None:
        """Raise ConfigError if the cluster does not accept the site's key. Models and uploads do not depend on it."""
        has_tasks = "geraft_jobs" in sys.modules and isinstance(self.store(), Structures)
        if has_tasks or self._names is not None or any(settings_with_names(self.config).values()):
            self.names_in(self.store()).check()

    def set_up(self, make: Callable[[], Any], visits: Visits | None) -> PerProcess[Any]:
        """Name the node's class, and return the holder of its object.

        Raises ConfigError if the node is open already, with another class or other settings, or if a setting needs
        structures that the class lacks.
        """
        if isinstance(make, type) or not callable(make):  # a function may need the loaded site, so it runs later
            self._check_features(make)
        opened = self._opened.made()
        if opened is not None:
            _check_unchanged(opened[0], self.settings().of_node(make))
        self._make, self.is_set_up = make, True
        holder = PerProcess(lambda: self._with_options(visits))
        if opened is not None:
            holder.get()  # so that Geraft.stop() finds the object
        return holder

    def _check_features(self, make: Callable[[], Any]) -> None:
        setting = setting_with_structures(self.config, self.settings().directory, self.prefix)
        if setting and is_state_machine(make):
            raise needs_structures(setting)

    def _with_options(self, visits: Visits | None) -> Any:
        settings = self.settings()
        if settings.consistency == OWN_WRITES and self.is_set_up and visits is None:
            raise ConfigError(f"{self.prefix}_CONSISTENCY = {OWN_WRITES!r} must be set before init_app")
        _, store = self._opened.get()
        return with_call_options(settings, store, node_in(store), visits)

    def _open(self) -> tuple[Site, Any]:
        settings = self.settings()
        if settings.directory and not self.is_set_up:
            check_default_class(settings.directory)
        self._check_features(self._make)
        site_keys = mark_site_keys(settings.site or self._app.name, secret_keys_of(self._app))
        store = open_store(settings, self._make, [self._app.root_path], self._is_serving, site_keys)
        return settings.of_node(self._make), store

    def _is_serving(self) -> bool:
        return has_request_context() or bool(self._app.extensions.get(HAS_SERVED))


def _check_unchanged(earlier: Site, site: Site) -> None:
    if changed := [name for name, value in vars(site).items() if value != getattr(earlier, name)]:
        difference = "the class Structures" if "app" in changed else f"other settings ({', '.join(changed)})"
        raise ConfigError(
            f"the site has already opened the node of {earlier.directory} with {difference}: call Geraft(app) or"
            " init_app(app) before the first use of the database or the cache"
        )


def node_of(app: Flask, prefix: str = "GERAFT") -> FlaskNode:
    """Return the site's node for the settings with this prefix, without opening it."""
    nodes: dict[str, FlaskNode] = app.extensions.setdefault(NODES, {})
    if prefix not in nodes:
        check_variables(app.config, prefix)
        node = nodes.setdefault(prefix, FlaskNode(app, prefix))
        all_nodes[id(node)] = node
    return nodes[prefix]


def has_node(app: Flask) -> bool:
    """Return whether the site has the extension with the prefix GERAFT, or the setting GERAFT_DIRECTORY."""
    return "GERAFT" in app.extensions.get(NODES, ()) or bool(read_settings(app.config).directory)


def _loaded_sites() -> Iterator[SiteSettings]:
    for node in list(all_nodes.values()):
        with suppress(ConfigError):  # the site itself reports invalid settings
            yield node.settings()


LOADED_SITES.append(_loaded_sites)
