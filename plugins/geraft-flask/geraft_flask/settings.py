"""Settings of the extension, from app.config or else from the environment."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from geraft.errors import ConfigError
from geraft.sites import SETTING_NAMES, HiddenText, SiteSettings


def read_settings(config: Mapping[str, Any], prefix: str = "GERAFT") -> SiteSettings:
    """Read the settings. Raises ConfigError, which names the setting and the valid values."""
    names = {f"{prefix}_{name}": name for name in SETTING_NAMES}
    for setting in config:
        if setting.startswith(f"{prefix}_") and prefix + setting.removeprefix(prefix).upper() not in names:
            raise ConfigError(f"there is no setting {setting}; there are {', '.join(names)}")
    values = {name: config.get(setting, os.environ.get(setting)) for setting, name in names.items()}
    if isinstance(values["SECRET"], str):
        values["SECRET"] = HiddenText(values["SECRET"])
    if values["MEMBERS"] not in (None, "") and not values["MEMBERS"]:
        # With a computed list that came out empty, each machine would found a cluster of its own.
        raise ConfigError(f"{prefix}_MEMBERS: the list of members is empty. For a single machine, omit the setting")
    settings = SiteSettings.read(values, f"{prefix}_{{}}")
    if settings.directory and settings.join and not (settings.listen or settings.advertise):
        raise ConfigError(f"{prefix}_JOIN needs {prefix}_LISTEN, too: the address at which the others reach this node")
    return settings
