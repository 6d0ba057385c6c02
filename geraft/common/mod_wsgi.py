"""Rejects the subinterpreters of mod_wsgi, which are its default."""

from __future__ import annotations

import sys

from geraft.errors import ConfigError


def check_main_interpreter() -> None:
    """Raise ConfigError in a subinterpreter of mod_wsgi.

    C extensions that call back into Python assume the main interpreter. In another one, gRPC and the queries of
    databases deadlock, and the process hangs at its exit. The import of geraft makes this check, because Apache logs an
    error of the site's import however the site has configured logging.
    """
    group = getattr(sys.modules.get("mod_wsgi"), "application_group", "")
    if group:
        raise ConfigError(
            f"mod_wsgi runs this site in the subinterpreter {group!r}, where geraft would hang: add"
            " `WSGIApplicationGroup %{GLOBAL}` to Apache's configuration, and give each site its own WSGIDaemonProcess"
        )
