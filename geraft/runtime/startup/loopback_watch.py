"""Detects a node that listens only on loopback because of its host name, while other members are elsewhere.

Debian and cloud-init write a machine's own name into /etc/hosts as 127.0.1.1. The node only reports that. It does not
choose another address, which might be a public one, and it does not stop, because a proxy may forward to it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import gevent

from geraft.errors import ConfigError
from geraft.names import is_loopback, may_hide_loopback, split_address
from geraft.transport.protocol.resolver import resolve
from geraft.transport.serving.listening_sockets import is_of_this_machine

CHECK_SECONDS = 5.0
"""Interval between checks. Members may be added, and their names may resolve only once their machines run."""


def wait_for_loopback_error(listen: str, members: Callable[[], Iterable[str]]) -> str:
    """Return "" unless the name in `listen` resolves only to loopback. In that case, block until a member is on another
    machine, and return the message for the operator. Call this in a greenlet of the hub.

    members: a function that returns the addresses at which this node connects to the other members.
    """
    own = _ips_of(listen) if may_hide_loopback(listen) else []
    if not own or not all(map(is_loopback, own)):
        return ""
    host, port = split_address(listen)
    here = {listen}
    while True:
        for address in sorted(set(members()) - here):
            ips = _ips_of(address)
            if any(is_loopback(ip) or is_of_this_machine(ip) for ip in ips):
                here.add(address)
            elif ips:
                return (
                    f"this node listens only on the loopback address {own[0]}, to which its name {host} resolves here,"
                    f" so the member at {address} can't reach it: give {host} the machine's real address in /etc/hosts,"
                    f" or set listen to 0.0.0.0:{port} and advertise to {listen}; then restart the node"
                )
        gevent.sleep(CHECK_SECONDS)


def _ips_of(address: str) -> list[str]:
    try:
        return [place[0] for place in resolve(address)]
    except OSError, ConfigError:
        return []
