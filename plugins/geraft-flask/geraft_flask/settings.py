"""Settings of the extension, from app.config or else from the environment.

Other Flask extensions keep their data in geraft if app.config has these keys:

- SQLALCHEMY_DATABASE_URI: For Flask-SQLAlchemy, set it to "sqlite+geraft://", with optional URL parameters.
- CACHE_TYPE: For Flask-Caching, set it to "geraft_flask.cache.flask_caching".
- SESSION_TYPE: For Flask-Session, set it to "cachelib".
- SESSION_CACHELIB: For Flask-Session, also set this key to GeraftCache("sessions").
- RATELIMIT_STORAGE_URI: For Flask-Limiter, set it to "geraft://".
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from flask import Flask

from geraft.errors import ConfigError
from geraft.settings.misspelt import warn_of_misspelt_variables
from geraft.settings.reader import read_site_settings
from geraft.sites import SETTING_NAMES, HiddenText, SiteSettings


def read_settings(config: Mapping[str, Any], prefix: str = "GERAFT") -> SiteSettings:
    """Read the settings. Raises ConfigError, which names the setting and the valid values."""
    names = {f"{prefix}_{name}": name for name in SETTING_NAMES}
    for setting in config:
        if setting.startswith(f"{prefix}_") and prefix + setting.removeprefix(prefix).upper() not in names:
            raise ConfigError(f"there is no setting {setting}; there are {', '.join(names)}")
    values = {name: config[setting] for setting, name in names.items() if setting in config}
    values.setdefault("SECRET", os.environ.get(f"{prefix}_SECRET"))  # a node reads only the default prefix
    if isinstance(values["SECRET"], str):
        values["SECRET"] = HiddenText(values["SECRET"])
    if values.get("MEMBERS") not in (None, "") and not values["MEMBERS"]:
        # With a computed list that came out empty, each machine would found a cluster of its own.
        raise ConfigError(f"{prefix}_MEMBERS: the list of members is empty. For a single machine, omit the setting")
    settings = read_site_settings(values, prefix=prefix)
    if settings.directory and settings.join and not (settings.listen or settings.advertise):
        raise ConfigError(f"{prefix}_JOIN needs {prefix}_LISTEN, too: the address at which the others reach this node")
    return settings


def check_variables(config: Mapping[str, Any], prefix: str) -> None:
    """Warn about misspelt variables in the environment."""
    warn_of_misspelt_variables([name for name in SETTING_NAMES if config.get(f"{prefix}_{name}")], prefix)


def secret_keys_of(app: Flask) -> list[str | bytes]:
    """Return the site's secret keys: SECRET_KEY first, then the earlier keys in SECRET_KEY_FALLBACKS."""
    return [key for key in (app.secret_key, *(app.config.get("SECRET_KEY_FALLBACKS") or ())) if key]
