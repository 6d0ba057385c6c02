"""Rejects the empty snapshot of an app whose snapshot methods store nothing (docs/internals/hazards.md, rule 44)."""

from __future__ import annotations

from geraft.app import RaftApp
from geraft.common.app_base import is_included_app
from geraft.replicated.adapters import Adapter


def check_not_empty(app: RaftApp, size_bytes: int, *, is_requested: bool) -> None:
    """Raise NotImplementedError if a newly made snapshot is empty, and may not replace the log.

    A SimpleRaftApp may encode an empty state as no bytes. Even so, only a request replaces the log by such a snapshot,
    because a user's snapshot() may be a placeholder in a program that never asks for a snapshot.
    """
    if not (size_bytes or is_included_app(app) or (is_requested and isinstance(app, Adapter))):
        raise NotImplementedError(
            'its snapshot is empty: store at least one byte also for an empty state, such as b"{}"'
        )
