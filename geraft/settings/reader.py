"""Reads the settings of a site, for Django, Flask, database URLs, broker URLs and the command line."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import cache
from typing import Any

from geraft.common.environment import QUOTES, typed
from geraft.common.logs import Logger
from geraft.common.urls import with_safe_repr
from geraft.sites import SETTING_NAMES, SiteSettings

log = Logger(__name__)


def site_variables(prefix: str = "GERAFT") -> dict[str, str]:
    """Return the settings in the environment, by their names. Nodes and clients read the secret there themselves."""
    found = {name: os.environ.get(f"{prefix}_{name}", "") for name in SETTING_NAMES if name != "SECRET"}
    return {name: with_safe_repr(text) for name, text in found.items() if text}


def read_site_settings(given: Mapping[str, Any], setting_format: str = "", prefix: str = "GERAFT") -> SiteSettings:
    """Return the checked settings. Raises ConfigError, which names the wrong setting or variable.

    given: the values in the program, by the names in SETTING_NAMES. Each hides its variable, even if it is empty.
    setting_format: turns such a name into its form in the program, if that differs from the name of its variable.
    prefix: the prefix of the variables.
    """
    variable_format = f"{prefix}_{{}}"
    inherited = {name: text for name, text in site_variables(prefix).items() if name not in given}
    if setting_format:
        SiteSettings.read(inherited, variable_format)  # so that an error names the variable
    settings = SiteSettings.read({**inherited, **given}, setting_format or variable_format)
    if settings.site:
        name_format = setting_format if setting_format and "SITE" in given else variable_format
        _warn_of_untrimmed_site(name_format.format("SITE"), settings.site)
    return settings


@cache  # Settings are read many times, and one warning is enough.
def _warn_of_untrimmed_site(setting: str, site: str) -> None:
    """Warn if the name has what environment files leave around a value. It names stored data, so it is not trimmed."""
    if site != typed(site) or {site[0], site[-1]} & set("".join(QUOTES)):
        log.warning(
            "%s is <%s>, and its quotes, spaces or line end are part of the site's name. Use exactly this text on all"
            " machines. Remove them only if the site has no data yet, because another name has other data",
            setting,
            site,
        )
