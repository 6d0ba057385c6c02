"""Starts the processes of the benchmarks with Django, on the installed geraft or on another source tree."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from geraft.testing.cluster import free_addresses


def source_tree(argument: str) -> Path:
    """Convert an argument of the command line that names the source of another version of geraft."""
    tree = Path(argument).resolve()
    if not (tree / "plugins" / "geraft-django" / "geraft_django").is_dir():
        raise argparse.ArgumentTypeError(f"must be a source tree of geraft with its plugins, and {argument} is not")
    return tree


def environment_for(tree: Path | None) -> dict[str, str]:
    """Return the environment of a process that imports the geraft of this source tree, or else the installed one."""
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}  # or each process would compile all modules again
    if tree:
        environment["PYTHONPATH"] = f"{tree}{os.pathsep}{tree / 'plugins' / 'geraft-django'}"
    return environment


class Process:
    """A process of web_processes.py or model_processes.py."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.pid = process.pid

    def answer(self) -> Any:
        """Block until the process prints its next line, and return the value."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise SystemExit(f"this process has ended: {self._process.args!r}")
        return json.loads(line)

    def send(self, *question: object) -> None:
        print(json.dumps(question), file=self._process.stdin, flush=True)

    def ask(self, *question: object) -> Any:
        self.send(*question)
        return self.answer()

    def stop(self) -> None:
        """Let the process exit normally, and block until it has ended."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()

    def kill(self) -> None:
        """Send SIGKILL, and block until the process has ended."""
        self._process.kill()
        self._process.wait()


class Processes(contextlib.ExitStack):
    """Starts processes, and kills them at the end of the block, the last one first."""

    def __init__(self) -> None:
        super().__init__()
        self.pids: list[int] = []

    def run(self, command: list[str], **options: Any) -> subprocess.Popen[str]:
        process = self.enter_context(subprocess.Popen(command, text=True, **options))
        self.callback(process.kill)
        self.pids.append(process.pid)
        return process

    def launch(self, script: str, caller: str, kind: str, *arguments: object, tree: Path | None = None) -> Process:
        """Start a process of the script, whose first answer means that it is ready.

        tree: the source tree whose geraft the process imports, instead of the installed one.
        """
        command = [sys.executable, str(Path(__file__).with_name(script)), caller, kind, json.dumps(arguments)]
        return Process(self.run(command, env=environment_for(tree), stdin=subprocess.PIPE, stdout=subprocess.PIPE))

    def start(self, caller: str, kind: str, *arguments: object, tree: Path | None = None) -> Process:
        """Start a process of web_processes.py, and block until it is ready."""
        process = self.launch("web_processes.py", caller, kind, *arguments, tree=tree)
        process.answer()
        return process


def free_ports(count: int) -> list[int]:
    return [int(address.rpartition(":")[2]) for address in free_addresses(count)]
