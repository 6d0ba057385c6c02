"""Warns about environment variables whose names resemble a setting.

Such a variable is no error, because sites, plugins and container platforms define variables with the same prefix.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from difflib import get_close_matches

from geraft.common.logs import Logger
from geraft.names import printable
from geraft.sites import SETTING_NAMES

log = Logger(__name__)

KNOWN_NAMES = (
    *SETTING_NAMES,
    *("SECRET_FILE", "PLAIN", "SEEDS", "ACCEPT_EDITS", "LEAVE_OUT", "PLUGINS_OFF"),
    *("PROMETHEUS_PORT", "PROMETHEUS_ADDRESS", "AUDIT_DB", "AUDIT_DAYS", "AUDIT_ROWS", "AUDIT_FILE", "WEB_HOSTS"),
)
"""All variables of geraft and its plugins, without their prefix."""
SIMILARITY_MIN = 0.72
"""The ratio of difflib from which two names are alike. A short word with two swapped letters reaches 0.75."""
ABBREVIATION_LETTERS_MIN = 3

_reported: set[str] = set()


def warn_of_misspelt_variables(given: Collection[str] = (), prefix: str = "GERAFT") -> None:
    """Log one warning for each such variable in the life of this process.

    given: the settings that have a value in the program, which may have taken it from a variable of any name.
    """
    for variable in list(os.environ):
        if variable in _reported or not variable.upper().startswith(f"{prefix.upper()}_"):
            continue
        name = _intended_name(variable[len(prefix) + 1 :].upper())
        if name and name not in given and variable != f"{prefix}_{name}":
            _reported.add(variable)
            log.warning("geraft ignores the variable %s: did you mean %s_%s?", printable(variable), prefix, name)


def _intended_name(typed: str) -> str:
    """Return the known name that the typed name equals, abbreviates or resembles; else ""."""
    if typed in KNOWN_NAMES:
        return typed
    longer = [name for name in KNOWN_NAMES if name.startswith(typed) and len(typed) >= ABBREVIATION_LETTERS_MIN]
    return next(iter(longer or get_close_matches(typed, KNOWN_NAMES, 1, SIMILARITY_MIN)), "")
