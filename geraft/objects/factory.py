"""From the factory that a user gives to an app for a node, and from the node to the object."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from geraft.app import DiskRaftApp, RaftApp, handle_class
from geraft.errors import ConfigError
from geraft.objects.replicated import ReplicatedObject, stand_in

if TYPE_CHECKING:
    from geraft.node.opened_node import OpenedNode


def app_of(factory: Callable[[], Any]) -> Any:
    """What the factory makes; if that is a replicated object, the app that runs it."""
    handle = handle_class(factory)
    if handle is not None:
        return handle.make_app()
    made = factory()
    if not isinstance(made, ReplicatedObject):
        return made
    from geraft.objects.app import ObjectApp

    return ObjectApp(factory)


def open_anew(app: RaftApp) -> Callable[[], None]:
    """Open an app that no node runs, if it has its state on a disk of its own; gives what closes it.

    Raises ConfigError for one that finds the state of a node there, which would be lost.
    """
    if not isinstance(app, DiskRaftApp):
        return lambda: None
    if app.open():
        app.close()
        raise ConfigError(
            f"the {type(app).__name__} found the state of a node, and nothing else may be done to that: give a factory"
            " that makes it in an empty place"
        )
    return app.close


def object_of(node: OpenedNode, kind: type[ReplicatedObject]) -> ReplicatedObject:
    """The object of this class that the node holds. At the end of a with block over it the node stops."""
    from geraft.objects.link import Link

    made: ReplicatedObject = stand_in(kind, Link.to(node, kind, owned=True))
    return made
