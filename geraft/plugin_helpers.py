"""Helpers for the authors of plugins (docs/toolkit/plugins.md)."""

from __future__ import annotations

from collections.abc import Callable

from geraft.common.logs import Logger
from geraft.threads.forked_greenlets import daemon_thread

__all__ = ["Logger", "daemon_thread", "ignores_attached"]


def ignores_attached[Receiver: Callable[..., object]](receiver: Receiver) -> Receiver:
    """Mark a function or a method as a receiver that needs only the signals of nodes in its own process.

    When the node runs in another process, geraft normally fetches its signals for the receivers in this process. A
    receiver with this decorator causes no such fetching. But it does get the signals that are fetched for other
    receivers, so it must still check the sender.
    """
    receiver._geraft_ignores_attached = True  # type: ignore[attr-defined]
    return receiver
