"""Creates the app for a node from the factory that a user passes, and the object for its caller."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from geraft.app import DiskRaftApp, RaftApp, handle_class
from geraft.common.app_base import optional_attribute
from geraft.errors import ConfigError
from geraft.objects.replicated import ReplicatedObject, make_stand_in
from geraft.runtime.extension import extension_of
from geraft.simple import SimpleRaftApp

if TYPE_CHECKING:
    from geraft.node.opened_node import OpenedNode


def app_from_factory(factory: Callable[[], Any] | RaftApp | SimpleRaftApp) -> Any:
    """Call the factory, and return the app. For a replicated object, that is the app that runs it.

    A site may have an app in place of its factory. That app is returned unchanged.
    """
    if isinstance(factory, RaftApp | SimpleRaftApp):
        return factory
    handle = handle_class(factory)
    if handle is not None:
        return handle.make_app()
    made = factory()
    if not isinstance(made, ReplicatedObject):
        return made
    from geraft.objects.app import ObjectApp

    return ObjectApp(factory)


def object_class_of(app: object) -> type[ReplicatedObject] | None:
    """Return the class of the replicated object that a result of app_from_factory runs; None for any other app."""
    kind = optional_attribute(app, "kind")  # a user's own app may use this name for anything
    return kind if isinstance(kind, type) and issubclass(kind, ReplicatedObject) else None


def open_empty(app: RaftApp) -> Callable[[], None]:
    """Open an app for use outside of a node, and return a function that closes it. Only an app that keeps its state
    on disk is actually opened.

    Raises ConfigError if the app's files hold the state of a node, which would be lost.
    """
    if not isinstance(app, DiskRaftApp):
        return extension_of(app).on_stop
    if not app.durable_snapshots:
        app.keep_beside("")  # as for a log in memory
    if app.open():
        app.close()
        raise ConfigError(
            f"the {type(app).__name__} found the state of a node, which must not be changed outside of that node: pass"
            " a factory that creates the app with new, empty storage"
        )
    return app.close


def object_on_node(node: OpenedNode, kind: type[ReplicatedObject]) -> ReplicatedObject:
    """Return a proxy for the node's replicated object, which has the class `kind`. Leaving a `with` block on the
    proxy stops the node."""
    from geraft.objects.link import ClusterLink

    made: ReplicatedObject = make_stand_in(kind, ClusterLink.to(node, kind, owned=True))
    return made
