"""Processes that run a node beside other work (programs/host.py), and programs that end by themselves."""

from __future__ import annotations

import json
import math
import os
import select
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from geraft import errors
from geraft.client import Client
from geraft.errors import GeraftError
from geraft.testing import fork_server
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.fork_server import ForkedProcess, start_forked

HERE = Path(__file__).resolve().parent
ANSWER_SECONDS = 60.0

Process = subprocess.Popen[str] | ForkedProcess


def start_program(
    program: str | Path, *arguments: object, patched: bool = False, stderr: int = 2, directory: Path | None = None
) -> Process:
    """Start programs/NAME or another file, with pipes for stdin and stdout.

    patched: by gevent, at its beginning. It then starts in a fork with geraft loaded, where possible. stderr: a
    descriptor. directory: in which it runs, by default that of the tests.
    """
    path = str(HERE / "programs" / program)
    words = list(map(str, arguments))
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join([str(HERE.parents[1]), os.environ.get("PYTHONPATH", "")]),
    }
    if fork_server.POSSIBLE:
        modules = fork_server.PATCHED if patched else fork_server.MODULES
        return start_forked(words, environment, stderr, program=path, directory=str(directory or ""), modules=modules)
    return subprocess.Popen(
        [sys.executable, *(["-m", "gevent.monkey"] if patched else []), path, *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=stderr,
        cwd=directory,
        text=True,
        env=environment,
    )


def line_of(process: Process, timeout_seconds: float = ANSWER_SECONDS) -> str:
    """Return the next line of output. The program must not print further lines before it gets a request."""
    assert process.stdout is not None
    ready, _, _ = select.select([process.stdout], [], [], timeout_seconds)
    assert ready, f"no answer within {timeout_seconds} s"
    return process.stdout.readline()


def whole_lines(process: Process) -> Iterator[str]:
    """Yield the output line by line, without a partial last line of a killed program."""
    assert process.stdout is not None
    return (line.strip() for line in process.stdout if line.endswith("\n"))


def end_program(process: Process) -> None:
    """Kill the program if it still runs. May be called again."""
    process.kill()
    process.wait(30)
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            pipe.close()


class PrintingProgram:
    """A program that prints lines until its input closes. lines: its whole lines."""

    def __init__(self, program: str, *arguments: object) -> None:
        self.process = start_program(program, *arguments)
        self.lines: list[str] = []
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        for line in whole_lines(self.process):
            self.lines.append(line)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.end()

    def ask_to_end(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()

    def end(self) -> None:
        self.ask_to_end()
        try:
            self.process.wait(60)
        finally:
            self.kill()

    def kill(self) -> None:
        """Kill the program if it still runs. May be called again."""
        self.process.kill()
        self.process.wait(30)
        self._reader.join()


class Hosts:
    """A cluster of host processes. patched: the ids of those that are monkey-patched."""

    def __init__(self, directory: Path, size: int, patched: set[str]) -> None:
        self.directory = directory
        self.members = dict(zip([f"n{n}" for n in range(1, size + 1)], free_addresses(size), strict=True))
        self._patched = patched
        self._processes: dict[str, Process] = {}
        self._observer = Client(list(self.members.values()))

    def __enter__(self) -> Self:
        try:
            self.start(*self.members)
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    def start(self, *nodes: str) -> None:
        for node in nodes:
            patched = node in self._patched
            arguments = [
                *["patched"] * patched,
                node,
                str(self.directory / node),
                *(f"{id}={at}" for id, at in self.members.items()),
            ]
            with self.log(node).open("a") as log:
                self._processes[node] = start_program("host.py", *arguments, patched=patched, stderr=log.fileno())
        for node in nodes:
            assert self.answer(node) == "ready", self.log(node).read_text()

    def stop(self) -> None:
        for process in self._processes.values():
            end_program(process)
        self._observer.close()

    def log(self, node: str) -> Path:
        return self.directory / f"{node}.log"

    def tell(self, node: str, *words: object) -> None:
        """Send a line to the program. answer() returns the answer, or raises the GeraftError of the call."""
        stdin = self._processes[node].stdin
        assert stdin is not None
        stdin.write(" ".join(map(str, words)) + "\n")
        stdin.flush()

    def answer(self, node: str, timeout_seconds: float = ANSWER_SECONDS) -> Any:
        line = line_of(self._processes[node], timeout_seconds)
        assert line, f"{node} ended: {self.log(node).read_text()[-2000:]}"
        said = json.loads(line)
        if isinstance(said, dict) and "error" in said:
            raise getattr(errors, said["error"])(f"{node}: {said['message']}")
        return said

    def ask(self, node: str, *words: object) -> Any:
        self.tell(node, *words)
        return self.answer(node)

    def end(self, node: str) -> None:
        """End the main program without stopping its node, and block until the process has exited."""
        assert self.ask(node, "end") == "ending"
        assert self._processes[node].wait(60) == 0, self.log(node).read_text()[-2000:]
        end_program(self._processes[node])

    def silence_seconds(self, node: str, peer: str) -> float:
        """Return the time since the node's last message from the peer."""
        peers = self._observer.status(self.members[node]).peers
        (seconds,) = (each.heard_seconds_ago for each in peers if each.id == peer)
        return math.inf if seconds is None else seconds

    def views(self) -> dict[str, tuple[int, str]]:
        """Return term and leader as seen by each node that answers."""
        seen = {}
        for node, address in self.members.items():
            try:
                status = self._observer.status(address)
            except GeraftError:
                continue
            seen[node] = (status.term, status.leader_id)
        return seen

    def settle(self) -> tuple[int, str]:
        """Block until all nodes agree on a leader. Returns its term and id."""

        def agreed() -> tuple[int, str] | None:
            views = self.views()
            first = views.get("n1", (0, ""))
            return first if len(views) == len(self.members) and set(views.values()) == {first} and first[1] else None

        found = wait_until("all agree on a leader", agreed)
        assert found is not None
        return found

    def let_lead(self, node: str) -> int:
        """Transfer leadership to the node, repeatedly if necessary. Returns its term."""

        def leads() -> bool:
            _, leader = self.settle()
            if leader != node:
                self.ask(leader, "transfer", node)
            return self.settle()[1] == node

        wait_until(f"{node} leads", leads, 60.0)
        return self.settle()[0]
