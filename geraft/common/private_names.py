"""Private and undocumented names of gevent, gunicorn and uvicorn, which any release of these packages may drop.

Without such a name, geraft logs one warning and goes on. The argument `effect` describes what then stops working.
"""

from __future__ import annotations

from pkgutil import resolve_name
from typing import Any

from geraft.common.logs import Logger

log = Logger(__name__)

_reported: set[str] = set()


def find_private(name: str, effect: str) -> Any:
    """Return the object with a name such as "module:Class.method" or "module:". If it is missing, report that and
    return None."""
    try:
        return resolve_name(name)
    except ImportError, AttributeError:
        report_missing(name.replace(":", ".").rstrip("."), effect)
        return None


def report_missing(name: str, effect: str) -> None:
    """Log a warning, once for each name. The name is a dotted path that begins with its package."""
    if name not in _reported:
        _reported.add(name)
        package = name.partition(".")[0]
        log.warning("%s is missing, so %s: upgrade geraft, or install an earlier %s", name, effect, package)
