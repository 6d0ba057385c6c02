"""The setting GERAFT: arguments of geraft.open, and the class of the cluster's object."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from geraft.config import Config, typed, typed_path
from geraft.errors import ConfigError
from geraft.names import checked_addresses
from geraft.sites import HiddenText, Site, members_in

EXAMPLE = 'GERAFT = {"DIRECTORY": BASE_DIR / "n1"}'

NODE_KEYS = (
    *("DIRECTORY", "ID", "MEMBERS", "JOIN", "LISTEN", "ADVERTISE", "SECRET", "TLS_DIR", "INSECURE", "CONFIG", "ROLE"),
    "OPEN_TIMEOUT_SECONDS",
)
"""Keys for the fields of Site, which have the same names in lower case and without OPEN_."""
OPTIONS = {"TIMEOUT_SECONDS": "timeout_seconds", "CONSISTENCY": "consistency", "EXACTLY_ONCE": "exactly_once"}
"""Parameters of with_options, which apply to all calls, by key."""
OWN_WRITES = "own_writes"
"""A value of CONSISTENCY: this node answers reads, once it has applied the visitor's earlier writes."""
KEYS = (*NODE_KEYS, *OPTIONS, "APP", "SITE")
CHOICES: dict[str, tuple[Any, ...]] = {
    "CONSISTENCY": ("linearizable", "lease", "stale", OWN_WRITES),
    "ROLE": ("", "own", "attach"),
    "INSECURE": (True, False),
    "EXACTLY_ONCE": (True, False),
}
"""Allowed values of some keys. The text "0", as an environment variable has it, would otherwise count as true."""
SECONDS_MAX = 1e8


def refusal_of(key: str, value: Any) -> str:
    """Return what the value must be; "" if it is valid, or if the node checks it itself."""
    if value is None:
        return ""
    if key in CHOICES and not any(type(value) is type(one) and value == one for one in CHOICES[key]):
        return f"{key} must be one of {', '.join(repr(one) for one in CHOICES[key])}, not {value!r}"
    if key == "SECRET" and value and not isinstance(value, str):
        return "SECRET must be text from `geraft secret`"
    if key == "SITE" and not isinstance(value, str):
        return f"SITE must be the name of this site among those of the cluster, not {value!r}"
    if key.endswith("_SECONDS") and not (type(value) in (int, float) and 0 < value <= SECONDS_MAX):
        return f"{key} must be a number of seconds above 0, not {value!r}"
    return ""


def read_settings() -> dict[str, Any]:
    """Return the checked setting. Raises ImproperlyConfigured, whose message says what to do."""
    given = _with_hidden_secret(getattr(settings, "GERAFT", None))
    if not given:
        raise ImproperlyConfigured(f"GERAFT must be a dict in your settings, as {EXAMPLE}")
    for key in given:
        if key not in KEYS:
            near = get_close_matches(str(key).upper(), KEYS, 1)
            hint = f": did you mean {near[0]}?" if near else f"; there are {', '.join(KEYS)}"
            raise ImproperlyConfigured(f"GERAFT has no key {key!r}{hint}")
        if refusal := refusal_of(key, given[key]):
            raise ImproperlyConfigured(f"GERAFT: {refusal}")
    given = {**given, **{key: _path_in(key, given[key]) for key in ("DIRECTORY", "TLS_DIR") if given.get(key)}}
    directory = given.get("DIRECTORY")
    if not isinstance(directory, str | os.PathLike) or not os.path.isabs(directory):
        raise ImproperlyConfigured(
            f"GERAFT: DIRECTORY must be an absolute path, as in {EXAMPLE}, and not {directory!r}: a script that is"
            " started elsewhere would open another one"
        )
    members = given.get("MEMBERS") or {}
    if isinstance(members, str):
        try:
            members = given["MEMBERS"] = members_in(typed(members))
        except ConfigError as error:
            raise ImproperlyConfigured(f"GERAFT: MEMBERS: {error}") from None
    if not isinstance(members, Mapping):
        raise ImproperlyConfigured(
            f'GERAFT: MEMBERS must be a dict of addresses by name, or text as "n1=host:port,...", not {members!r}'
        )
    if members and given.get("ID") and given["ID"] not in members:
        raise ImproperlyConfigured(
            f"GERAFT: the node {given['ID']!r} is none of MEMBERS, the first members of a new cluster. To join a"
            ' running one, set "JOIN": ["host:port"] in place of MEMBERS'
        )
    return given


def _with_hidden_secret(given: Any) -> dict[str, Any]:
    """Return a copy of the setting for local variables, which the debug page shows; {} if it is no dict.

    The value of a misspelled key is hidden too.
    """
    if not isinstance(given, Mapping):
        return {}
    found = dict(given)
    for key, value in given.items():
        if value and (key == "SECRET" or key not in KEYS):
            found[key] = HiddenText(value) if isinstance(value, str) else type(value)
    return found


def _path_in(key: str, value: Any) -> Any:
    """Clean a path from an environment variable, which may have quotes, ~, or the carriage return of Windows."""
    try:
        return typed_path(value) if isinstance(value, str) else value
    except ValueError as error:
        raise ImproperlyConfigured(f"GERAFT: {key}: {error}") from None


def site_of(given: Mapping[str, Any]) -> Site:
    """Return the settings of the node. Raises ImproperlyConfigured and ConfigError."""
    found = {key.removeprefix("OPEN_").lower(): given[key] for key in NODE_KEYS if given.get(key)}
    if isinstance(found.get("config"), Mapping):
        found["config"] = Config.of(found["config"])
    if "join" in found:
        found["join"] = checked_addresses(found["join"], "JOIN")
    found["directory"] = os.fspath(found["directory"])
    return Site(app=app_of(given), setting_format='GERAFT["{}"]', **found)


def app_of(given: Mapping[str, Any]) -> Callable[[], Any]:
    """Return the class of the cluster's object, or a function that creates it: APP, by default Structures.

    Raises ImproperlyConfigured if it can't be found.
    """
    from geraft.structures import Structures

    app = given.get("APP") or Structures
    if isinstance(app, str):
        try:
            app = import_string(app)
        except ImportError as error:
            raise ImproperlyConfigured(f"GERAFT: APP {given['APP']!r} can't be imported: {error}") from error
    if not callable(app):
        raise ImproperlyConfigured(f"GERAFT: APP must be a class, or the path of one, not {app!r}")
    made: Callable[[], Any] = app
    return made
