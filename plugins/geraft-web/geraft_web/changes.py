"""Changes of members, leader and settings, and requests for snapshots and backups."""

from __future__ import annotations

import ast
import time
from functools import cache
from inspect import getsource
from itertools import pairwise
from typing import Any

from geraft import Client, Config
from geraft.admin.picture import Figures
from geraft.errors import ConfigError, GeraftError, TransferFailed
from geraft_web.data import Missing

CHANGE_SECONDS = 30.0
SNAPSHOT_SECONDS = 60.0
KNOWN_SECONDS = 5.0
"""How long a leadership transfer waits for all members to report the new leader."""


def members_of(client: Client) -> Figures:
    info = client.cluster_info()
    learners = {member.id for member in info.learners}
    members = [
        {
            "id": member.id,
            "address": member.address,
            "role": "learner" if member.id in learners else "leader" if member.id == info.leader_id else "voter",
        }
        for member in info.members
    ]
    return {"cluster_id": info.cluster_id, "term": info.term, "leader_id": info.leader_id, "members": members}


def address_of(client: Client, id: str) -> str:
    """Return the address of a member. Raises Missing for an unknown id."""
    addresses = {member.id: member.address for member in client.cluster_info().members}
    if id not in addresses:
        raise Missing(f"{id} is no member: the members are {', '.join(sorted(addresses))}")
    return addresses[id]


def transfer(client: Client, target: str) -> Figures:
    """Transfer leadership. target: "" for the voter with the longest log.

    Raises ConfigError if the target is not a voter, as a retry would not help.
    """
    try:
        client.transfer_leadership(target, timeout_seconds=CHANGE_SECONDS)
    except TransferFailed as error:
        voters = [member["id"] for member in members_of(client)["members"] if member["role"] != "learner"]
        if target and target not in voters:
            raise ConfigError(str(error)) from None
        raise
    deadline = time.monotonic() + KNOWN_SECONDS
    while not (members := members_of(client))["leader_id"] and time.monotonic() < deadline:
        time.sleep(0.05)  # the new term has begun, but not all members know its leader
    return members


def snapshot(client: Client, id: str) -> Figures:
    """Let a member make a snapshot. Raises Missing for an unknown id."""
    return {"id": id, "snapshot_index": client.take_snapshot(address_of(client, id), SNAPSHOT_SECONDS)}


@cache
def setting_descriptions() -> dict[str, str]:
    """Return the description of each setting from the source of Config; an empty dict if there is no source."""
    try:
        (config,) = ast.parse(getsource(Config)).body
    except OSError, SyntaxError:
        return {}
    assert isinstance(config, ast.ClassDef)
    found = {}
    for setting, docstring in pairwise(config.body):
        if (
            isinstance(setting, ast.AnnAssign)
            and isinstance(docstring, ast.Expr)
            and isinstance(docstring.value, ast.Constant)
        ):
            found[ast.unparse(setting.target)] = " ".join(str(docstring.value.value).split())
    return found


def unit_of(setting: str) -> str:
    """Return the unit in the name of a setting; "" for a plain number."""
    return next((unit for unit in ("seconds", "bytes", "entries") if unit in setting.split("_")), "")


def settings_of(client: Client, addresses: dict[str, str]) -> Figures:
    """Return the current settings of each member that responds. addresses: the address of each member, by id."""
    values: dict[str, dict[str, float]] = {}
    known: dict[str, Any] = {}
    for id, address in addresses.items():
        try:
            found = client.get_config(address)
        except GeraftError:
            continue
        values[id] = {setting.name: setting.value for setting in found}
        known.update({setting.name: setting for setting in found})
    return {
        "settings": [
            {
                "name": setting.name,
                "values": {id: each.get(setting.name) for id, each in values.items()},
                "tunable": setting.tunable,
                "equal_on_all": setting.cluster,
                "unit": unit_of(setting.name),
                "means": setting_descriptions().get(setting.name, ""),
            }
            for setting in known.values()
        ],
        "silent": sorted(addresses.keys() - values.keys()),
    }
