"""The file beside a log that passes the last known addresses of the members on to new processes.

A web server replaces its workers by itself, also while the name server is down. The file serves only such an
outage, so a missing, damaged or unwritable file is no error.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address

from geraft.errors import ConfigError
from geraft.files import close_now, new_file, open_file, write_all
from geraft.names import has_host_name
from geraft.transport.protocol.resolver import Place, host_name

SUFFIX = ".addresses"

KnownPlaces = dict[str, list[Place]]
"""Socket addresses by "host:port"."""


def known_places(addresses: Iterable[str]) -> KnownPlaces:
    """Return what this process knows about the host names in these addresses, which may be nothing. Never blocks."""
    named = [address for address in addresses if address and has_host_name(address)]
    return {address: host_name(address).places_to_save for address in named}


def save_addresses(log_path: str, known: KnownPlaces) -> None:
    """Replace the file. Blocks."""
    path = os.path.abspath(log_path) + SUFFIX
    known = {address: places for address, places in known.items() if places}
    with suppress(OSError):
        with new_file(path, f"{path}.new") as descriptor:
            write_all(descriptor, [json.dumps(known).encode()], 0)
        close_now(descriptor)


def load_addresses(log_path: str) -> None:
    """Keep the addresses in the file for an outage of the name server. Blocks."""
    with suppress(OSError, ValueError, TypeError, AttributeError, ConfigError):
        with open(os.path.abspath(log_path) + SUFFIX, "rb", opener=open_file) as file:
            known = json.load(file)
        for address, places in known.items():
            host_name(address).adopt([(str(ip_address(ip)), int(port), *map(int, rest)) for ip, port, *rest in places])
