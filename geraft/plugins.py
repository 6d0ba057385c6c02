"""Plugins: extensions from other packages, found through entry points (docs/toolkit/plugins.md).

An exception of a plugin is logged, and affects neither nodes nor the command line nor other plugins. A plugin is not
imported if it is listed in GERAFT_PLUGINS_OFF, or passed to switch_off().

A plugin should use only documented names of geraft. For a signal that older releases lack, write `getattr(signals,
"snapshot_created", None)`. A signal receiver may write with node.apply. That call blocks until a majority has answered,
so the receiver gets its next signals late.

`geraft --help` describes a plugin's command with the first sentence of its function's docstring, which it reads without
importing the plugin. If the module of the entry point does not define that function with a docstring, the help shows
the description of the package.

A forked child inherits the receivers, and does not call the hooks again. So if gunicorn's master opens the node with
--preload, a signal arrives in the master, and in each worker that has called the node. With the process role "spawn",
the node process calls the hooks too.

`geraft serve` finds the log stores and snapshot repositories of plugins by name. In your own program, pass the log
store to RaftNode and the repository to to_raft_app yourself. geraft.web.readiness runs the health checks of plugins, so
these checks affect the readiness pages of geraft-flask and geraft-django.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from geraft.common.lazy import DelayedInterrupt
from geraft.errors import ConfigError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

GROUP = "geraft.plugins"
"""Entry point group for plugins that connect receivers to geraft.signals. Each entry point is a callable. The first
node that starts in a process calls it without arguments."""
VERBS = "geraft.verbs"
"""Entry point group of click commands, run by `geraft NAME`."""
STORES = "geraft.stores"
"""Entry point group for log stores. Each entry point is a callable that takes a path and returns a RaftStorage. Select
one with `geraft serve --storage NAME`."""
REPOSITORIES = "geraft.repositories"
"""Entry point group for snapshot repositories. Each entry point is a callable that takes a URL and returns a
SnapshotRepository. Select one with `geraft serve --snapshots NAME://...`."""
HEALTH = "geraft.health"
"""Entry point group for health checks. Each entry point is a callable that takes a NodeStatus. It returns the reason
why the node can't serve requests, or "" if the node can."""
PAGES = "geraft.pages"
"""Entry point group for plugin pages. Each entry point is a callable that takes a node and returns a WSGI application.
The node serves that application on its own port, under the path /NAME."""
KINDS = {
    GROUP: "hook",
    VERBS: "verb",
    STORES: "store",
    REPOSITORIES: "repository",
    HEALTH: "health check",
    PAGES: "page",
}

OFF_VARIABLE = "GERAFT_PLUGINS_OFF"
"""Environment variable with comma-separated names of plugins that must not be loaded; "all" switches all off."""


class Plugin(NamedTuple):
    """One installed entry point.

    error: the exception that the plugin raised when it was loaded or called. None if the plugin raised nothing or is
    switched off.
    off: whether it is switched off, and so was not imported.
    package: name and version of its package.
    """

    name: str
    value: str
    error: BaseException | None = None
    off: bool = False
    group: str = GROUP
    package: str = ""


_loaded: dict[tuple[str, str, str], tuple[Plugin, Any]] = {}
"""Loaded plugins with the objects that their entry points refer to, by group, name and value."""
_checks: list[tuple[Plugin, Any]] | None = None
"""Cache of the health check plugins, filled by the first call of complaints(). Load balancers poll every second."""
_off: set[str] = set()
_searched = False


def switch_off(*names: str) -> None:
    """Switch off the named plugins in this process, or all plugins if you pass no names. Call this function before the
    first node starts.

    Has the same effect as the environment variable GERAFT_PLUGINS_OFF.
    """
    _off.update(names or ("all",))


def load_plugins_once() -> None:
    """Call load_plugins, unless it was called before in this process or all plugins are off. Each starting node calls
    this."""
    if not _searched and "all" not in _unwanted():
        load_plugins()


def load_plugins(group: str = GROUP) -> list[Plugin]:
    """Load the plugins of the group in the order of their names. Logs and skips those that fail.

    For the entry point group geraft.plugins, this function also calls each plugin after loading it. Each plugin is
    called only once per process. The first node that starts in a process loads that group automatically.
    """
    global _searched
    if group != GROUP:
        return [plugin for plugin, _ in _load(group)]
    _searched = True  # set before loading, as a plugin may itself start a node
    try:
        return [plugin for plugin, _ in _load(group)]
    except BaseException:  # after Ctrl-C in a notebook, the next node loads the remaining plugins
        _searched = False
        raise


def names(group: str) -> dict[str, str]:
    """Return {plugin name: package} for the plugins of the group that are not switched off. Loads no plugin."""
    return {point.name: _package(point) for point in _wanted_points(group)}


def find(group: str, name: str) -> Any:
    """Return the object that the plugin of this name provides, None if there is no such plugin.

    Raises ConfigError if the plugin can't be loaded.
    """
    for plugin, found in _load(group, name):
        if plugin.error is not None:
            kind = f"the {KINDS[group]} {name} of {plugin.package}"
            raise ConfigError(f"{kind} can't be loaded: {plugin.error!r}") from plugin.error
        return found
    return None


def complaints(status: Any) -> Iterator[str]:
    """Run the health checks of the plugins on this status, and yield each reason why the node can't serve requests."""
    global _checks
    if _checks is None:
        _checks = [(plugin, check) for plugin, check in _load(HEALTH) if check is not None]
    for plugin, check in _checks:
        try:
            complaint = check(status)
        except Exception:
            _log_failure("the health check %s of %s failed and is ignored", plugin.name, plugin.package)
            continue
        if complaint:
            yield f"{plugin.name}: {complaint}"


def _load(group: str, name: str = "") -> Iterator[tuple[Plugin, Any]]:
    """Yield each plugin of the group with its loaded object. The object is None if the plugin failed or is switched
    off.

    name: if given, only plugins of this name are loaded.
    """
    for point in _points(group):
        if name and point.name != name:
            continue
        if _is_off(point):
            yield Plugin(point.name, point.value, off=True, group=group, package=_package(point)), None
            continue
        known = (group, point.name, point.value)
        if known not in _loaded:
            _loaded[known] = _load_one(point)
        yield _loaded[known]


def _load_one(point: EntryPoint) -> tuple[Plugin, Any]:
    plugin = Plugin(point.name, point.value, group=point.group, package=_package(point))
    try:
        with DelayedInterrupt():
            found = point.load()
        _check(point.group, found)
        if point.group == GROUP:
            found()
        return plugin, found
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # foreign code, which may even call sys.exit()
        from geraft.threads.signal_handlers import raise_interrupt

        raise_interrupt(error)
        _log_failure("plugin %s (%s) failed and is skipped", point.name, point.value)
        return plugin._replace(error=error), None


def _check(group: str, found: Any) -> None:
    """Raise TypeError if the object does not fit the group of its entry point."""
    if group == VERBS:
        from click import Command

        if not isinstance(found, Command):
            raise TypeError(f"a verb must be a click command, not {found!r}")
    elif not callable(found):
        raise TypeError(f"a {KINDS.get(group, 'plugin')} must be callable, not {found!r}")


def _log_failure(message: str, *values: object) -> None:
    """Log the message with the current exception."""
    from geraft.common.logs import Logger  # imported here, as `geraft --help` lists plugins without logging

    Logger(__name__).exception(message, *values)


def _points(group: str) -> list[EntryPoint]:
    from importlib.metadata import entry_points  # slow to import, and not needed by clients

    return sorted(entry_points(group=group), key=lambda point: point.name)


def _wanted_points(group: str) -> list[EntryPoint]:
    return [] if "all" in _unwanted() else [point for point in _points(group) if not _is_off(point)]


def _package(point: EntryPoint) -> str:
    return f"{point.dist.name} {point.dist.version}" if point.dist is not None else "an unknown package"


def _is_off(point: EntryPoint) -> bool:
    return not {"all", point.name}.isdisjoint(_unwanted())


def _unwanted() -> set[str]:
    return _off | {*re.split(r"[\s,;'\"]+", os.environ.get(OFF_VARIABLE, ""))}
