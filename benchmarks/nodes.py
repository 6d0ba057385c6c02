"""Shared by the benchmarks: an app that does almost nothing, and nodes in their own processes."""

from __future__ import annotations

import json
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import geraft
from geraft.errors import GeraftError

os.environ.setdefault("GERAFT_PLUGINS_OFF", "all")  # those installed here are not part of what is measured
IDS = ("n1", "n2", "n3")
END_SECONDS = 60.0
SPAWN = multiprocessing.get_context("spawn")


class Noted(geraft.SimpleRaftApp):
    """An app that does the least possible work."""

    def __init__(self) -> None:
        self.last = b""

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.last = request
        return b""

    def process_read(self, request: bytes) -> bytes:
        return self.last

    def snapshot(self) -> bytes:
        return self.last

    def restore(self, snapshot: bytes | None) -> None:
        self.last = snapshot or b""


class Raw(geraft.SimpleRaftApp):
    """A key-value app that does the least possible work."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        key, _, value = request.partition(b"=")
        self.values[key] = value
        return b""

    def process_read(self, request: bytes) -> bytes:
        return self.values.get(request, b"")

    def snapshot(self) -> bytes:
        return b"\n".join(key + b"=" + value for key, value in self.values.items())

    def restore(self, snapshot: bytes | None) -> None:
        lines = (snapshot or b"").splitlines()
        self.values = dict((line.partition(b"=")[::2]) for line in lines)


def open_node(id: str, folder: str, members: dict[str, str], app: Any = Noted, role: Any = "") -> Any:
    """Return the node, or the replicated object if the app is one."""
    return geraft.open(os.path.join(folder, id), app, id=id, members=members, role=role)


def start(run: Callable[..., None], *arguments: object) -> Connection:
    """Run run(pipe, *arguments) in another process, and return the other end of the pipe."""
    ours, theirs = SPAWN.Pipe()
    SPAWN.Process(target=run, args=(theirs, *arguments), daemon=True).start()
    return ours


def end_all(pipes: Iterable[Connection]) -> None:
    """Send None to each process, and wait until it has ended. A node still writes to its directory while it stops."""
    for pipe in pipes:
        pipe.send(None)
        with suppress(EOFError, ConnectionResetError):
            while pipe.poll(END_SECONDS):
                pipe.recv()
            raise TimeoutError("a process of the benchmark did not end")


def listen_to(pipe: Connection, on_message: Callable[..., None]) -> None:
    """Call `on_message` with each message of another process, in a thread, until that process ends."""

    def listen() -> None:
        try:
            while True:
                on_message(*pipe.recv())
        except EOFError:
            pass  # the process was killed

    threading.Thread(target=listen, daemon=True).start()


def follow(pipe: Connection, id: str, folder: str, members: dict[str, str], app: Any = Noted) -> None:
    """Run a node until a message arrives through the pipe."""
    with open_node(id, folder, members, app):
        pipe.send("runs")
        pipe.recv()


def lead(node: geraft.OpenedNode) -> None:
    """Block until this node leads."""
    while node.wait_for_leader(30.0) != node.id:
        try:
            node.transfer_leadership(node.id)
        except GeraftError:
            time.sleep(0.1)


def bench(what: str, *options: object) -> dict[str, Any]:
    """Return the results of `geraft bench --json`."""
    command = [sys.executable, "-m", "geraft", "bench", what, "--json", *map(str, options)]
    answer: dict[str, Any] = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    return answer


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def size_below(path: Path) -> int:
    return sum(file.stat().st_size for file in path.rglob("*") if file.is_file())
