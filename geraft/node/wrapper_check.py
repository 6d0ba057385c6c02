"""Warns if a user's wrapper hides a replicated object from its node. The node then does not check the replay of the log
at its start, so an edit of the object's class could change stored data unnoticed."""

from __future__ import annotations

from geraft.app import RaftApp
from geraft.common.app_base import optional_attribute
from geraft.common.logs import Logger
from geraft.runtime.extension import extension_of
from geraft.simple import SimpleRaftApp

log = Logger(__name__)

WRAPPERS_MAX = 8
"""Number of attributes `app` that the check follows. They may form a cycle."""


def warn_about_wrapper(outer: RaftApp) -> None:
    """Log a warning if the app that a node runs hides an editable app behind its attribute `app`."""
    app: object = outer
    wrapper: type = type(outer)
    for _ in range(WRAPPERS_MAX):
        if not isinstance(app, RaftApp | SimpleRaftApp):
            return
        if wrapper.__module__.startswith("geraft."):
            wrapper = type(app)
        if extension_of(app, outer).is_hidden:
            log.warning(
                "%s hides the class that it wraps, so the node checks no replay, and an edit of that class can change"
                " stored data unnoticed. Give the wrapper no attribute `app` of its own, and forward unknown"
                " attributes with __getattr__ (docs/toolkit/state-machine.md#wrapping-another-state-machine)",
                wrapper.__name__,
            )
            return
        app = optional_attribute(app, "app")
