"""Names of Raft groups, and how an RPC names its group.

A *group* is a Raft cluster whose nodes share their processes and ports with nodes of other clusters. The group's name
travels in the metadata of every RPC for a process with several groups.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from geraft.errors import ConfigError, UnknownGroup
from geraft.names import abridged

GROUP_KEY = "geraft-group"
"""Metadata key of an RPC's group. If the key is missing or empty, the RPC is for the only node of the process."""
GROUP_CHARACTERS_MAX = 100
NAMES_LISTED_MAX = 10
"""Limit for the number of group names in an error message."""

_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{GROUP_CHARACTERS_MAX}}}")


def check_group(name: str) -> None:
    """Raise ConfigError unless the name is valid: 1 to 100 ASCII letters, digits, dots, dashes and underscores. "" is
    valid and means no group."""
    if not isinstance(name, str) or (name and (_NAME.fullmatch(name) is None or not name.strip("."))):
        raise ConfigError(
            f"{abridged(name)} is not a valid group name: use up to {GROUP_CHARACTERS_MAX} of the characters A-Z, a-z,"
            " 0-9, '.', '_' and '-', and not only dots"
        )


def group_metadata(group: str) -> tuple[tuple[str, str], ...]:
    """Metadata of an RPC for the group; empty for no group."""
    return ((GROUP_KEY, group),) if group else ()


def group_in_metadata(metadata: Iterable[Any] | None) -> str:
    """Group in the metadata of an RPC; "" without one. The text comes from the caller and is not checked."""
    for key, value in metadata or ():
        if key == GROUP_KEY:
            return str(value)
    return ""


def unknown_group(group: str, where: str, groups: Iterable[str] = ()) -> UnknownGroup:
    """Return the error for an RPC that names an unknown group, or that names no group on a server with several.

    where: a human-readable name of the server.
    groups: names of the server's groups; empty if its node has no group.
    """
    names = sorted(groups)
    having = ", ".join(names[:NAMES_LISTED_MAX]) + (
        f" and {more} more" if (more := len(names) - NAMES_LISTED_MAX) > 0 else ""
    )
    if not group:
        return UnknownGroup(f"{where} has several groups ({having}): name the one that is meant")
    named = repr(group[:GROUP_CHARACTERS_MAX])
    if not having:
        return UnknownGroup(f"no group {named} at {where}, which has no groups: leave the group out, or ask elsewhere")
    return UnknownGroup(f"no group {named} at {where}, which has {having}: correct the group's name, or start it there")
