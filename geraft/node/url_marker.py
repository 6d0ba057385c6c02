"""The marker file that allows a process to run the node of a directory from a database URL alone (db/url_nodes.py).

The file is empty. It is created when a cluster is founded through a URL. It exists as long as the node is the only
member of that cluster and has the class Structures.
"""

from __future__ import annotations

import os
from contextlib import suppress

from geraft.errors import ConfigError, GeraftError
from geraft.files import FILE_MODE
from geraft.node.opened_node import OpenedNode
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep

URL_MARKER = "founded-by-url"
OWNER_SECONDS = 5.0
"""How long an attached process waits for the process that has just started the node to delete the marker."""


def create_url_marker(directory: str) -> None:
    """Create the marker file that allows a process to run the node from a database URL alone. Raises ConfigError."""
    try:
        os.close(os.open(os.path.join(directory, URL_MARKER), os.O_WRONLY | os.O_CREAT, FILE_MODE))
    except OSError as error:
        raise ConfigError(f"can't write to the directory of the URL: {error}") from None


def remove_url_marker(node: OpenedNode, directory: str, *, is_joining: bool) -> None:
    """Delete the marker file, so that a database URL alone can no longer run the node.

    Call it when the node is opened with other members or another class. If the node is meant to be part of a larger
    cluster but would remain the only member, this function stops the node and raises ConfigError. Otherwise the node
    would accept writes that are meant for the larger cluster.
    """
    marker = os.path.join(directory, URL_MARKER)
    try:
        if not is_joining:
            _wait_for_owner(node, marker)
        elif os.path.exists(marker):
            _check_joined(node, directory)
    except GeraftError:
        node.stop()
        raise
    with suppress(OSError):
        os.unlink(marker)


def _wait_for_owner(node: OpenedNode, marker: str) -> None:
    """Wait until the process that runs the node has deleted the marker file.

    Raises ConfigError if that process opened the node from a database URL. The node would then stay a cluster of its
    own, and the other members would found a second cluster.
    """
    deadline = monotonic() + OWNER_SECONDS
    while node.raft_node is None and os.path.exists(marker):
        if monotonic() > deadline:
            raise ConfigError(
                "another program has founded a cluster of one node through a database URL, and still runs that node"
                f" ({node!r}). Stop that program, start this one, and only then restart the other"
            )
        sleep(OWNER_SECONDS / 100)


def _check_joined(node: OpenedNode, directory: str) -> None:
    """Raise ConfigError if the node, which should have joined a cluster, is still the only member of its own.

    The node checks this when it starts, except if no seed answered. A process that only attaches does not check it
    either. This function covers both cases.
    """
    cluster = node.cluster_info()
    if [member.id for member in (*cluster.members, *cluster.learners)] == [node.id]:
        raise ConfigError(
            f"a database URL has founded a cluster of one node in {directory}, which can't join another one: export"
            " its databases if you need them, and join with another directory"
        )
