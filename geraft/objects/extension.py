"""ObjectExtension: what a node does for a replicated object beyond the methods of RaftApp."""

from __future__ import annotations

from geraft.objects.state_machine.user_class import UserClassChecks
from geraft.runtime.extension import NodeExtension


class ObjectExtension(NodeExtension):
    """The extension of an ObjectApp. NodeExtension documents the hooks."""

    def __init__(self, checks: UserClassChecks) -> None:
        self._checks = checks
        self.user_class = checks
        self.make_adapter = checks.make_adapter

    def before_snapshot(self) -> bool:
        return self._checks.prepare_snapshot()

    def on_stuck(self, index: int) -> str:
        return self._checks.way_out(index)
