"""Adapter: what a node needs from the RaftApp that to_raft_app() returns for a SimpleRaftApp."""

from __future__ import annotations

from abc import ABC, abstractmethod

from geraft.common.app_base import apps_in, is_included_app
from geraft.replicated.whole_commands import WholeCommands


class Adapter(ABC):
    """Runs a SimpleRaftApp.

    commands: the guard around the app's methods; None unless the app is a user's state machine.
    can_fold: whether the app overrides fold(). The default would replay the commands without their indexes.
    """

    commands: WholeCommands | None = None
    can_fold = False

    @abstractmethod
    def leave_snapshots_to_wrapper(self) -> None:
        """Accept any place for snapshots, because a wrapper stores them durably."""

    @abstractmethod
    def check_is_placed(self) -> None:
        """Raise ConfigError if a restart would lose the snapshots."""


def adapters_in(app: object) -> list[Adapter]:
    """Return the adapters that the app is, or visibly holds."""
    held = apps_in(app, opens_containers=not is_included_app(app))
    return [one for one in held if isinstance(one, Adapter)]
