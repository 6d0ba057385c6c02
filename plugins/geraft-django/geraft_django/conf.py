"""The setting GERAFT: arguments of geraft.open, and the class of the cluster's object."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from typing import Any, cast

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from geraft.common.urls import with_safe_repr
from geraft.errors import ConfigError
from geraft.settings.reader import read_site_settings, site_variables
from geraft.sites import SETTING_NAMES, HiddenText, Site, SiteSettings

SETTING_FORMAT = 'GERAFT["{}"]'
KEYS = (*SETTING_NAMES, "APP", "REAL_CLUSTER_IN_TESTS")
"""The keys of the dict GERAFT. Besides the site settings, it has these two, which have no environment variables:

- APP: The class of the replicated object or state machine, a function that creates it, or the dotted path of either,
  such as "shop.state.Shop". The default class holds the site's databases and caches. If you still need those, derive
  your class from Structures, and keep the name of the existing data (docs/data/structures.md#your-own-commands).
  Default: `Structures`.
- REAL_CLUSTER_IN_TESTS: With True, the site's tests use the cluster of DIRECTORY instead of one in memory, for
  everything but models. Default: False.
"""
ALTERNATIVES = {"MEMBERS": "JOIN", "JOIN": "MEMBERS", "TLS_DIR": "SECRET"}


def read_settings() -> SiteSettings:
    """Return the checked setting GERAFT, completed by the variables GERAFT_* of the environment.

    Raises ImproperlyConfigured, whose message says what to do.
    """
    given = _with_hidden_secret(getattr(settings, "GERAFT", None))
    if not isinstance(getattr(settings, "GERAFT", {}), Mapping):
        raise ImproperlyConfigured('GERAFT must be a dict in your settings, as in GERAFT = {"ROLE": "spawn"}')
    for key in given:
        if key not in KEYS:
            near = get_close_matches(str(key).upper(), KEYS, 1)
            hint = f": did you mean {near[0]}?" if near else f"; there are {', '.join(KEYS)}"
            raise ImproperlyConfigured(f"GERAFT has no key {key!r}{hint}")
    has_real_cluster_in_tests()
    try:
        return read_site_settings(_values_in_code(given), SETTING_FORMAT)
    except ConfigError as error:
        raise ImproperlyConfigured(str(error)) from None


def has_real_cluster_in_tests() -> bool:
    """Return GERAFT["REAL_CLUSTER_IN_TESTS"]. Raises ImproperlyConfigured unless it is a boolean."""
    is_real = _with_hidden_secret(getattr(settings, "GERAFT", None)).get("REAL_CLUSTER_IN_TESTS", False)
    if not isinstance(is_real, bool):
        raise ImproperlyConfigured(f'GERAFT["REAL_CLUSTER_IN_TESTS"] must be True or False, not {is_real!r}')
    return is_real


def code_directories() -> list[str | os.PathLike[str]]:
    """Return BASE_DIR and the directory of the settings module, or of the URLs of a site in one file."""
    module = settings.SETTINGS_MODULE or getattr(settings, "ROOT_URLCONF", "")
    file = getattr(sys.modules.get(module), "__file__", None)
    found = getattr(settings, "BASE_DIR", None), file and os.path.dirname(file)
    return [one for one in found if isinstance(one, str | os.PathLike)]


variables = site_variables


def is_overridden(name: str) -> bool:
    """Return whether the setting GERAFT has a value for this key, or for the key that excludes it."""
    return name in _values_in_code(_with_hidden_secret(getattr(settings, "GERAFT", None)))


def _values_in_code(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of the setting GERAFT that hide a variable. A key that another key excludes gets None."""
    values = {name: value for name, value in given.items() if value not in (None, "")}
    return {name: None for name, other in ALTERNATIVES.items() if other in values} | values


def loaded_sites() -> list[SiteSettings]:
    """Return the settings for a URL that names the site's directory. The site itself reports invalid settings."""
    try:
        return [read_settings()]
    except ImproperlyConfigured:
        return []


def is_site_directory(directory: str) -> bool:
    """Return whether the path leads to the site's data directory."""
    own = [os.path.realpath(site.directory) for site in loaded_sites() if site.directory]
    return bool(directory) and os.path.realpath(directory) in own


def _with_hidden_secret(given: Any) -> dict[str, Any]:
    """Return a copy of the setting GERAFT with its secret hidden; {} if the setting is not a dict.

    The copy is safe to keep in local variables, which Django's debug page shows. Values of unknown keys are hidden too,
    because such a key may be a misspelling of SECRET.
    """
    if not isinstance(given, Mapping):
        return {}
    if type(given) is dict and "BACKUP_URL" in given:  # The debug page and the mails to ADMINS list the setting itself.
        given["BACKUP_URL"] = with_safe_repr(given["BACKUP_URL"])
    found = dict(given)
    for key, value in given.items():
        if value and (key == "SECRET" or key not in KEYS):
            found[key] = HiddenText(value) if isinstance(value, str) else type(value)
    return found


def site_of(given: SiteSettings) -> Site:
    """Return the settings of the node. Raises ImproperlyConfigured."""
    return given.of_node(read_app())


def read_app() -> Callable[[], Any]:
    """Return the class of the cluster's replicated object or state machine, or a function that creates it.

    The value comes from GERAFT["APP"], and is Structures by default. Raises ImproperlyConfigured if it can't be found.
    """
    from geraft import RaftApp, SimpleRaftApp
    from geraft.structures import Structures

    app = getattr(settings, "GERAFT", {}).get("APP") or Structures
    if isinstance(app, str):
        try:
            app = import_string(app)
        except ImportError as error:
            raise ImproperlyConfigured(f"GERAFT: APP {app!r} can't be imported: {error}") from error
    if not callable(app) and not isinstance(app, SimpleRaftApp | RaftApp):
        raise ImproperlyConfigured(f"GERAFT: APP must be a class, or the path of one, not {app!r}")
    return cast(Callable[[], Any], app)
