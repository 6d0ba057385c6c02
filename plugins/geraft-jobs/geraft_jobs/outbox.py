"""Outbox: collects the messages that kombu publishes, so that several share one log entry."""

from __future__ import annotations

from contextvars import ContextVar
from typing import NamedTuple

from geraft.structures import Structures


class Outbox(NamedTuple):
    """Messages that wait to be put: for each the queue's name in the cluster, the text and the priority."""

    store: Structures
    puts: list[tuple[str, str, float]]


outbox: ContextVar[Outbox | None] = ContextVar("outbox", default=None)
"""While it is set, messages to its store are collected in it. The caller then puts them in one transaction with other
changes."""
