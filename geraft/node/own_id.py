"""Finds the id of a node when all machines have the same settings."""

from __future__ import annotations

import os
from collections.abc import Mapping

from geraft.errors import ConfigError
from geraft.names import checked_address, checked_members, is_loopback, split_address
from geraft.storage.peeking import LOG_NAMES, peek_node_id
from geraft.transport.protocol.address_file import load_addresses
from geraft.transport.protocol.resolver import resolve
from geraft.transport.serving.listening_sockets import is_of_this_machine


def own_id(
    directory: str | os.PathLike[str] | None,
    members: Mapping[str, str] | None,
    address: str = "",
    *,
    setting: str = "id",
) -> str:
    """Return the id of the node in this directory. The id comes from the first of these sources that has one:

    1. the directory's SQLite store, unless the directory is a copy with the machine or the name of another member;
    2. the member whose address equals `address`, at which the node advertises itself or listens;
    3. the only member whose host is an address of this machine.

    Changes no data. May block for DNS queries. Raises ConfigError if no id is found; its message advises the user to
    set the option named by `setting`.
    """
    log_path = os.path.join(directory, LOG_NAMES["sqlite"]) if directory else ""
    stored = peek_node_id(log_path) if log_path else ""
    if stored and (members is None or stored not in members or len(members) == 1):
        return stored
    if members is None:
        raise ConfigError(f"this node has no id yet, and there is no list of members to look it up in: set {setting}")
    members = checked_members(members, "members")
    found = [id for id, listed in members.items() if address and listed == checked_address(address)]
    if stored and not found and _is_here(members[stored], log_path):
        name = os.path.basename(os.path.abspath(directory or ""))  # several nodes of one machine are named so
        return name if name in members and _is_here(members[name], log_path) else stored
    hosts = {id: split_address(listed)[0] for id, listed in members.items()}
    if stored and not found:  # a loopback address may be the end of a tunnel, which every machine has
        hosts = {id: host for id, host in hosts.items() if not is_loopback(host)}
    found = found or [id for id, host in hosts.items() if is_of_this_machine(host)]
    if stored and len(found) != 1:
        return stored
    if len(found) == 1:
        return found[0]
    if found:
        raise ConfigError(
            f"the members {', '.join(found)} have addresses of this machine: set {setting} to one of them"
        )
    listed = ", ".join(f"{id}={listed}" for id, listed in members.items())
    raise ConfigError(f"no member has an address of this machine ({listed}): correct the list, or set {setting}")


def _is_here(address: str, log_path: str) -> bool:
    """Return whether an address belongs to this machine. In an outage of the name server, its saved IP counts."""
    load_addresses(log_path)
    try:
        return any(is_of_this_machine(ip) for ip, *_ in resolve(address))
    except OSError:
        return False
