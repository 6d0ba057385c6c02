"""The base class of RaftApp and SimpleRaftApp, and the search for the apps within a wrapper."""

from __future__ import annotations

from typing import Any, ClassVar

from geraft.errors import ConfigError

NAME_CHARACTERS_MAX = 255
OBJECT_NAME = "ReplicatedObject"
"""The name of the app of all replicated objects."""


class AppBase:
    """Takes the class keyword `name`, by which an app declares the name that its cluster records."""

    _geraft_declared_name: ClassVar[str] = ""

    def __init_subclass__(cls, **options: Any) -> None:
        try:
            super().__init_subclass__(**options)  # a user's mixin may take `name` for a purpose of its own
        except TypeError:
            if "name" not in options:
                raise
        else:
            return
        name = options.pop("name")
        if not (isinstance(name, str) and 0 < len(name) <= NAME_CHARACTERS_MAX and name.isprintable()):
            raise ConfigError(
                f"the name of {cls.__name__} must be a line of 1 to {NAME_CHARACTERS_MAX} characters, not {name!r}"
            )
        cls._geraft_declared_name = name
        super().__init_subclass__(**options)


def optional_attribute(app: object, name: str) -> Any:
    """Return an attribute that only some apps have, or None. A user's property of that name may raise anything."""
    try:
        return getattr(app, name)
    except Exception:
        return None


def is_app(value: object) -> bool:
    """Return whether the value is a RaftApp or a SimpleRaftApp. Unlike isinstance, this evaluates no lazy object."""
    return issubclass(type(value), AppBase)


def apps_in(outer: object, *, opens_containers: bool = False) -> list[Any]:
    """Return the app, and all apps that it holds in its attributes, directly or through other apps.

    opens_containers: whether to look into attributes that are lists, tuples or dicts, which may hold a large state.
    """
    found = [outer]
    for app in found:
        for value in list(getattr(app, "__dict__", {}).values()):
            is_opened = opens_containers and type(value) in (list, tuple, dict)
            for held in (value.values() if type(value) is dict else value) if is_opened else [value]:
                if is_app(held) and not any(held is known for known in found):
                    found.append(held)
    return found


def is_included_app(app: object) -> bool:
    """Return whether the app and all apps within it are geraft's own, such as the key-value store or an ObjectApp."""
    return all(type(one).__module__.startswith("geraft.") for one in apps_in(app))


def declared_name_of(app: object) -> str:
    """Return the name that the app declares, or else the only name that the apps within it declare; "" if none."""
    names = [getattr(type(one), "_geraft_declared_name", "") for one in apps_in(app)]
    distinct = set(filter(None, names))
    return names[0] or (distinct.pop() if len(distinct) == 1 else "")


def class_name_of(app: object) -> str:
    """Return the name of the app's class. An adapter stands for the app in its attribute `app`."""
    passed = [app]
    while is_app(adapted := optional_attribute(passed[-1], "app")) and not any(adapted is known for known in passed):
        passed.append(adapted)
    return type(passed[-1]).__name__
