"""A cluster whose nodes are opened by geraft.open in the process of the test."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import geraft
from geraft.testing.cluster import free_addresses


class OpenedNodes:
    """The running nodes n1, n2 and so on, each with a directory of its name. nodes[id] is what geraft.open returned.

    kind: the class to open. config_of: returns the settings for an id. options: passed to with_options of each object.
    """

    def __init__(
        self, directory: Path, kind: Any, config_of: Callable[[str], geraft.Config], size: int = 3, **options: Any
    ) -> None:
        self.directory = directory
        self.members = {f"n{number}": address for number, address in enumerate(free_addresses(size), 1)}
        self.running: dict[str, Any] = {}
        self._kind = kind
        self._config_of = config_of
        self._options = options
        self._stack = ExitStack()
        self.start(*self.members)

    def __getitem__(self, id: str) -> Any:
        return self.running[id]

    def open(self, id: str, role: Any) -> Any:
        """Open the directory of a node in this role, until close()."""
        config = self._config_of(id)
        opened = geraft.open(self.directory / id, self._kind, id=id, members=self.members, config=config, role=role)
        self._stack.enter_context(opened)
        return opened.with_options(**self._options) if self._options else opened

    def start(self, *ids: str) -> None:
        for id in ids:
            self.running[id] = self.open(id, "own")

    def stop(self, *ids: str) -> None:
        for id in ids:
            self.running.pop(id).node.stop()

    def restart(self, id: str) -> None:
        self.stop(id)
        self.start(id)

    def close(self) -> None:
        self._stack.close()

    def status(self, id: str = "n1") -> geraft.NodeStatus:
        return self.running[id].node.status()

    def leader(self) -> str:
        """Wait until a running node knows a leader, and return its id."""
        return next(iter(self.running.values())).node.wait_for_leader(30.0)
