"""Settings of the extension, from app.config or else from the environment."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from geraft import Config
from geraft.config import typed, typed_number, typed_path
from geraft.errors import ConfigError
from geraft.names import checked_addresses, checked_members
from geraft.sites import HiddenText, Site

OWN_WRITES = "own_writes"
AS_TYPED = ("directory", "tls_dir", "id", "site", "secret")
"""Settings whose text must not be changed, because it is checked elsewhere or names stored data."""
CONSISTENCIES = ("linearizable", "lease", "stale", OWN_WRITES)


class Settings(NamedTuple):
    """The settings in the README, with the same names in lower case and the types of geraft.open."""

    directory: str = ""
    id: str = ""
    members: dict[str, str] | None = None
    join: tuple[str, ...] | None = None
    listen: str = ""
    advertise: str = ""
    tls_dir: str = ""
    insecure: bool = False
    role: str = ""
    config: Config | None = None
    timeout_seconds: float = 5.0
    consistency: str = "linearizable"
    exactly_once: bool = False
    site: str = ""
    secret: HiddenText | None = None

    def of_node(self, make: Callable[[], Any], prefix: str) -> Site:
        """Return the settings of the node that holds the object from `make`."""
        names = set(self._fields) - {"timeout_seconds", "consistency", "exactly_once", "site"}
        return Site(app=make, setting_format=f"{prefix}_{{}}", **{name: getattr(self, name) for name in names})


def read_settings(config: Mapping[str, Any], prefix: str = "GERAFT") -> Settings:
    """Read the settings. Raises ConfigError, which names the setting and the valid values."""
    for name in config:
        if name.startswith(f"{prefix}_") and name.removeprefix(f"{prefix}_").lower() not in READERS:
            known = ", ".join(f"{prefix}_{one.upper()}" for one in READERS)
            raise ConfigError(f"there is no setting {name}; there are {known}")
    given: dict[str, Any] = {}
    for name, read in READERS.items():
        setting = f"{prefix}_{name.upper()}"
        value = config.get(setting, os.environ.get(setting))
        if name == "secret" and isinstance(value, str):
            value = HiddenText(value)
        if isinstance(value, str) and name not in AS_TYPED:
            value = typed(value)
        if value is None or value == "":
            continue
        try:
            given[name] = read(value)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"{setting}: {error}") from None
    settings = Settings(**given)
    if not settings.directory:
        return settings
    if settings.join and not (settings.listen or settings.advertise):
        raise ConfigError(f"{prefix}_JOIN needs {prefix}_LISTEN, too: the address at which the others reach this node")
    if settings.members is not None and settings.id and settings.id not in settings.members:
        raise ConfigError(
            f"the node {settings.id!r} is none of {prefix}_MEMBERS, the first members of a new cluster: correct"
            f" {prefix}_ID, or set {prefix}_JOIN instead to join a running cluster"
        )
    return settings


def _text(value: Any) -> str:
    if not isinstance(value, str | os.PathLike):
        raise ValueError(f"it must be text, not {value!r}")
    return os.fspath(value)


def _secret(value: Any) -> HiddenText:
    if not isinstance(value, HiddenText):
        raise ValueError(f"it must be text from `geraft secret`, not a value of the type {type(value).__name__}")
    return value


def _path(value: Any) -> str:
    return typed_path(_text(value))


def _name(value: Any) -> str:
    """Return an id as text. Flask converts text that looks like a number when it reads the environment itself."""
    return str(value) if type(value) is int else _text(value).strip()


def _pairs(value: Any) -> dict[str, Any]:
    """Return a dict; an environment variable has the form NAME=VALUE,NAME=VALUE,..."""
    if isinstance(value, Mapping):
        return dict(value)
    if not isinstance(value, str):
        raise ValueError(f"it must be a dict, or text of the form NAME=VALUE,NAME=VALUE, not {value!r}")
    pairs = [part.strip().partition("=") for part in value.split(",") if part.strip()]
    names = [name.strip() for name, _, _ in pairs]
    for name, equals, _ in pairs:
        if not equals:
            raise ValueError(f"{name!r} is not of the form NAME=VALUE")
        if names.count(name.strip()) > 1:
            raise ValueError(f"{name.strip()!r} is named twice in {value!r}")
    return {name.strip(): text.strip() for name, _, text in pairs}


def _members(value: Any) -> dict[str, str]:
    return checked_members(_pairs(value), "the list of members")


def _addresses(value: Any) -> tuple[str, ...]:
    return checked_addresses(value, "an address")


def _config(value: Any) -> Config:
    if isinstance(value, Config):
        return value
    return Config.of({name: _number(name, each) for name, each in _pairs(value).items()})


def _number(name: str, value: Any) -> Any:
    """Convert text to a number. Other text is returned unchanged, for Config to reject."""
    if not isinstance(value, str):
        return value
    try:
        float(value)
    except ValueError:
        return value
    return typed_number(name, value)


def _seconds(value: Any) -> float:
    try:
        seconds = float(value)
    except (TypeError, ValueError):
        seconds = 0.0
    if not 0 < seconds < 1e9:
        raise ValueError(f"it must be a number of seconds above 0, not {value!r}")
    return seconds


def _yes(value: Any) -> bool:
    words = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}
    if str(value).lower() not in words:
        raise ValueError(f"it must be true or false, not {value!r}")
    return words[str(value).lower()]


def _one_of(*choices: str) -> Callable[[Any], str]:
    def read(value: Any) -> str:
        if value not in choices:
            raise ValueError(f"it must be one of {', '.join(choices)}, not {value!r}")
        return str(value)

    return read


READERS: dict[str, Callable[[Any], Any]] = {
    "directory": _path,
    "id": _name,
    "members": _members,
    "join": _addresses,
    "listen": _text,
    "advertise": _text,
    "secret": _secret,
    "tls_dir": _path,
    "insecure": _yes,
    "role": _one_of("own", "attach"),
    "config": _config,
    "timeout_seconds": _seconds,
    "consistency": _one_of(*CONSISTENCIES),
    "exactly_once": _yes,
    "site": _text,
}
"""Functions that convert each setting to the type in Settings. They raise ValueError."""
