"""Detects a node of another release whose page stores this process can't read."""

from __future__ import annotations

from geraft.common.time_limits import time_limits
from geraft.common.versions import REFERENCES_LEVEL, __version__
from geraft.db.errors import Unavailable
from geraft.errors import GeraftError
from geraft.node.opened_node import OpenedNode
from geraft.node.raft_node import RaftNode
from geraft.pages.files.names import has_earlier_format, store_prefix
from geraft.pages.files.roots import FRAME, MAGIC, read_root_file
from geraft.threads.signal_handlers import raise_interrupt

ANY_MAGIC = b"geraft pages "


def check_format(node: OpenedNode | RaftNode, directory: str, name: str) -> None:
    """Raise Unavailable if the node of this machine stores the database in the format of another release.

    The files alone do not prove that, because a node that has just started may be about to replace them.
    """
    try:
        content = (read_root_file(store_prefix(directory, name)) or b"")[FRAME.size :]
        is_later = content.startswith(ANY_MAGIC) and not content.startswith(MAGIC)
        if not is_later and not has_earlier_format(directory, name):
            return
        status = node.status(timeout_seconds=time_limits.call_database_seconds)
    except (GeraftError, OSError) as error:
        raise_interrupt(error)
        return
    is_earlier = status.feature_level_supported < REFERENCES_LEVEL
    if status.id == node.id and (is_earlier or (is_later and status.release != __version__)):
        raise Unavailable(
            f"the node of this machine runs geraft {status.release}, whose database files this process can't read with"
            f" geraft {__version__}: restart all processes of the site on this machine, including its task workers"
        )
