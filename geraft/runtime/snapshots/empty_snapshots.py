"""Rejects the empty snapshot of an app whose snapshot methods store nothing (docs/internals/hazards.md, rule 44)."""

from __future__ import annotations

from geraft.app import RaftApp
from geraft.common.app_base import is_included_app
from geraft.replicated.simple_adapter import SimpleAdapter


def check_not_empty(
    app: RaftApp, adapters: list[SimpleAdapter], index: int, size_bytes: int, *, by_growth: bool = False
) -> None:
    """Raise NotImplementedError if a newly made snapshot is empty, and may not replace the log.

    A SimpleRaftApp may encode an empty state as no bytes. Even so, the mere growth of the log does not replace it by
    such a snapshot, because a user's snapshot() may be a placeholder in a program that never asks for a snapshot.

    adapters: the app if it is the result of to_raft_app(), and all such results that it wraps.
    by_growth: whether the snapshot was triggered only by the size of the log, and not by a request.
    """
    if size_bytes or is_included_app(app):
        return
    if by_growth or not any(adapter._has_stored(index) for adapter in adapters):
        raise NotImplementedError(
            'its snapshot is empty: store at least one byte also for an empty state, such as b"{}"'
        )
