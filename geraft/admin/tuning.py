"""Changes settings on all running members, in a safe order."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from geraft.admin.command import Failed, one_line
from geraft.errors import GeraftError

if TYPE_CHECKING:
    from geraft.client import Client


def tune_all(client: Client, nodes: dict[str, str], wanted: dict[str, float]) -> Iterator[str]:
    """Change the settings on one node after the other, and yield the id of each node that has applied them.

    nodes: the address of each node by id, the leader first.
    wanted: the new values, by setting name.

    If a node rejects a change, raises Failed, which lists the nodes changed so far.
    """
    done: list[str] = []
    for node in _order(client, nodes, wanted) if len(nodes) > 1 else list(nodes):
        try:
            client.tune_config(wanted, nodes[node])
        except GeraftError as error:
            so_far = f"; changed so far: {', '.join(done)}" if done else "; nothing was changed"
            raise Failed(f"{node} at {nodes[node]}: {one_line(error)}{so_far}") from None
        done.append(node)
        yield node


def _order(client: Client, nodes: dict[str, str], wanted: dict[str, float]) -> list[str]:
    """Return the order in which to change the nodes.

    The leader comes first, unless the heartbeat interval grows: followers must expect the longer interval before the
    leader uses it.
    """
    leader, *followers = nodes
    now = {setting.name: setting.value for setting in client.get_config(nodes[leader])}
    name = "heartbeat_interval_seconds"
    rarer = wanted.get(name, now.get(name, 0.0)) > now.get(name, 0.0)
    return [*followers, leader] if rarer else [leader, *followers]
