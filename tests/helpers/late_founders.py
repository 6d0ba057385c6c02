"""Founds a cluster of which one member has not got the first entry, for tests that start that member later."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from geraft import Client, MemoryStorage, RaftNode, to_raft_app
from geraft.errors import GeraftError
from geraft.kv import KeyValueApp
from geraft.testing.cluster import free_addresses, wait_until


@contextmanager
def late_founder(members: Mapping[str, str], id: str = "n3", **options: Any) -> Iterator[None]:
    """Run an empty node with this id until the other members, which the block starts, have founded the cluster.

    The node answers the others but can't reach them, so it never enters the cluster. The cluster must have no secret.

    options: passed to RaftNode.
    """
    others = [address for other, address in members.items() if other != id]
    dial = dict.fromkeys(others, free_addresses(1)[0])
    node = RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id=id, bootstrap=members, dial=dial, **options)
    node._runtime.parts.app_check.name = ""  # it stands in for any app, so it reports none
    with node:
        yield
        for address in others:
            with Client(address, tls=options.get("tls")) as client:
                wait_until(f"{address} has the first entry", partial(_has_entries, client, address), 60)


def _has_entries(client: Client, address: str) -> bool:
    with suppress(GeraftError):
        return client.status(address).last_log_index > 0
    return False
