"""The records that the cluster keeps about one Celery chord, and their lifetime.

A part is the outcome of one task of the chord's header. The parts of a chord have a dict of their own. The fields of
Progress are keys of a dict that all chords share. A chord that 0.7.0 or before has stored has the same parts, and only
the fields size, added and sent.

The entry that adds a part or sets the size also prolongs all other records, so they expire together, one period later.
The parts have one deadline as a whole dict, so the cost of that does not grow with their number.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from time import time
from typing import Any, NamedTuple

from geraft.structures import Dict, Lock, Structures
from geraft.structures.base.handle import call_store, checked_ttl
from geraft.structures.collections.dict_state import DictChange, DictExpiry, DictGuard
from geraft.structures.collections.transactions import Transaction
from geraft_jobs.outbox import Put, add_to

SIZE_WAIT_SECONDS = 30 * 24 * 3600.0
"""How much longer the field `early` lasts than the other records."""

PartKey = tuple[float, str]
"""The index of a task in the header, and the id of the task."""
Part = list[Any]
"""The final state of a header task, and its serialized result."""


class Progress(NamedTuple):
    """The stored fields of a chord.

    size: the number of tasks in the header. Celery sets it just before it sends the last of them.
    added: the number of tasks that joined the header later.
    early: the history of `added` until the size is set. That count may expire while a generator of the header pauses,
    and the size would then make an incomplete header look complete. For each time that the count began at zero, this
    list has its last value and the Unix time of that value.
    reporter: the id of the header task that reports the chord's error.
    sent: whether the body was sent or the error was reported.
    """

    size: int | None = None
    added: int = 0
    early: Sequence[Any] = ()
    reporter: str | None = None
    sent: bool = False

    @property
    def expired_counts(self) -> Sequence[Any]:
        """The items of `early` that no longer count in `added`."""
        return self.early[:-1] if self.added else self.early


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

    def set_size(self, size: int, began_at: float) -> None:
        """Set the size, and restore the counts of added tasks that have expired since the header began.

        began_at: the Unix time at which the sender began the header. Older counts belong to an abandoned chord with the
        same id. They are at least one period older, so the clocks of the machines may differ by half a period.
        """
        earlier_end = [self._removal("sent"), self._removal("reporter")]  # the same chord may be applied again
        changes = [*earlier_end, self._removal("early"), self._change("size", size)]
        if self._write_and_prolong([self._guard("early", None)], changes):
            return
        self.keep_added()  # the count must not expire after it is read
        while True:
            progress = self.progress()
            expired = sum(count for count, at in progress.expired_counts if at > began_at - (self._seconds or 0) / 2)
            guards = self._count_guards(progress) if expired else []
            restored = [self._change("added", progress.added + expired)] if expired else []
            if self._write_and_prolong(guards, [*changes, *restored]):
                return

    def save_header(self, encoded: Any) -> None:
        results, key, _ = self._header
        results.set(key, encoded, ttl_seconds=self._header_seconds())

    def count_early(self, progress: Progress, timeout_seconds: float | None) -> bool:
        """Count a task that joins the header before the size is set. Must not be repeated after it has returned True.

        Returns False, and counts nothing, if `progress` is out of date.
        """
        guards = [self._guard("size", None), *self._count_guards(progress)]
        added = progress.added + 1
        history = [*progress.expired_counts, [added, time()]]
        seconds = checked_ttl(None if self._seconds is None else self._seconds + SIZE_WAIT_SECONDS)
        changes = [self._change("added", added), (self._fields.name, self._key("early"), [history], seconds)]
        return call_store(self.store.with_options(timeout_seconds=timeout_seconds).dicts_change, guards, changes)

    def count_added(self, timeout_seconds: float | None) -> bool:
        """Count a task that joins the header after the size is set. Must not be repeated.

        Returns whether the count is new, so that keep_added() must follow. An older count lasts as long as the size.
        """
        fields = self.store.with_options(timeout_seconds=timeout_seconds).dict(self._fields.name)
        return bool(fields.incr(self._key("added")) == 1)

    def keep_added(self) -> None:
        """Give the count of added tasks its lifetime."""
        with suppress(KeyError):  # the chord has ended
            self._fields.expire(self._key("added"), self._seconds)

    def add_part(
        self,
        progress: Progress,
        key: PartKey,
        part: Part,
        guards: Sequence[DictGuard] = (),
        changes: Sequence[DictChange] = (),
    ) -> bool:
        """Add a part, and prolong the other records.

        Returns False, and adds nothing, if the part exists, the chord has ended, or the size in `progress` is out of
        date.

        guards, changes: further conditions and changes for the same log entry.
        """
        return self._write_and_prolong(
            [*guards, (self.parts.name, key, []), self._guard("sent", None), self._guard("size", progress.size)],
            [*changes, (self.parts.name, key, [part], checked_ttl(self._seconds))],
        )

    # The end

    def choose_reporter(self, task_id: str) -> bool:
        """Make the task the reporter of the chord's error, and return True, unless the chord has ended or has another
        reporter."""
        guards = [self._guard("sent", None), self._guard("reporter", None)]
        if call_store(self.store.dicts_change, guards, [self._change("reporter", task_id)]):
            return True
        progress = self.progress()
        return not progress.sent and progress.reporter == task_id

    def mark_sent(self, puts: Sequence[Put] = (), *, unless_reported: bool = False) -> bool:
        """End the chord and put the messages in one log entry. Returns False if the chord had ended before.

        unless_reported: also do nothing, and return False, if the chord has a reporter.
        """
        guards = [self._guard("sent", None), *([self._guard("reporter", None)] if unless_reported else [])]
        changes = [self._removal(field) for field in Progress._fields if field != "sent"]
        changes.append(self._change("sent", True))
        if not puts:
            return call_store(self.store.dicts_change, guards, changes)
        messages = Transaction(self.store)
        add_to(messages, list(puts))
        return call_store(self.store.change_and_put, guards, changes, messages.parts()[2])

    def delete_parts(self) -> None:
        self.store.delete(self.parts.name)

    # Lifetimes

    def _write_and_prolong(self, guards: list[DictGuard], changes: list[DictChange]) -> bool:
        seconds = checked_ttl(self._seconds)
        results, header_key, _ = self._header
        expiries: list[DictExpiry] = [
            (self.parts.name, [], seconds),
            (self._fields.name, [self._key("size")], seconds),
            (self._fields.name, [self._key("added")], seconds),
            (results.name, [header_key], checked_ttl(self._header_seconds())),
        ]
        return call_store(self.store.dicts_change_and_expire, guards, changes, expiries)

    def _header_seconds(self) -> float | None:
        """Return the time to live of the saved header. Users may restore it, so it lasts at least as long as a
        result."""
        seconds_min = self._header[2]
        return None if self._seconds is None or seconds_min is None else max(self._seconds, seconds_min)

    # Fields

    def _key(self, field: str) -> str:
        return f"{self.group} {field}"

    def _guard(self, field: str, value: Any) -> DictGuard:
        """Return the condition that the field has this value; with None, that it is missing."""
        return self._fields.name, self._key(field), [] if value is None else [value]

    def _count_guards(self, progress: Progress) -> list[DictGuard]:
        """Return the conditions that the counts of added tasks are still those of `progress`."""
        return [self._guard("added", progress.added or None), self._guard("early", progress.early or None)]

    def _change(self, field: str, value: Any) -> DictChange:
        return self._fields.name, self._key(field), [value], checked_ttl(self._seconds)

    def _removal(self, field: str) -> DictChange:
        return self._fields.name, self._key(field), [], 0
