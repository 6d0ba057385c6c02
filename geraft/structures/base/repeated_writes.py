"""Turns on the option exactly_once for a replicated object that is reached through a node, so that a write whose answer
was lost can be sent again without being applied twice.

A running process of 0.5.0 imports this module if it first uses a site's cache after an upgrade. So the module uses only
names that 0.5.0 has (tests/compat/test_upgrade_in_place.py).
"""

from __future__ import annotations

from geraft.objects.link import is_node
from geraft.objects.replicated import ReplicatedObject


def with_repeated_writes[Store: ReplicatedObject](store: Store) -> Store:
    """Return the store with the option exactly_once. A store over a Client keeps the option of that client."""
    link = store._geraft_link_or_none()
    if link is not None and is_node(link._shared.cluster):
        return store.with_options(exactly_once=True)
    return store
