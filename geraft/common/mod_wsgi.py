"""Detects that Apache's mod_wsgi runs the site in a subinterpreter, as it does by default. Prints a warning, and
rejects the features that would hang there.

C extensions that call back into Python assume the main interpreter, so gRPC and APSW deadlock in another one. A site
that needs neither, such as one with only caches and sessions, serves its pages there.
"""

from __future__ import annotations

import sys

from geraft.errors import ConfigError

REMEDY = "add `WSGIApplicationGroup %{GLOBAL}` to Apache's configuration, and give each site its own WSGIDaemonProcess"


def _is_in_subinterpreter() -> bool:
    return bool(getattr(sys.modules.get("mod_wsgi"), "application_group", ""))


def check_main_interpreter(part: str) -> None:
    """Raise ConfigError in a subinterpreter, where this part would hang."""
    if _is_in_subinterpreter():
        raise ConfigError(f"mod_wsgi runs this site in a subinterpreter, where {part} would hang: {REMEDY}")


def warn_in_subinterpreter() -> None:
    """Name the remedy on stderr, which reaches Apache's log however the site has configured logging."""
    if _is_in_subinterpreter():
        sys.stderr.write(
            "geraft: mod_wsgi runs this site in a subinterpreter, where databases, transfers of snapshots and an"
            f" orderly stop do not work: {REMEDY}\n"
        )
