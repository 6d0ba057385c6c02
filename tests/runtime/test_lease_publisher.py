"""The pending entries and the run that a follower shows with its read lease (docs/internals/hazards.md, rule 33)."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from geraft.app import LogTime
from geraft.core.entries import EntryBatch, EntryKind, EntryTime
from geraft.core.log import Log
from geraft.core.parts.read_lease import HeldReadLease
from geraft.replicated.encoding import encode_session_write
from geraft.replicated.sessions import close_session_command
from geraft.runtime.reads.lease_publisher import NO_LEASE, LeasePublisher
from geraft.runtime.reads.passing_reads import PENDING_BYTES_MAX, PENDING_ENTRIES_MAX
from geraft.testing.simulation.published_leases import SimulatedLeaseFile

GENERATION = 7


class Holder:
    """The state of a follower that a publisher reads. It holds a lease in term 1, and has applied entry 1."""

    leadership = None
    app = SimpleNamespace(diverged=False)
    term = last_applied = commit_index = 1

    def __init__(self) -> None:
        self.log, self.read_lease = Log(), HeldReadLease()
        self.publisher = LeasePublisher(self, "", lambda command: command == b"database", "n1")
        self.file = self.publisher._memory = SimulatedLeaseFile("store", lambda: 0.0)
        self.append(b"", kind=EntryKind.NOOP)
        self.grant(1)

    def append(self, *commands: bytes, kind: EntryKind = EntryKind.COMMAND) -> None:
        index = self.log.last_entry.index + 1
        time = EntryTime(index * 10**6, 0)
        self.log.append(EntryBatch(term=self.term, first_index=index, kind=kind, commands=commands, time=time))
        self.publisher.publish()

    def grant(self, commit_index: int) -> None:
        self.read_lease.extend(1.0, commit_index)
        self.publisher.publish()

    def drop_lease(self) -> None:
        self.read_lease.drop()
        self.publisher.publish()

    def pending(self, applied_index: int = 1) -> Any:
        tail = self.publisher.view.tail
        return tail and tail.entries_after(applied_index, GENERATION)


def test_readers_share_the_commands_and_times_that_the_app_lacks() -> None:
    holder = Holder()
    holder.append(b"a", b"b")
    holder.append(encode_session_write(1, 1, 1, b"c"), kind=EntryKind.SESSION)
    holder.append(b"", kind=EntryKind.NOOP)
    pending, record = holder.pending(), holder.file.read()
    assert pending.commands == [b"a", b"b", b"c"]
    assert pending.times == [LogTime(seconds, 0, GENERATION) for seconds in (2, 4, 5)]
    assert (pending.last_index, pending.run) == (record.read_index, record.run)
    holder.grant(1)
    assert holder.pending() is pending
    assert holder.pending(applied_index=3).commands == [b"c"]


@pytest.mark.parametrize(
    ("kind", "commands"),
    [
        (EntryKind.LEVEL, [b"level"]),
        (EntryKind.VERDICT, [b"verdict"]),
        (EntryKind.SESSION, [close_session_command(1)]),
        (EntryKind.COMMAND, [bytes(PENDING_BYTES_MAX)]),
        (EntryKind.COMMAND, [b"a"] * PENDING_ENTRIES_MAX),
    ],
)
def test_rule_33_other_kinds_and_backlogs_conflict_until_applied(kind: EntryKind, commands: list[bytes]) -> None:
    holder = Holder()
    holder.append(*commands, kind=kind)
    holder.append(b"last")
    assert holder.pending() is None
    assert holder.pending(applied_index=1 + len(commands)).commands == [b"last"]


def test_rule_33_no_read_passes_entries_that_have_not_arrived() -> None:
    holder = Holder()
    holder.append(b"a")
    holder.grant(3)
    assert holder.pending() is None
    assert holder.file.read().database_index == 3
    holder.append(b"b")
    assert holder.pending().commands == [b"a", b"b"]


def test_rule_33_entries_of_an_earlier_term_are_never_offered() -> None:
    holder = Holder()
    holder.append(b"a", b"b")
    earlier_run = holder.pending().run
    holder.term = 2
    holder.drop_lease()
    holder.grant(3)
    assert (holder.publisher.view, holder.file.read()) == (NO_LEASE, None)
    holder.log.truncate_to(1)
    holder.append(b"", kind=EntryKind.NOOP)
    holder.append(b"database")
    assert holder.pending() is None, "the app lacks the first entry of the term"
    holder.last_applied = 2
    holder.grant(3)
    pending, record = holder.pending(applied_index=2), holder.file.read()
    assert (pending.commands, record.database_index) == ([b"database"], 3)
    assert pending.run == record.run != earlier_run


def test_rule_33_run_lasts_until_the_lease_is_dropped() -> None:
    holder = Holder()
    run = holder.file.read().run
    holder.append(b"a")
    holder.grant(2)
    assert holder.file.read().run == run
    holder.drop_lease()
    holder.grant(2)
    assert holder.file.read().run != run
