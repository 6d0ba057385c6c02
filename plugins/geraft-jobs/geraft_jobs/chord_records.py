"""The records that the cluster keeps about one Celery chord, and their lifetime.

A part is the outcome of one task of the chord's header. The parts of a chord have a dict of their own. The fields of
Progress are keys of a dict that all chords share. Workers of 0.7.0 use the same parts, and the fields size, added and
sent.

Every record must last for result_expires after the latest part was added. Each key has its own time to live, so
prolonging all parts whenever one is added would take quadratic time. The records therefore get a reserve, and are
prolonged only when a part finds that the reserve is used up. The reserve doubles each time, so a chord of n parts is
prolonged about log2(n) times at most. The records of an abandoned chord outlast its latest part by up to about twice
result_expires, plus the time for which the chord has run.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from geraft.structures import Dict, Lock, Structures
from geraft.structures.base.handle import call_store, checked_ttl
from geraft.structures.collections.dict_state import DictChange, DictGuard
from geraft.structures.collections.transactions import Transaction
from geraft_jobs.outbox import Put, add_to

KEYS_PER_ENTRY = 250
"""Number of keys that one log entry prolongs."""

PartKey = tuple[float, str]
"""The index of a task in the header, and the id of the task."""
Part = list[Any]
"""The final state of a header task, and its serialized result."""


class Progress(NamedTuple):
    """The stored fields of a chord.

    size: the number of tasks in the header. Celery sets it just before it sends the last of them.
    added: the number of tasks that joined the header later.
    reserve: the seconds for which the records need no prolonging, counted from when they were last prolonged.
    fresh: equals `reserve`, and expires when the reserve is used up.
    reporter: the id of the header task that reports the chord's error.
    sent: whether the body was sent or the error was reported.
    """

    size: int | None = None
    added: int = 0
    reserve: float | None = None
    fresh: float | None = None
    reporter: str | None = None
    sent: bool = False


class ChordRecords:
    """The records of one chord. All methods raise the errors of calls to the cluster.

    name: the prefix for the names of the structures.
    group: the id of the chord's header.
    seconds: how long the records must last after the latest part; None for ever.
    header: the dict, key and minimum lifetime of the GroupResult that is saved for a nested header.
    """

    def __init__(
        self,
        store: Structures,
        name: str,
        group: str,
        seconds: float | None,
        header: tuple[Dict[bytes, Any], bytes, float | None],
    ) -> None:
        self.store, self.group = store, group
        self.parts: Dict[PartKey, Part] = store.dict(f"{name} chord {group}")
        self._fields: Dict[str, Any] = store.dict(f"{name} chords")
        self._name, self._seconds, self._header = name, seconds, header

    def progress(self) -> Progress:
        found = self._fields.get_many(self._key(field) for field in Progress._fields)
        return Progress(**{key.rpartition(" ")[2]: value for key, value in found.items()})

    def lock(self) -> Lock:
        """Return the lock for ending the chord in more than one step."""
        return self.store.lock(f"{self._name} chord lock {self.group}")

    # The header

    def set_size(self, size: int) -> None:
        earlier_end = [self._removal("sent"), self._removal("reporter")]  # the same chord may be applied again
        call_store(self.store.dicts_change, [], [*earlier_end, self._change("size", size, self._seconds)])

    def save_header(self, encoded: Any) -> None:
        results, key, _ = self._header
        results.set(key, encoded, ttl_seconds=self._header_seconds(self._seconds))

    def count_added(self, timeout_seconds: float | None) -> None:
        """Count a task that joins the header. Must not be repeated. Call keep_added() afterwards."""
        self.store.with_options(timeout_seconds=timeout_seconds).dict(self._fields.name).incr(self._key("added"))

    def keep_added(self) -> None:
        """Give the count of added tasks its lifetime."""
        reserve = self._next_reserve(self.progress())  # another worker may begin the next reserve at any moment
        with suppress(KeyError):  # the chord has ended
            self._fields.expire(self._key("added"), self._lifetime(reserve))

    def add_part(
        self,
        progress: Progress,
        key: PartKey,
        part: Part,
        guards: Sequence[DictGuard] = (),
        changes: Sequence[DictChange] = (),
    ) -> Progress | None:
        """Add a part, prolong the other records if necessary, and return the new progress.

        Returns None, and adds nothing, if the part exists, the chord has ended, or `progress` is out of date.

        guards, changes: further conditions and changes for the same log entry.
        """
        guards = [*guards, (self.parts.name, key, []), self._guard("sent", None), self._guard("size", progress.size)]
        changes = list(changes)
        if progress.fresh is not None:
            guards.append(self._guard("fresh", progress.fresh))
        elif self._seconds is not None:
            reserve = self._next_reserve(progress)
            self._prolong(progress, self._lifetime(reserve))
            changes += [self._change("reserve", reserve, self._lifetime(reserve))]
            changes += [self._change("fresh", reserve, reserve)]
            progress = progress._replace(reserve=reserve, fresh=reserve)
        lifetime = self._lifetime(progress.fresh)
        changes.append((self.parts.name, key, [part], checked_ttl(lifetime)))
        if progress.size is not None:
            # The size must expire first. Without `added` and the early parts, the rest could look complete.
            changes.append(self._change("size", progress.size, self._seconds))
        return progress if call_store(self.store.dicts_change, guards, changes) else None

    # The end

    def choose_reporter(self, task_id: str) -> bool:
        """Make the task the reporter of the chord's error, and return True, unless the chord has ended or has another
        reporter."""
        guards = [self._guard("sent", None), self._guard("reporter", None)]
        if call_store(self.store.dicts_change, guards, [self._change("reporter", task_id, self._seconds)]):
            return True
        progress = self.progress()
        return not progress.sent and progress.reporter == task_id

    def mark_sent(self, puts: Sequence[Put] = (), *, unless_reported: bool = False) -> bool:
        """End the chord and put the messages in one log entry. Returns False if the chord had ended before.

        unless_reported: also do nothing, and return False, if the chord has a reporter.

        With messages, it raises FeatureLevelTooLow below feature level 2.
        """
        guards = [self._guard("sent", None), *([self._guard("reporter", None)] if unless_reported else [])]
        changes = [self._removal(field) for field in Progress._fields if field != "sent"]
        changes.append(self._change("sent", True, self._seconds))
        if not puts:
            return call_store(self.store.dicts_change, guards, changes)
        messages = Transaction(self.store)
        add_to(messages, list(puts))
        return call_store(self.store.change_and_put, guards, changes, messages.parts()[2])

    def delete_parts(self) -> None:
        self.store.delete(self.parts.name)

    # Lifetimes

    def _next_reserve(self, progress: Progress) -> float | None:
        if self._seconds is None:
            return None
        return 2 * progress.reserve if progress.reserve else self._seconds / 2

    def _lifetime(self, reserve: float | None) -> float | None:
        """Return the time to live of a record. It has a margin, because a reserve begins only after the prolonging."""
        return None if self._seconds is None or reserve is None else reserve + 1.5 * self._seconds

    def _header_seconds(self, lifetime: float | None) -> float | None:
        """Return the time to live of the saved header. Users may restore it, so it lasts at least as long as a
        result."""
        seconds_min = self._header[2]
        return None if lifetime is None or seconds_min is None else max(lifetime, seconds_min)

    def _prolong(self, progress: Progress, lifetime: float | None) -> None:
        """Set the time to live of the records that add_part() does not write."""
        seconds = checked_ttl(lifetime)
        calls: list[tuple[str, Any, float]] = [(self.parts.name, key, seconds) for key in self.parts]
        if progress.added:
            calls.append((self._fields.name, self._key("added"), seconds))
        results, key, _ = self._header
        if key in results:
            calls.append((results.name, key, checked_ttl(self._header_seconds(lifetime))))
        for start in range(0, len(calls), KEYS_PER_ENTRY):
            call_store(self.store.dict_expire.many, calls[start : start + KEYS_PER_ENTRY])

    # Fields

    def _key(self, field: str) -> str:
        return f"{self.group} {field}"

    def _guard(self, field: str, value: Any) -> DictGuard:
        """Return the condition that the field has this value; with None, that it is missing."""
        return self._fields.name, self._key(field), [] if value is None else [value]

    def _change(self, field: str, value: Any, seconds: float | None) -> DictChange:
        return self._fields.name, self._key(field), [value], checked_ttl(seconds)

    def _removal(self, field: str) -> DictChange:
        return self._fields.name, self._key(field), [], 0
