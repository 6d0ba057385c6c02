"""Reads the settings of a site, for Django, Flask, database URLs, broker URLs and the command line."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from geraft.common.urls import with_safe_repr
from geraft.sites import SETTING_NAMES, SiteSettings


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
    return SiteSettings.read({**inherited, **given}, setting_format or variable_format)
