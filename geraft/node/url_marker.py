"""The empty file which says that a database URL may run the node of a directory (db/url_nodes.py).

A directory has it while its node is alone and has the class Structures, as a URL has founded it.
"""

from __future__ import annotations

import os
from contextlib import suppress

from geraft.errors import ConfigError
from geraft.files import FILE_MODE
from geraft.node.opened_node import OpenedNode
from geraft.threads.native import monotonic
from geraft.transport.grpc_mode import sleep

URL_MARKER = "founded-by-url"
OWNER_SECONDS = 5.0
"""How long an attached process waits for the one that has just started the node to delete the file."""


def create_url_marker(directory: str) -> None:
    """Let database URLs run the node. Raises ConfigError."""
    try:
        os.close(os.open(os.path.join(directory, URL_MARKER), os.O_WRONLY | os.O_CREAT, FILE_MODE))
    except OSError as error:
        raise ConfigError(f"can't write to the directory of the URL: {error}") from None


def remove_url_marker(node: OpenedNode, directory: str) -> None:
    """Keep database URLs from running a node that now has other members or another class.

    Stops the node and raises ConfigError if a URL runs it: that node would stay alone, while the other members found a
    second cluster.
    """
    marker = os.path.join(directory, URL_MARKER)
    deadline = monotonic() + OWNER_SECONDS
    while node.raft_node is None and os.path.exists(marker):
        if monotonic() > deadline:
            error = ConfigError(
                f"a program has founded a cluster of one node by a database URL, and still runs it ({node!r}). Stop"
                " that program, and start this one first"
            )
            node.stop()
            raise error
        sleep(OWNER_SECONDS / 100)
    with suppress(OSError):
        os.unlink(marker)
