"""Simulated servers whose app is the real DatabasesApp with its write leases. Only the page store is a stand-in."""

from __future__ import annotations

import marshal
import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from geraft.app import LogTime, MakeSnapshot
from geraft.calls.requests import Call
from geraft.common.level_rules import RULES
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.messages import PeerMessage
from geraft.core.settings import Settings
from geraft.errors import NoLeader
from geraft.objects.app import ObjectApp
from geraft.pages.app import DatabasesApp
from geraft.pages.deltas import EMPTY_PAGE, Delta
from geraft.pages.extension import DatabasesExtension
from geraft.pages.state import DatabaseState, Head
from geraft.simple import SimpleRaftApp, TimedAppAdapter
from geraft.structures import Structures
from geraft.testing.simulation import parts, server
from geraft.threads.waiters import fail
from geraft.transport.members.member_support import MemberSupport

NAME = "main"
PAGE_COUNT = 3
EMPTY_PAGES = (EMPTY_PAGE,) * PAGE_COUNT


class MemoryStore(SimpleRaftApp):
    """The page store of the only database, and the structures beside it. A crash loses its content."""

    has_data_files = has_user_code = has_converted = awaits_defaults = False
    kind, default_hash = Structures, None

    def __init__(self) -> None:
        empty = ObjectApp(Structures)
        self.name_guard, self.is_locked, self.prepare_snapshot = (
            empty.name_guard,
            empty.is_locked,
            empty.prepare_snapshot,
        )
        self.defaults, self.owner = empty.defaults, empty.owner
        self.context = SimpleNamespace(feature_level=1, rules=RULES[1], elapsed_seconds=0.0, generation=0)
        self.context.refuses_old_calls = True
        self.databases: dict[str, DatabaseState] = {}
        self.stores = {NAME: self}
        self.restore(None)

    def get(self, name: str) -> MemoryStore:
        return self

    def stage(self, deltas: list[Delta]) -> None:
        self.staged += deltas

    def drop_staged(self, name: str = NAME) -> None:
        self.staged: list[Delta] = []

    remove = drop_staged

    def commit(self, head: Head, deltas: list[Delta], staged_count: int, writes_behind: bool) -> None:
        pages = list(self.pages)
        for delta in self.staged + deltas:
            pages[delta.number - 1] = delta.apply_to(pages[delta.number - 1])
        self.head, self.pages, self.staged = head, tuple(pages), []

    def write_behind(self) -> None:
        pass

    delete_if_unused = write_behind

    def lose(self, name: str, reason: str) -> Exception:
        return AssertionError(f"a commit breaks the chain of a page store: {reason}")

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self.context.elapsed_seconds = time.elapsed_seconds

    def feature_level_raised(self, level: int) -> None:
        self.context.rules = RULES[level]

    def snapshot(self) -> bytes:
        records = {name: database.to_record() for name, database in self.databases.items()}
        state = records, self.pages, list(map(tuple, self.staged)), self.context.elapsed_seconds
        return zlib.compress(marshal.dumps(state, 2), 1)

    def restore(self, snapshot: bytes | None) -> None:
        state = marshal.loads(zlib.decompress(snapshot)) if snapshot else ({}, EMPTY_PAGES, [], 0.0)
        records, pages, staged, self.context.elapsed_seconds = state
        self.databases.clear()
        self.databases.update({name: DatabaseState.from_record(record) for name, record in records.items()})
        self.head = self.databases.get(NAME, DatabaseState()).head
        self.pages, self.staged = pages, [Delta(*delta) for delta in staged]

    def process_read(self, *arguments: Any) -> Any:
        raise AssertionError("only the database gets calls")

    process_write = process_read


class MemoryDatabases(DatabasesApp):
    """Reports each applied command to the simulation, and makes snapshots at random."""

    copy_snapshot = TimedAppAdapter.copy_snapshot
    install_snapshot = TimedAppAdapter.install_snapshot

    def __init__(self, world: Any, store: Any, repository: Any) -> None:
        super().__init__(store, repository, DatabasesExtension)
        self._world, self._files, self._databases = world, store, store.databases

    def keep_beside(self, path: str) -> None:
        TimedAppAdapter.keep_beside(self, path)

    def open_files(self, *arguments: Any) -> None:
        pass

    close_files = open_files

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        world, (answer, _) = self._world, super().process_write(request, entry_index)
        world.applied(entry_index, request, self._files)
        return answer, MakeSnapshot.COPY if world.rng.random() < world.snapshot_chance else MakeSnapshot.NONE


class DatabaseParts(parts.SimulatedParts):
    def __init__(self, node: Any, referee: Any, settings: Any) -> None:
        node.store = MemoryStore()
        app = MemoryDatabases(node.world, node.store, node.repository)
        with patch.object(parts, "to_raft_app", lambda *_: app):
            super().__init__(node, referee, replace(settings, level_allowed=FEATURE_LEVEL))

    def _state_is(self, snapshot: Any) -> None:
        self.applied_index = snapshot.index


class DatabaseServer(server.SimulatedServer):
    store: MemoryStore

    def start(self, settings: Settings) -> None:
        with patch.object(server, "SimulatedParts", DatabaseParts):
            super().start(settings)
        self.loop.park = partial(self._resubmit, self.loop.park)  # type: ignore[method-assign, assignment]

    @staticmethod
    def _resubmit(park: Callable[[list[Call]], None], calls: list[Call]) -> None:
        """Park only the returned calls that wait for a leader, as a real node does. Its own LEASE calls do not."""
        fail([call for call in calls if not call.wait_for_leader], NoLeader("the leader did not accept the call"))
        park([call for call in calls if call.wait_for_leader])

    def arrived(self, message: PeerMessage) -> None:
        self.loop.calls.levels.record_support(MemberSupport(message.sender, FEATURE_LEVEL, FEATURE_LEVEL))
        super().arrived(message)

    def _turn(self) -> None:
        if self.raft is not None:  # the loop of a real node has no turn after the node has stopped
            super()._turn()

    def _snapshot_saved(self, index: int, content: bytes) -> None:
        pass

    def leftovers(self) -> Sequence[object]:
        """Return the writers and places that the node has in its memory or in its applied state."""
        leases: Any = self._parts.extension._leases
        places = [place for queue in leases._queues.values() for place in queue.places.values()]
        logged = self.store.databases[NAME].writers
        return [*leases._local.writers.values(), *places, *logged, *self.loop.callers.awaiting_lease.values()]
