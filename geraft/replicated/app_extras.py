"""AppExtras: everything that an app may offer a node beyond the methods of RaftApp, with defaults.

An app of geraft derives from OffersExtras, and returns its extras by keyword. So a misspelt name is an error, and can't
turn a guard off unnoticed. Other code calls extras_of(), and never searches an app for an attribute.

The public method `keys_of` is no extra. geraft.rights finds it by its name, and denies access if an app lacks it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from geraft.app import RaftApp
from geraft.replicated.app_databases import AppDatabases
from geraft.replicated.costly_commands import LeaderFirst
from geraft.replicated.space_needs import CHANGES, SpaceNeed
from geraft.replicated.user_class import UserClassApp


@dataclass(frozen=True, kw_only=True, slots=True)
class AppExtras:
    """The optional functions and parts of one app. The defaults describe an app that has none."""

    way_out: Callable[[int], str] = lambda index: ""
    """Return advice for an operator in case all nodes hang at the command of this entry, or "". Any thread."""

    space_need: Callable[[bytes], SpaceNeed] = lambda command: CHANGES
    """Return the free disk space that a command needs. Runs on the node's hub, so it only parses the command."""

    measure_snapshot: Callable[[int], tuple[int, int] | None] = lambda index: None
    """Return the size and the CRC-32 of what open_snapshot() yields for an index; None if that has to be read for it.
    Any thread."""

    shared_bytes: Callable[[int], int] = lambda index: 0
    """Return the part of a snapshot's size that it shares with the state, and so has not written. Any thread."""

    prepare_snapshot: Callable[[], bool] = lambda: True
    """Return whether a snapshot can begin without delaying commands. If not, do a step towards that; the node then
    calls the function again. Runs on the applier's thread."""

    databases: AppDatabases | None = None
    """The databases of geraft.db, if the app supports them."""

    user_class: UserClassApp | None = None
    """The checks of a user's class, if the app runs a replicated object."""

    make_adapter: Callable[[Any, Any], RaftApp] | None = None
    """For a SimpleRaftApp: the function (app, repository) that to_raft_app() calls in place of its own adapters."""

    use_leader_first: Callable[[LeaderFirst], None] = lambda leader_first: None
    """Set the app's attribute `leader_first`, if it has one. That name is public, so extras_of() sets this field."""

    def database_statuses(self) -> tuple[Any, ...]:
        """Return the DatabaseStatus of each database; empty if the app supports no databases. Any thread."""
        return () if self.databases is None else tuple(self.databases._geraft_databases())


class OffersExtras(ABC):
    """Base class of an app that has extras."""

    @abstractmethod
    def _geraft_extras(self) -> AppExtras:
        """Return the app's extras. They must stay valid for the life of the app, as callers keep them."""


def extras_of(app: object) -> AppExtras:
    """Return the extras of a RaftApp or a SimpleRaftApp."""
    extras = _offered_by(app)
    if isinstance(app, RaftApp):
        # An adapter, such as a result of to_raft_app(), has its SimpleRaftApp in this attribute.
        adapted = getattr(app, "app", None)
        extras = replace(extras, user_class=_offered_by(adapted).user_class)
    if hasattr(app, "leader_first"):
        extras = replace(extras, use_leader_first=partial(setattr, app, "leader_first"))
    return extras


def _offered_by(app: object) -> AppExtras:
    # The app itself need not be an OffersExtras: a user's wrapper may pass on all attributes of one by __getattr__.
    offer = getattr(app, OffersExtras._geraft_extras.__name__, None)
    extras = offer() if callable(offer) else None
    return extras if isinstance(extras, AppExtras) else AppExtras()
