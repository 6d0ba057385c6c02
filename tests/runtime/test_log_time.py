"""Apps get the time of the log: on every node before the same entry, also without writes and after restarts."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest
from runtime_parts import Journal, applier_events, wait_for_heartbeats, wait_until

import geraft
from geraft import LogTime, SimpleRaftApp
from geraft.core.entries import NO_TIME, EntryBatch, EntryId, EntryKind, EntryTime
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.errors import Refused
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import cluster_state, sessions
from geraft.replicated.applied_time import AppliedTime, due_in_us
from geraft.replicated.encoding import encode_level
from geraft.runtime.applying.applier import Applier, ApplyWork, InstallWork
from geraft.runtime.applying.callbacks import SnapshotMaker
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import ComponentSettings
from geraft.simple import MemoryRepository, to_raft_app
from geraft.storage import MemoryStorage
from geraft.storage.base import Identity
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle
from geraft.testing.virtual import bootstrap_batch, configuration_of

SECOND = 1_000_000


class Candles(SimpleRaftApp):
    """Each command lights a candle for so many seconds; the state is the list of events."""

    def __init__(self) -> None:
        self.burning: dict[str, float] = {}
        self.time = LogTime()
        self.happened: list[str] = []
        self.fail: Callable[[], None] = lambda: None

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        name, seconds = request.decode().split()
        self.burning[name] = self.time.elapsed_seconds + float(seconds)
        self.happened.append(f"{entry_index} {name}")
        return b""

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self.fail()
        self.time = time
        for name in [name for name, until in self.burning.items() if until <= time.elapsed_seconds]:
            del self.burning[name]
            self.happened.append(f"{entry_index} {name} is out")

    def next_deadline(self) -> float | None:
        return min(self.burning.values(), default=None)

    def process_read(self, request: bytes) -> bytes:
        return "\n".join(self.happened).encode()

    def snapshot(self) -> bytes:
        burning = " ".join(f"{name} {until!r}" for name, until in self.burning.items())
        return "\n".join([repr(self.time.elapsed_seconds), burning, *self.happened]).encode()

    def restore(self, snapshot: bytes | None) -> None:
        elapsed, burning, *self.happened = (snapshot or b"0.0\n").decode().split("\n")
        self.time = LogTime(float(elapsed))
        names, *_ = [burning.split()]
        self.burning = {name: float(until) for name, until in zip(names[::2], names[1::2], strict=True)}


class Bench:
    """An applier, and the deadlines that it reports."""

    def __init__(self, app: SimpleRaftApp | None = None) -> None:
        self.app = app or Candles()
        self.reported: list[tuple[EntryTime, int]] = []
        self.repository = MemoryRepository()
        self.failures: list[str] = []
        self.applier = Applier(
            to_raft_app(self.app, self.repository),
            MemoryStorage(),
            retry_seconds=0.001,
            retry_max_seconds=0.001,
            on_crash=lambda error: None,
        )
        events = applier_events(
            apply_failed=lambda index, attempt, error: self.failures.append(str(error)),
            deadline_changed=lambda time, due_us: self.reported.append((time, due_us)),
        )
        self.applier.connect(events, SnapshotMaker())

    def apply(self, *batches: EntryBatch) -> None:
        self.applier.work(ApplyWork(batches[0].first_index, batches[-1].last_index, batches, []))


def batch(index: int, elapsed_us: int, *commands: bytes, wall_us: int = 7) -> EntryBatch:
    kind = EntryKind.COMMAND if commands else EntryKind.NOOP
    time = EntryTime(elapsed_us, wall_us) if elapsed_us else NO_TIME
    return EntryBatch(term=1, first_index=index, kind=kind, commands=commands or (b"",), time=time)


def test_due_items_expire_before_the_commands_of_the_entry() -> None:
    bench = Bench()
    bench.apply(batch(1, SECOND, b"a 1.0", b"b 5.0"), batch(3, 2 * SECOND, b"c 0.5"))
    assert bench.app.process_read(b"").split(b"\n") == [b"1 a", b"2 b", b"3 a is out", b"3 c"]
    assert bench.reported == [(EntryTime(2 * SECOND, 7), 2_500_000)]
    bench.apply(batch(4, 2_600_000))
    assert bench.app.process_read(b"").endswith(b"\n4 c is out")
    assert bench.reported[1:] == [(EntryTime(2_600_000, 7), 6 * SECOND)]


def test_split_batch_has_one_time() -> None:
    """Wherever the batch was split, and wherever a snapshot was made within it."""
    whole = batch(1, SECOND, b"a 0.0", b"b 0.0", b"c 0.0")
    expected = Bench()
    expected.apply(whole)
    for cut in (1, 2):
        bench = Bench()
        bench.apply(whole.slice(1, cut))
        state, own = bench.applier.cluster_state.encode(), bench.app.snapshot()
        later = Bench()
        later.app.restore(own)
        later.applier.resume_from_snapshot(
            Snapshot(
                last_entry=EntryId(1, cut),
                configuration=None,  # type: ignore[arg-type]
                configuration_index=1,
                size_bytes=0,
                checksum=0,
                sessions=state,
            )
        )
        later.apply(whole.slice(cut + 1, 3))
        assert later.app.snapshot() == expected.app.snapshot()


def test_entries_without_a_time_repeat_the_last_one() -> None:
    bench = Bench()
    bench.apply(batch(1, 0, b"a 1.0"), batch(2, SECOND), batch(3, 0, b"b 1.0"), batch(4, 2 * SECOND))
    assert bench.app.process_read(b"").split(b"\n") == [b"1 a", b"2 a is out", b"3 b", b"4 b is out"]
    assert bench.applier.time == EntryTime(2 * SECOND, 7)


def test_date_and_time_may_go_back_from_feature_level_2_on() -> None:
    """Members of an earlier release keep the later date, so entries before the higher level do so here, too."""
    bench = Bench()
    bench.apply(batch(1, SECOND, b"a 9.0", wall_us=90), batch(2, 2 * SECOND, b"b 9.0", wall_us=40))
    assert bench.applier.time == EntryTime(2 * SECOND, 90)
    level = EntryBatch(
        term=1, first_index=3, kind=EntryKind.LEVEL, commands=(encode_level(2),), time=EntryTime(3 * SECOND, 50)
    )
    bench.apply(level)
    assert bench.applier.time == EntryTime(3 * SECOND, 90)
    bench.apply(batch(4, 4 * SECOND, b"c 9.0", wall_us=60), batch(5, 0, b"d 9.0"))
    assert bench.applier.time == EntryTime(4 * SECOND, 60)


def test_time_passed_is_retried_if_it_raises() -> None:
    bench = Bench()
    troubles: Iterator[BaseException] = iter([OSError("disk"), OSError("disk again")])

    def fail() -> None:
        for trouble in troubles:
            raise trouble

    bench.app.fail = fail  # type: ignore[attr-defined]
    bench.apply(batch(1, SECOND, b"a 1.0"))
    assert bench.failures == ["disk", "disk again"]
    assert bench.app.process_read(b"") == b"1 a"

    def refuse() -> None:
        raise Refused("no")

    bench.app.fail = refuse  # type: ignore[attr-defined]
    bench.apply(batch(2, 3 * SECOND, b"b 1.0"))
    assert bench.app.process_read(b"") == b"1 a\n2 b"


def test_app_with_an_expired_deadline_causes_no_endless_entries(caplog: pytest.LogCaptureFixture) -> None:
    class Past(Candles):
        def next_deadline(self) -> float | None:
            return 0.5

    bench = Bench(Past())
    bench.apply(batch(1, SECOND, b"a 1.0"))
    assert bench.reported == [(EntryTime(SECOND, 7), SECOND + 1)], "a command may leave what is due at once"
    bench.apply(batch(2, 2 * SECOND))
    bench.apply(batch(3, 3 * SECOND))
    assert bench.reported[1:] == [(EntryTime(2 * SECOND, 7), 0)]
    assert caplog.text.count("which time_passed has already got") == 1

    class Broken(Candles):
        def next_deadline(self) -> float | None:
            raise KeyError("no candle")

    bench = Bench(Broken())
    bench.apply(batch(1, SECOND, b"a 1.0"))
    assert bench.reported == []
    assert "next_deadline raised KeyError('no candle')" in caplog.text


def test_recovered_cluster_has_another_generation() -> None:
    bench = Bench()
    bench.apply(batch(1, SECOND, b"a 1.0"))
    expiry = EntryBatch(
        term=2,
        first_index=2,
        kind=EntryKind.SESSION,
        commands=(sessions.expire_sessions_command(1_800_000_000),),
        time=EntryTime(0, 1_800_000_000 * SECOND),
    )
    bench.apply(expiry, batch(3, 2 * SECOND))
    candles: Any = bench.app
    assert candles.time == LogTime(2.0, 1_800_000_000.0, 1_800_000_000)

    kept = pb.SessionTable.FromString(bench.applier.cluster_state.encode()).time
    restored = Bench()
    restored.repository.save(3, [bench.app.snapshot()])
    snapshot = Snapshot(
        last_entry=EntryId(1, 3),
        configuration=None,  # type: ignore[arg-type]
        configuration_index=3,
        size_bytes=0,
        checksum=0,
        sessions=cluster_state.restored_cluster_state(kept),
    )
    restored.applier.work(InstallWork(snapshot, []))
    assert restored.reported == [(EntryTime(2 * SECOND, 1_800_000_000 * SECOND), 0)]
    restored.apply(batch(4, 3 * SECOND, wall_us=1_800_000_000 * SECOND))
    candles = restored.app
    assert candles.time == LogTime(3.0, 1_800_000_000.0, 1_800_000_001), "later in any case"


def test_node_sends_the_time_of_day_from_its_first_reply_on() -> None:
    """Otherwise the leader would take its own clock for right: once two of three used a clock an hour ahead."""
    storage = MemoryStorage()
    storage.open()
    storage.initialise(Identity("cluster", "n1", "s1"), [bootstrap_batch(configuration_of({"n1": "s1"}))])
    storage.close()
    settings = ComponentSettings(
        core=Settings(), sessions=sessions.SessionLimits(), compaction_log_bytes=0, compaction_interval_seconds=0.0
    )
    unused: Any = None
    parts = NodeComponents(
        Journal(), storage, settings, dispatcher=Mock(), on_crash=unused, clock=lambda: 5.0, wall_clock=lambda: 1.8e9
    )
    raft = parts.begin(parts.store_opener.open(), None, unused, random.Random(1))
    assert raft.clock.wall_now_us(5.0) == 1.8e15


def test_deadline_in_microseconds_is_not_before_the_one_in_seconds() -> None:
    for seconds in (0.1, 1 / 3, 123456.789012345, 2.0**20 + 0.1, 1e-9):
        due_us = due_in_us(seconds)
        assert due_us / 1_000_000 >= seconds > (due_us - 2) / 1_000_000
    assert due_in_us(None) == due_in_us(float("inf")) == 0
    assert due_in_us(-5.0) == 1
    for wrong in (float("nan"), "soon"):
        with pytest.raises((ValueError, TypeError)):
            due_in_us(wrong)  # type: ignore[arg-type]


def test_stored_state_without_times_is_unchanged() -> None:
    """So earlier releases can read it, and this one can read theirs."""
    assert AppliedTime().encode() is None
    assert AppliedTime.decode(pb.AppliedTime()).entry == NO_TIME


# On a node -----------------------------------------------------------------------------------------------------------


class Seats(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.held: dict[str, float] = {}
        self.freed: list[str] = []

    def time_passed(self) -> None:
        for seat in [seat for seat, until in self.held.items() if until <= self.context.elapsed_seconds]:
            del self.held[seat]
            self.freed.append(f"{seat} at {self.context.index}")

    def next_deadline(self) -> float | None:
        return min(self.held.values(), default=None)

    @geraft.command
    def hold(self, seat: str, seconds: float) -> tuple[float, str, int]:
        self.held[seat] = self.context.elapsed_seconds + seconds
        return self.context.now().timestamp(), self.context.new_id(), self.context.index

    @geraft.query
    def all(self) -> tuple[list[str], list[str]]:
        return list(self.held), self.freed


@pytest.mark.slow
def test_leases_expire_in_time_without_writes(tmp_path: Any) -> None:
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path, Seats, id="n1", members=members) as seats:
        seats.hold("b", 1000.0)
        wait_until_idle(seats)
        before = time.time()
        reported, _, index = seats.hold("a", 0.3)
        assert before - 1.0 < reported < time.time() + 1.0
        wait_until(lambda: seats.all()[0] == ["b"])
        freed = seats.all()[1]
        assert freed == [f"a at {index + 2}"], "one entry has brought the time, and the next one has the outcome"
        seats.hold("c", 0.3)
        seats.node.take_snapshot()
    with geraft.open(tmp_path, Seats, id="n1", members=members) as seats:
        wait_until(lambda: seats.all()[0] == ["b"])
        assert len(seats.all()[1]) == 2
        wait_until_idle(seats)
        last = seats.node.status().commit_index
        wait_for_heartbeats(seats.node.raft_node, 5)
        assert seats.node.status().commit_index == last, "nothing is due, so nothing is written"
