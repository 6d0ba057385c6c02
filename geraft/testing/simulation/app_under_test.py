"""Runs a user's state machine in a simulated cluster, and compares its replies and states between the servers.

The commands of the state machine are attached to the simulation's own writes. A command of a replicated object runs
only on the first server that applies its write, and the other servers apply its outcome.
"""

from __future__ import annotations

import os
import random
import tempfile
import weakref
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, Protocol, cast

from geraft.app import DiskRaftApp, LogTime, RaftApp, needs_copied_snapshots
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.invariants import InvariantBroken
from geraft.errors import ConfigError, Refused
from geraft.objects.app import ObjectApp
from geraft.objects.factory import app_from_factory, object_class_of, open_empty
from geraft.simple import SimpleRaftApp, overrides_fold
from geraft.testing.determinism import ItemsOf, compare_states, reader_of_states

AppFactory = Callable[[], Any]
"""Creates a SimpleRaftApp. Simulation also accepts factories of a ReplicatedObject or a RaftApp."""
Commands = Sequence[bytes] | Callable[[random.Random], bytes]

COMPARED_EVERY = 8
"""Number of entries between two comparisons of the states. The states are also compared at the end."""


class FromRaftApp(SimpleRaftApp):
    """An adapter that makes a RaftApp look like a SimpleRaftApp, whose snapshots are bytes.

    As on a node, a snapshot is a copy if the app makes copies, and a fold otherwise. The app gets a temporary directory
    through keep_beside(). It is closed, and the directory is deleted, when the adapter is garbage-collected.
    """

    def __init__(self, app: RaftApp) -> None:
        self._app = app
        self._index = 1  # of the last command; no command of a log has this index
        self._base: tuple[int, bytes] | None = None  # the index and the bytes of the last snapshot
        self._commands: list[bytes] = []  # those since that snapshot
        directory = tempfile.TemporaryDirectory(prefix="geraft-simulation-")
        app.keep_beside(os.path.join(directory.name, "snapshots"))
        weakref.finalize(self, _close, open_empty(app), directory)

    def process_read(self, request: bytes) -> bytes:
        return self._app.process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self._index = entry_index
        self._commands.append(request)  # a fold gets the refused commands too
        answer = self._app.process_write(request, entry_index)
        return answer[0] if isinstance(answer, tuple) else answer

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self._app.time_passed(time, entry_index)

    def next_deadline(self) -> float | None:
        return self._app.next_deadline()

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        if anew:
            self._commit()
        return self._app.state_hash(entry_index, anew)

    def _commit(self) -> None:
        if isinstance(self._app, DiskRaftApp):
            self._app.commit({}, self._index)

    def snapshot(self) -> bytes:
        self._commit()
        if (store := self._app.copy_snapshot(self._index)) is not None:
            store()
        elif needs_copied_snapshots(self._app):
            raise NotImplementedError("a fold receives neither times nor feature levels")
        elif self._base is None:
            self._app.fold_snapshot(None, self._commands, self._index)
        elif self._commands:
            old_index, old = self._base
            self._app.save_snapshot([old], old_index)  # again, as the apps of all servers may share one place
            self._app.fold_snapshot(old_index, self._commands, self._index)
            self._app.delete_snapshot(old_index)
        else:
            return self._base[1]
        snapshot = b"".join(self._app.open_snapshot(self._index))
        self._base, self._commands = (self._index, snapshot), []
        return snapshot

    def restore(self, snapshot: bytes | None) -> None:
        self._base, self._commands = None if snapshot is None else (self._index, snapshot), []
        if snapshot is not None:
            self._app.save_snapshot([snapshot], self._index)
        self._app.install_snapshot(None if snapshot is None else self._index)
        self._app.feature_level_raised(FEATURE_LEVEL)


def _close(close_app: Callable[[], None], directory: tempfile.TemporaryDirectory[str]) -> None:
    with directory:
        close_app()


def simple_app_of(factory: AppFactory) -> SimpleRaftApp:
    """Return the factory's app as a SimpleRaftApp. Raises ConfigError if the factory creates no app."""
    made = app_from_factory(factory)
    if not isinstance(made, SimpleRaftApp | RaftApp):
        raise ConfigError(
            f"the factory returned a {type(made).__name__}, not a ReplicatedObject, SimpleRaftApp or RaftApp"
        )
    return FromRaftApp(made) if isinstance(made, RaftApp) else made


def check_makes_snapshots(factory: AppFactory) -> None:
    """Raise ConfigError unless the factory's app can make a snapshot at any entry."""
    app = simple_app_of(factory)
    if isinstance(app, FromRaftApp):
        app.restore(None)
        try:
            app.snapshot()
        except NotImplementedError as error:
            raise ConfigError(
                f"the app can neither copy nor fold its state ({error!r}), so a simulation can't compare its states:"
                " implement copy_snapshot()"
            ) from None


class Judge(Protocol):
    """Compares the replies and states of the app on one server with those on the other servers.

    entries: what the first server has logged for each index and call of a replicated object; None stands for time.
    """

    entries: dict[tuple[int, bytes | None], list[bytes]]

    def replied(self, server: str, index: int, command: bytes, reply: bytes) -> None: ...

    def has_state(self, server: str, index: int, snapshot: bytes) -> None: ...

    def has_hash(self, server: str, index: int, hash: bytes) -> None: ...


class AppUnderTest:
    """The user's app on one simulated server, from the server's start to its end.

    At random times the app is replaced by a new one that is restored from a snapshot, as happens after a restart or on
    a lagging server. If the snapshot omits part of the state, the comparison between the servers detects that.
    """

    def __init__(self, server: str, factory: AppFactory, judge: Judge, rng: random.Random) -> None:
        self._server = server
        self._factory = factory
        self._judge = judge
        self._rng = rng
        self.restore(None)

    def process_write(self, index: int, command: bytes) -> None:
        self._judge.replied(self._server, index, command, self._apply(index, command)[-1])
        if index % COMPARED_EVERY == 0:
            self._judge.has_state(self._server, index, self._app.snapshot())
            hash = self._app.state_hash(index, index % (8 * COMPARED_EVERY) == 0)
            if hash is not None:
                self._judge.has_hash(self._server, index, hash() if callable(hash) else hash)
        if self._rng.random() < 0.1:
            self.restore(self._app.snapshot())

    def _apply(self, index: int, command: bytes | None) -> list[bytes]:
        """Apply the entries that a leader appends for the command, or for the passing of time. Return their replies."""
        entries = [] if command is None else [command]
        if self._object_app is not None:
            if (index, command) not in self._judge.entries:
                self._judge.entries[index, command] = self._object_app.entries_for(command, index)
            entries = self._judge.entries[index, command]
        return [self._reply_to(index, entry) for entry in entries]

    def _reply_to(self, index: int, entry: bytes) -> bytes:
        try:
            answer = self._app.process_write(entry, index)
        except Refused as refused:
            return f"refused: {refused}".encode()
        return answer if isinstance(answer, bytes) else answer[0]

    @property
    def hears_time(self) -> bool:
        """Whether the app overrides time_passed."""
        return type(self._app).time_passed is not SimpleRaftApp.time_passed

    def time_passed(self, time: LogTime, index: int) -> None:
        self._app.time_passed(time, index)
        self._apply(index, None)
        if self._rng.random() < 0.1:
            self.restore(self._app.snapshot())

    def next_deadline(self) -> float | None:
        if self._object_app is not None and self._object_app.is_deadline_reached():
            return self._object_app.context.elapsed_seconds  # a real leader would begin a turn
        return self._app.next_deadline()

    def snapshot(self) -> bytes:
        return self._app.snapshot()

    def fold(self, old_snapshot: bytes | None, commands: Sequence[bytes]) -> bytes:
        """Fold a snapshot with a new app, so that the fold can't use the state of the running app."""
        app: SimpleRaftApp = self._factory()
        return app.fold(old_snapshot, commands)

    def restore(self, snapshot: bytes | None) -> None:
        """Replace the app by a new one, restored from a snapshot of this server or another."""
        self._app: SimpleRaftApp = self._factory()
        self._app.restore(snapshot)
        self._object_app = None if object_class_of(self._app) is None else cast(ObjectApp, self._app)
        if self._object_app is not None:
            self._object_app.feature_level_raised(FEATURE_LEVEL)

    def compare(self, index: int) -> None:
        """Compare the state. Call this when the server has applied exactly the entries up to index."""
        self._judge.has_state(self._server, index, self._app.snapshot())

    def compare_snapshot(self, index: int, snapshot: bytes) -> None:
        """Compare the snapshot stored at the index with the state of the other servers.

        The snapshot may have been copied or folded on this server, or fetched from another server.
        """
        self._judge.has_state(f"{self._server} (in a snapshot)", index, snapshot)


def can_fold(factory: AppFactory) -> bool:
    """Whether the factory's apps can fold. Nodes fold only an app that has a fold() of its own."""
    try:
        app = factory()
        app.fold(None, [])  # nodes never fold an app that uses log time; a ReplicatedObject raises here
    except Exception:
        return False
    return overrides_fold(app)


class Comparison:
    """A Judge that raises InvariantBroken for the first reply or state that differs between servers.

    factory: the app_factory that was passed to Simulation.
    """

    def __init__(self, factory: AppFactory | None = None) -> None:
        self._factory = factory
        self.entries: dict[tuple[int, bytes | None], list[bytes]] = {}
        self._replies: dict[int, tuple[str, bytes]] = {}
        self._states: dict[int, tuple[str, bytes]] = {}
        self._hashes: dict[int, tuple[str, bytes]] = {}

    def has_hash(self, server: str, index: int, hash: bytes) -> None:
        first, expected = self._hashes.setdefault(index, (server, hash))
        if hash != expected:
            raise InvariantBroken(
                f"the app's state_hash does not depend on its state alone: after entry {index}, where all states are"
                f" equal, it is {expected!r} on {first}, and {hash!r} on {server}"
            )

    def replied(self, server: str, index: int, command: bytes, reply: bytes) -> None:
        first, expected = self._replies.setdefault(index, (server, reply))
        if reply != expected:
            raise InvariantBroken(
                f"the app is not deterministic: entry {index} ({command!r}) is answered with {expected!r} on {first},"
                f" with {reply!r} on {server}"
            )

    def has_state(self, server: str, index: int, snapshot: bytes) -> None:
        first, expected = self._states.setdefault(index, (server, snapshot))
        if snapshot == expected:
            return
        found = compare_states(expected, snapshot, self._items_of)
        if found is not None:
            key, one, other = found
            where = f" at key {key!r}" if key is not None else ""
            raise InvariantBroken(
                f"the app is not deterministic: after entry {index} the state differs{where}: {one} on {first},"
                f" {other} on {server}"
            )

    @cached_property
    def _items_of(self) -> ItemsOf | None:
        """Return the function that reads a snapshot by key, for apps whose equal states may have different bytes."""
        return reader_of_states(app_from_factory(self._factory)) if self._factory is not None else None
