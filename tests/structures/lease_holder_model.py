"""A log, the apps of its leader and of a lease holder, and a worker of that holder with kept values.

The test decides when entries are committed and applied. There are no threads, and no real clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any
from unittest.mock import patch

from geraft.app import LogTime
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import Refused
from geraft.frameworks import kept_values
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_call, read_answer, seal_method
from geraft.objects.methods import command
from geraft.objects.state_machine.runner import RunPlan
from geraft.replicated.pending_entries import PendingEntries
from geraft.replicated.query_time import last_entry_age
from geraft.storage.lease_file import LeaseFileReader, LeaseRecord
from geraft.structures import Structures
from geraft.structures.collections.cache_answer import CacheAnswer

CACHE = "pages"


class Site(Structures, name="Site"):
    @command
    def change_in_place(self, key: str) -> None:
        value = self.cache(CACHE).get(key)
        if isinstance(value, list):
            value.append(0)

    @command
    def fail(self) -> None:
        raise ValueError("this changes nothing")


def encode(name: str, *arguments: Any) -> bytes:
    method = Site._geraft_methods[name]
    return pack_call(seal_method("Site", method), method, method.bind(arguments, {}))


class Replica:
    def __init__(self, log: list[tuple[LogTime, bytes]], kind: type[Site], level: int) -> None:
        self._log, self._level = log, level
        self.app = ObjectApp(kind)
        self.app.accept_old_calls()
        self.app.feature_level_raised(self._level)
        self.index = 0

    def apply_up_to(self, index: int) -> None:
        for time, request in self._log[self.index : index]:
            self.index += 1
            self.app.time_passed(time, self.index)
            with suppress(Refused):
                self.app.process_write(request, self.index)

    def install_snapshot_of(self, other: Replica) -> None:
        self.app.restore(other.app.snapshot())
        self.app.feature_level_raised(self._level)
        self.index = other.index

    def answer(self, request: bytes) -> Any:
        try:
            return self.app.process_read(request)
        except Refused as refused:
            return str(refused)


class LeaseHolder:
    """The leader has applied exactly the committed entries. The holder has the whole log.

    idle_seconds: the time by the machine's wall clock since the last entry.
    while_answer_travels: a function that runs once, between the next answer and its arrival at the worker.
    """

    def __init__(self, kind: type[Site] = Site, level: int = FEATURE_LEVEL) -> None:
        self.log: list[tuple[LogTime, bytes]] = []
        self._new_replica = lambda: Replica(self.log, kind, level)
        self.leader, self.holder = self._new_replica(), self._new_replica()
        self.run = 1
        self.kept = kept_values.KeptValues(LeaseFileReader(""))
        self.idle_seconds = 0.0
        self.while_answer_travels: Callable[[], object] | None = None
        self.question_count = 0
        self._time = LogTime(0, 1e9, 1)

    def append(self, request: bytes, seconds: float = 0.01, skipped_seconds: float = 0.0) -> None:
        elapsed_seconds, wall_seconds, _ = self._time
        self._time = LogTime(elapsed_seconds + seconds, wall_seconds + seconds + skipped_seconds, 1)
        # An outcome follows from the whole log.
        if self.leader.app.context.outcomes and self.leader.app.is_own_call(request):
            runner = self._new_replica()
            runner.apply_up_to(len(self.log))
            (request,) = runner.app.run_calls(RunPlan(1, self._time, len(self.log) + 1), [request])
        self.log.append((self._time, request))

    def commit(self) -> None:
        self.leader.apply_up_to(len(self.log))

    def write(self, name: str, *arguments: Any) -> None:
        """Append a command for the cache, and apply the log everywhere."""
        self.append(encode(name, CACHE, *arguments))
        self.commit()
        self.holder.apply_up_to(len(self.log))

    def change_term(self) -> None:
        del self.log[self.leader.index :]
        self.run += 1

    def read_past(self, request: bytes) -> bytes | None:
        times, commands = zip(*self.log[self.holder.index :], strict=True)
        return self.holder.app._geraft_read_past(request, PendingEntries(commands, times, len(self.log), self.run))

    def committed(self, keys: Sequence[str]) -> dict[str, Any]:
        return read_answer(self.leader.app.process_read(encode("cache_get", CACHE, list(keys))))

    def set(self, key: str, value: Any, ttl_seconds: float = 0, meanwhile: Callable[[], object] = bool) -> None:
        """Set the key in the worker. meanwhile: a function that runs between the commit and its answer."""

        def write() -> None:
            self.append(encode("cache_set", CACHE, {key: value}, ttl_seconds))
            self.commit()
            meanwhile()

        with patch.object(kept_values, "wall_clock", lambda: self.idle_seconds):
            self.kept.set(key, value, ttl_seconds, write)

    def get(self, keys: Sequence[str]) -> dict[str, Any]:
        """Read the keys in the worker."""
        lease = LeaseRecord(math.inf, self.run, 0, self.holder.index, len(self.log))
        context = copy_context()
        context.run(last_entry_age.set, (self._time, self.idle_seconds))
        with patch.object(kept_values, "wall_clock", lambda: self.idle_seconds):
            values, _, _ = self.kept.find(keys, lease) or context.run(self.kept.ask, keys, lease, self._ask)
        return values

    def _ask(self, keys: Sequence[str], since: Sequence[int] | None) -> CacheAnswer:
        self.question_count += 1
        request = encode("_geraft_cache_look_up", CACHE, list(keys), since)
        if self.holder.index == len(self.log):
            answer = self.holder.app.process_read(request)
        else:
            answer = self.read_past(request) or self.leader.app.process_read(request)
        meanwhile, self.while_answer_travels = self.while_answer_travels, None
        if meanwhile is not None:
            meanwhile()
        return CacheAnswer._make(read_answer(answer))
