"""The feature level of a cluster, for callers that use an older command until a newer one is allowed."""

from __future__ import annotations

import math

from geraft.objects.calls import CLUSTER_LEVEL, pack_method_check
from geraft.objects.replicated import ReplicatedObject
from geraft.threads.native import monotonic

ASK_AGAIN_SECONDS = 5.0
"""How long a caller relies on the answer that the cluster's level is too low."""


def has_level(store: ReplicatedObject, level: int) -> bool:
    """Return whether the cluster is known to have this feature level. Raises the errors of a read.

    Until it has, this function asks a node every ASK_AGAIN_SECONDS. Within a command, the level is that
    of the entry. An object without a node has every level.
    """
    link = store._geraft_link_or_none()
    if link is None:
        return not store.context._on_node or store.context.rules.level >= level
    known_level: int
    known_level, ask_at = link.kept.get("cluster level", (0, -math.inf))
    if known_level < level and monotonic() >= ask_at:
        # A lease read may precede the entry that sets the level of a new cluster.
        (answer,) = link._ask(pack_method_check([CLUSTER_LEVEL]), "linearizable")
        known_level = answer if type(answer) is int else 0  # nodes before 0.3.0 do not report it
        link.kept["cluster level"] = known_level, monotonic() + ASK_AGAIN_SECONDS
    return known_level >= level
