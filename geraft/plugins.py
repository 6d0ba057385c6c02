"""What other packages add to geraft, by entry points of the groups that KINDS names. docs/plugins.md shows how.

Whatever goes wrong in a plugin, when it is loaded or later, is logged and harms neither a node, nor the command line,
nor another plugin. GERAFT_PLUGINS_OFF and switch_off name those to leave out; they are not even imported.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from geraft.common.lazy import Uninterrupted
from geraft.errors import ConfigError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

GROUP = "geraft.plugins"
"""Callables without arguments, which connect receivers to geraft.signals. The first node of a process calls them."""
VERBS = "geraft.verbs"
"""click commands: geraft NAME."""
STORES = "geraft.stores"
"""Callables that make a RaftStorage of a path: geraft serve --storage NAME."""
REPOSITORIES = "geraft.repositories"
"""Callables that make a SnapshotRepository of a URL: geraft serve --snapshots NAME://..."""
HEALTH = "geraft.health"
"""Callables that are given a node's NodeStatus, and say in a sentence why it can't serve; "" if it can."""
PAGES = "geraft.node.plugin_pages"
"""Callables that are given a node, and make a WSGI application, which its port serves below /NAME."""
KINDS = {
    GROUP: "hook",
    VERBS: "verb",
    STORES: "store",
    REPOSITORIES: "repository",
    HEALTH: "health check",
    PAGES: "page",
}

OFF_VARIABLE = "GERAFT_PLUGINS_OFF"
"""Environment variable with names of plugins, separated by commas, that are not loaded; "all" for none at all."""


class Plugin(NamedTuple):
    """One entry point that was found. error: what it raised when it was loaded or called, None if it works or is off.
    off: it was switched off, and not even imported. package: its name and version."""

    name: str
    value: str
    error: BaseException | None = None
    off: bool = False
    group: str = GROUP
    package: str = ""


_loaded: dict[tuple[str, str, str], tuple[Plugin, Any]] = {}
"""Each with what its entry point stands for."""
_checks: list[tuple[Plugin, Any]] | None = None
"""The health checks, once somebody has asked for them: balancers ask each second."""
_off: set[str] = set()
_searched = False


def switch_off(*names: str) -> None:
    """Load none of these plugins in this process, without names none at all: to be called before its first node starts.

    It does in the program what GERAFT_PLUGINS_OFF does from outside.
    """
    _off.update(names or ("all",))


def load_plugins_once() -> None:
    """What each node calls that starts: load_plugins, if this process wants any and has not looked for them yet."""
    if not _searched and "all" not in _unwanted():
        load_plugins()


def load_plugins(group: str = GROUP) -> list[Plugin]:
    """Load each plugin of the group, in the order of their names; one that fails is logged and skipped.

    Those of geraft.plugins are called, too, once in a process, however often this is. The first node that starts in a
    process does this by itself.
    """
    global _searched
    if group != GROUP:
        return [plugin for plugin, _ in _load(group)]
    _searched = True  # now, as a plugin may start a node itself
    try:
        return [plugin for plugin, _ in _load(group)]
    except BaseException:  # Ctrl-C, after which a notebook goes on: the next node has the rest
        _searched = False
        raise


def names(group: str) -> dict[str, str]:
    """The plugins of the group that are not switched off, each with its package. Loads none."""
    if "all" in _unwanted():
        return {}
    return {point.name: _package(point) for point in _points(group) if not _is_off(point)}


def find(group: str, name: str) -> Any:
    """What the plugin of this name offers; None if there is none. Raises ConfigError if it fails."""
    for plugin, found in _load(group, name):
        if plugin.error is not None:
            kind = f"the {KINDS[group]} {name} of {plugin.package}"
            raise ConfigError(f"{kind} can't be loaded: {plugin.error!r}") from plugin.error
        return found
    return None


def complaints(status: Any) -> Iterator[str]:
    """Why a node of this status can't serve, by the health checks of plugins."""
    global _checks
    if _checks is None:
        _checks = [(plugin, check) for plugin, check in _load(HEALTH) if check is not None]
    for plugin, check in _checks:
        try:
            complaint = check(status)
        except Exception:
            _log_failure("the health check %s of %s failed, and counts for nothing", plugin.name, plugin.package)
            continue
        if complaint:
            yield f"{plugin.name}: {complaint}"


def _load(group: str, name: str = "") -> Iterator[tuple[Plugin, Any]]:
    """All plugins of the group, or those of that name, with what they offer: None if they failed or are off."""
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
        with Uninterrupted():
            found = point.load()
        _check(point.group, found)
        if point.group == GROUP:
            found()
        return plugin, found
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # somebody else's code: it may even call sys.exit()
        from geraft.threads.signal_handlers import passed_signal_handler

        if passed_signal_handler(error):
            raise  # it is for the process, and no fault of the plugin
        _log_failure("plugin %s (%s) failed and is left out", point.name, point.value)
        return plugin._replace(error=error), None


def _check(group: str, found: Any) -> None:
    """Raises TypeError for what can't be what its group stands for."""
    if group == VERBS:
        from click import Command

        if not isinstance(found, Command):
            raise TypeError(f"a verb must be a click command, not {found!r}")
    elif not callable(found):
        raise TypeError(f"a {KINDS.get(group, 'plugin')} must be callable, not {found!r}")


def _log_failure(sentence: str, *values: object) -> None:
    """Log it, with the exception that is being handled."""
    from geraft.common.logs import Logger  # a list of verbs needs none

    Logger(__name__).exception(sentence, *values)


def _points(group: str) -> list[EntryPoint]:
    from importlib.metadata import entry_points  # as slow to import as much of geraft, and a client needs none

    return sorted(entry_points(group=group), key=lambda point: point.name)


def _package(point: EntryPoint) -> str:
    return f"{point.dist.name} {point.dist.version}" if point.dist is not None else "an unknown package"


def _is_off(point: EntryPoint) -> bool:
    return not {"all", point.name}.isdisjoint(_unwanted())


def _unwanted() -> set[str]:
    return _off | {name.strip() for name in os.environ.get(OFF_VARIABLE, "").split(",")}
