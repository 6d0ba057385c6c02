"""Three nodes in processes of their own, and further processes beside them, for tests that kill some."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

NODE = """
import sys, geraft
from geraft.structures import Structures
id, members = sys.argv[1:]
with geraft.open(id, Structures, id=id, members=dict(one.split("=") for one in members.split(","))):
    sys.stdin.read()
"""


class Processes:
    """Python processes by name. They run in `folder`, and write to NAME.log there."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.addresses = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.members = ",".join(f"{id}={address}" for id, address in self.addresses.items())
        self.client = geraft.Client(list(self.addresses.values()), 60.0)
        self.store = Structures.over(self.client)
        self.running: dict[str, subprocess.Popen[str]] = {}

    def __enter__(self) -> Processes:
        return self

    def __exit__(self, *_: object) -> None:
        self.client.close()
        self.kill(*self.running)

    def start(self, name: str, *arguments: str, stdout: Any = None, **variables: str) -> subprocess.Popen[str]:
        with (self.folder / f"{name}.log").open("ab") as log:
            self.running[name] = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env={**os.environ, **variables},
                stdin=subprocess.PIPE,
                stdout=stdout or log,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        return self.running[name]

    def start_nodes(self, *ids: str) -> None:
        for id in ids:
            self.start(id, "-c", NODE, id, self.members)

    def kill(self, *names: str) -> None:
        """Kill these processes with their children, as when a machine fails."""
        for name in names:
            try:
                os.killpg(self.running[name].pid, signal.SIGKILL)
            except ProcessLookupError, PermissionError:  # macOS raises the latter if all have ended
                pass
        for name in names:
            try:
                with self.running.pop(name):  # closes the pipes and waits
                    pass
            except BrokenPipeError:  # input was left for a process that had ended
                pass
