"""Writes through the parts of a node without Raft: the reference for writes.py.

    python benchmarks/floor.py [--callers 64] [--writes 60000] [--json]

A leader and two followers, each in its own process. A write is answered once two of the three have synced it, in SQLite
with synchronous=FULL. Batches, sockets and threads are as in a node; terms, checks and recovery after a crash are
missing. So a safe log made of these parts can't be faster.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import socket
import sqlite3
import struct
import sys
import tempfile
import threading
import time
from collections import deque
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any

import gevent
import gevent.socket
from run_limits import parse_and_supervise

HEAD = struct.Struct("<IQI")
"""Head of a batch on the wire: number of bytes that follow, first index, number of commands."""
DONE = struct.Struct("<Q")
"""The acknowledgement: the last index on disk."""
COMMAND = b"k%04d" + b"x" * 100

Batch = tuple[int, int, bytes]
"""First index, number of commands, and their bytes."""


class Log:
    def __init__(self, path: str) -> None:
        self._database = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self._database.execute("PRAGMA journal_mode = WAL")
        self._database.execute("PRAGMA synchronous = FULL")
        self._database.execute("CREATE TABLE batches (first_index INTEGER PRIMARY KEY, count INTEGER, commands BLOB)")

    def write_next(self, waiting: SimpleQueue[Batch]) -> int:
        """Wait for batches, write all of them in one transaction, and return the last index."""
        batches = [waiting.get()]
        while not waiting.empty():
            batches.append(waiting.get())
        self._database.execute("BEGIN")
        self._database.executemany("INSERT INTO batches VALUES (?, ?, ?)", batches)
        self._database.execute("COMMIT")
        first_index, count, _ = batches[-1]
        return first_index + count - 1


def received(connection: Any, size: int, rest: bytearray) -> bytes:
    """Return the next `size` bytes of the connection. `rest` holds bytes that were received too early."""
    while len(rest) < size:
        chunk = connection.recv(256 * 1024)
        if not chunk:
            raise EOFError
        rest += chunk
    taken = bytes(rest[:size])
    del rest[:size]
    return taken


def follow(pipe: Connection, path: str) -> None:
    """Run a follower: the hub reads batches, and a thread writes and acknowledges them."""
    listener = socket.create_server(("127.0.0.1", 0))
    pipe.send(listener.getsockname()[1])
    connection, _ = listener.accept()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    waiting: SimpleQueue[Batch] = SimpleQueue()
    answers = os.dup(connection.fileno())

    def write_on() -> None:
        log = Log(path)
        while True:
            os.write(answers, DONE.pack(log.write_next(waiting)))

    threading.Thread(target=write_on, daemon=True).start()
    incoming, rest = gevent.socket.socket(fileno=connection.detach()), bytearray()
    while True:
        size, first_index, count = HEAD.unpack(received(incoming, HEAD.size, rest))
        waiting.put((first_index, count, received(incoming, size, rest)))


class Waiting:
    """A command, and the greenlet that waits for its answer."""

    __slots__ = ("answer", "caller", "command")

    def __init__(self, command: bytes) -> None:
        self.command = command
        self.caller: Any = gevent.getcurrent()
        self.answer = 0


class Leader:
    """The leader. Callers are greenlets of the thread that creates it. The loop has its own hub; log and app have
    threads."""

    def __init__(self, ports: list[int], path: str) -> None:
        self._ports = ports
        self._path = path
        self._commands: deque[Waiting] = deque()
        self._uncommitted: deque[tuple[int, list[Waiting]]] = deque()
        self._to_log: SimpleQueue[Batch] = SimpleQueue()
        self._to_app: SimpleQueue[list[Waiting]] = SimpleQueue()
        self._answered: deque[list[Waiting]] = deque()
        self._on_disk = [0] * (1 + len(ports))
        self._callers_wake = gevent.get_hub().loop.async_()
        self._callers_wake.start(self._wake_callers)
        ready = threading.Event()
        for run in (lambda: self._lead(ready), self._write_on, self._apply_on):
            threading.Thread(target=run, daemon=True).start()
        ready.wait()

    def apply(self, command: bytes) -> int:
        waiting = Waiting(command)
        self._commands.append(waiting)
        if len(self._commands) == 1:
            self._loop_wakes.send()
        gevent.get_hub().switch()
        return waiting.answer

    def _wake_callers(self) -> None:
        while self._answered:
            for waiting in self._answered.popleft():
                waiting.caller.switch()

    def _lead(self, ready: threading.Event) -> None:
        loop, news = gevent.get_hub().loop, gevent.event.Event()
        self._loop_wakes, self._log_wakes = loop.async_(), loop.async_()
        self._loop_wakes.start(news.set)
        self._log_wakes.start(self._commit)
        followers = []
        for number, port in enumerate(self._ports, 1):
            connection = gevent.socket.create_connection(("127.0.0.1", port))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            followers.append(connection)
            gevent.spawn(self._hear, number, connection)
        ready.set()
        last_index = 0
        while True:
            news.wait()
            news.clear()
            taken = [self._commands.popleft() for _ in range(len(self._commands))]
            if not taken:
                continue
            commands = b"".join([waiting.command for waiting in taken])
            batch = last_index + 1, len(taken), commands
            last_index += len(taken)
            self._uncommitted.append((last_index, taken))
            for connection in followers:
                connection.sendall(HEAD.pack(len(commands), *batch[:2]) + commands)
            self._to_log.put(batch)

    def _write_on(self) -> None:
        log = Log(self._path)
        while True:
            self._on_disk[0] = log.write_next(self._to_log)
            self._log_wakes.send()

    def _hear(self, number: int, connection: Any) -> None:
        rest = bytearray()
        with contextlib.suppress(EOFError):  # raised at the end
            while True:
                (self._on_disk[number],) = DONE.unpack(received(connection, DONE.size, rest))
                self._commit()

    def _commit(self) -> None:
        committed = sorted(self._on_disk)[len(self._on_disk) // 2]
        while self._uncommitted and self._uncommitted[0][0] <= committed:
            self._to_app.put(self._uncommitted.popleft()[1])

    def _apply_on(self) -> None:
        state: dict[bytes, bytes] = {}
        while True:
            batch = self._to_app.get()
            for waiting in batch:
                state[waiting.command[:5]] = waiting.command
                waiting.answer = len(state)
            self._answered.append(batch)
            self._callers_wake.send()


def measure(leader: Leader, callers: int, writes: int) -> dict[str, float]:
    latencies: list[float] = []
    numbers = iter(range(writes))

    def call_on() -> None:
        for number in numbers:
            began = time.perf_counter()
            leader.apply(COMMAND % (number % 1000))
            latencies.append(time.perf_counter() - began)

    began = time.perf_counter()
    gevent.joinall([gevent.spawn(call_on) for _ in range(callers)], raise_error=True)
    seconds = time.perf_counter() - began
    return {"operations_per_second": writes / seconds, "p50_ms": sorted(latencies)[writes // 2] * 1000}


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--callers", type=int, default=64)
    arguments.add_argument("--writes", type=int, default=0, help="by default as many as geraft bench writes")
    arguments.add_argument("--json", action="store_true")
    given = parse_and_supervise(arguments)
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as folder:
        ports = []
        for number in (1, 2):
            pipe, theirs = context.Pipe()
            context.Process(target=follow, args=(theirs, f"{folder}/follower{number}.db"), daemon=True).start()
            ports.append(pipe.recv())
        leader = Leader(ports, f"{folder}/leader.db")
        leader.apply(COMMAND % 0)
        result = measure(leader, given.callers, given.writes or min(200_000, 2_000 + 1_000 * given.callers))
    if given.json:
        print(json.dumps(result))
    else:
        print(f"{given.callers} callers: {result['operations_per_second']:,.0f}/s, p50 {result['p50_ms']:.2f} ms")
    sys.stdout.flush()
    for follower in multiprocessing.active_children():
        follower.terminate()
    os._exit(0)  # threads of the leader still run greenlets, which may crash an interpreter that ends


if __name__ == "__main__":
    main()
