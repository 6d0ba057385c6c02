"""The cluster that a URL names: geraft:///srv/shop/n1 for a directory, geraft://host:port for members."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

import geraft
from geraft import PerProcess
from geraft.errors import ConfigError
from geraft.sites import Site
from geraft.structures import Structures
from geraft_jobs.stores import for_schedulers, store_of

SCHEME = "geraft"
OPEN_SECONDS = 10.0
"""Time limit for opening a directory whose node does not run."""
CALL_SECONDS = 30.0
"""Time limit of a call, long enough for an election."""


class Place(NamedTuple):
    """How a process reaches the cluster: by a directory, by seeds or by a store.

    directory: of the node on this machine. seeds: addresses of members, without a node on this machine. store: as for
    store_of. members: ids and addresses of the founders; without them this process never runs the node.
    """

    directory: str = ""
    seeds: tuple[str, ...] = ()
    store: Any = None
    id: str = ""
    members: tuple[tuple[str, str], ...] = ()
    tls: str = ""

    def open(self) -> Structures:
        if self.store is not None:
            return store_of(self.store).get()
        if self.seeds:
            client = geraft.Client(self.seeds, CALL_SECONDS, exactly_once=True, tls=self.tls or None)
            return for_schedulers(Structures.over(client))
        site = Site(self.directory, Structures, self.id, dict(self.members) or None, setting_format="the option id")
        opened = geraft.open(
            self.directory,
            Structures,
            id=site.node_id(),
            members=site.members,
            tls=self.tls or None,
            role="" if self.members else "attach",
            timeout_seconds=OPEN_SECONDS,
        )
        return for_schedulers(opened).with_options(timeout_seconds=CALL_SECONDS)


_opened: dict[Place, PerProcess[Structures]] = {}


def store_at(place: Place) -> Structures:
    """Return the store at the place, which all connections of a process share. Opens it at its first use in each
    process."""
    return _opened.setdefault(place, PerProcess(place.open)).get()


def place_of(urls: Sequence[str], options: Mapping[str, Any]) -> Place:
    """Return the place named by the URLs: one directory, or several members. Raises ConfigError.

    options: store, id, members and tls, see docs/jobs.md. Defaults come from GERAFT_MEMBERS and GERAFT_TLS_DIR, as for
    geraft-flask.
    """
    if options.get("store") is not None:
        return Place(store=options["store"])
    tls = str(options.get("tls") or os.environ.get("GERAFT_TLS_DIR") or "")
    parts = [urlsplit(url) for url in urls]
    addresses = tuple(part.netloc.rpartition("@")[2] for part in parts if part.netloc)
    directories = {unquote(part.path) for part in parts if not part.netloc}
    if addresses and not directories:
        return Place(seeds=addresses, tls=tls)
    if addresses or len(directories) != 1 or directories <= {"", "/"}:
        raise ConfigError(
            f"{';'.join(urls)!r} must name a directory, as {SCHEME}:///srv/shop/n1, or members of the cluster, as"
            f" {SCHEME}://10.0.0.1:7001;{SCHEME}://10.0.0.2:7001"
        )
    directory = os.path.normpath(directories.pop())
    members = members_of(options.get("members") or os.environ.get("GERAFT_MEMBERS") or {})
    return Place(directory, id=options.get("id") or "", members=members, tls=tls)


def members_of(given: Mapping[str, str] | str) -> tuple[tuple[str, str], ...]:
    """Return id and address of each founder from a dict or "n1=host:port,n2=host:port". Raises ConfigError."""
    if isinstance(given, Mapping):
        return tuple(given.items())
    pairs = [part.strip().partition("=") for part in given.split(",") if part.strip()]
    if not all(id and equals for id, equals, _ in pairs) or len({id for id, _, _ in pairs}) < len(pairs):
        raise ConfigError(f"members must be id=host:port,id=host:port with different ids, not {given!r}")
    return tuple((id.strip(), address.strip()) for id, _, address in pairs)
