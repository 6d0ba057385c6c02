"""Gives tasks in a worker the context of Flask or Django that a request would have. Neither framework is required."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from geraft.errors import ConfigError


def set_up_django() -> None:
    """Load the apps of Django if DJANGO_SETTINGS_MODULE is set. Call it before modules with tasks are imported."""
    if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django") is not None:
        import django

        if not _is_django_ready():
            django.setup()


def flask_app_in(modules: Iterable[ModuleType]) -> Any:
    """Return the current app of Flask, else the only one among the globals of the modules, else None."""
    flask = sys.modules.get("flask")
    if flask is None:
        return None
    if flask.has_app_context():  # under `flask geraft worker`
        return flask.current_app._get_current_object()
    # type() leaves proxies and lazy objects alone, which isinstance would evaluate.
    apps = {one for module in modules for one in vars(module).values() if issubclass(type(one), flask.Flask)}
    return apps.pop() if len(apps) == 1 else None


def flask_app_of(given: Any) -> Any:
    """Return the given Flask app, or call the given factory to create it. Raises ConfigError."""
    app = given if hasattr(given, "app_context") else given()
    if not hasattr(app, "app_context"):
        raise ConfigError(f"--app must name a Flask app or its factory, but the result is a {type(app).__name__}")
    return app


@contextmanager
def application_context(flask_app: Any) -> Iterator[None]:
    """Push a new context of the Flask app, if there is one, and close Django's old connections before and after."""
    with ExitStack() as stack:
        if _is_django_ready():
            from django.db import close_old_connections, reset_queries

            reset_queries()
            close_old_connections()
            stack.callback(close_old_connections)
        if flask_app is not None:
            stack.enter_context(flask_app.app_context())
        yield


def _is_django_ready() -> bool:
    module = sys.modules.get("django.apps")
    return module is not None and bool(module.apps.ready)
