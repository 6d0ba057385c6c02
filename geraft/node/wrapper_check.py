"""Refuses a user's wrapper that hides a replicated object from its node. No leader would run the object's commands."""

from __future__ import annotations

from geraft.app import RaftApp
from geraft.common.app_base import optional_attribute
from geraft.errors import ConfigError
from geraft.runtime.extension import extension_of
from geraft.simple import SimpleRaftApp

WRAPPERS_MAX = 8
"""Number of attributes `app` that the check follows. They may form a cycle."""


def check_wrapper(outer: RaftApp) -> None:
    """Raise ConfigError if the app that a node runs hides a user's replicated class behind its attribute `app`."""
    if extension_of(outer).runs_user_code:
        return
    app: object = outer
    wrapper: type = type(outer)
    for _ in range(WRAPPERS_MAX):
        if not isinstance(app, RaftApp | SimpleRaftApp):
            return
        if extension_of(app, outer).runs_user_code:
            raise ConfigError(
                f"{wrapper.__name__} hides the class that it wraps, so the node can't run its commands: forward unknown"
                " attributes with __getattr__ (docs/toolkit/state-machine.md#wrapping-another-state-machine)"
            )
        if wrapper.__module__.startswith("geraft."):
            wrapper = type(app)
        app = optional_attribute(app, "app")
