"""Committed entries reach the app in order and once, and callers get the replies. An app that raises is retried."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import pytest
from runtime_parts import Gate, Journal, TamedStorage, applier_events, in_thread, wait_until

from geraft import MakeSnapshot
from geraft.calls.requests import Call, CallKind, SessionWrite
from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.errors import (
    AnswerForgotten,
    AnswerLost,
    NothingHappened,
    OutcomeUnknown,
    ProposalDropped,
    ReadFailed,
    ReadTimeout,
    Refused,
    Rejected,
    SessionExpired,
    StorageCorrupt,
)
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import sessions
from geraft.replicated.encoding import encode_session_write
from geraft.runtime.applying.applier import Applier, ApplyWork, FetchWork
from geraft.runtime.applying.callbacks import SnapshotMaker
from geraft.runtime.loop.callers import Proposal
from geraft.runtime.reads.read_workers import ReadWorkers
from geraft.runtime.snapshots.snapshot_fetch import SnapshotFetch
from geraft.storage.base import Identity
from geraft.threads.native import monotonic


def commands(first_index: int, *given: bytes, kind: EntryKind = EntryKind.COMMAND) -> EntryBatch:
    return EntryBatch(term=1, first_index=first_index, kind=kind, commands=given)


def call(kind: CallKind = CallKind.APPLY, message: bytes = b"", seconds: float = 60) -> Call:
    return Call(kind, message, deadline=monotonic() + seconds)


def answer(one: Call) -> Any:
    return one.result(20, lambda: TimeoutError("not answered"))


def work(first_index: int, *batches: EntryBatch, calls: list[Call] | None = None) -> ApplyWork:
    last_index = batches[-1].last_index
    proposals = [Proposal(1, first_index, calls, any(one.kind is CallKind.COMMIT for one in calls))] if calls else []
    return ApplyWork(first_index, last_index, batches, proposals)


class Bench(SnapshotMaker):
    """An applier with its app and store; records the indexes that it reports."""

    def __init__(self, retry_seconds: float = 0.01, retry_max_seconds: float = 0.04) -> None:
        self.app, self.storage = Journal(), TamedStorage()
        self.storage.open()
        self.applied: list[int] = []
        self.failures: list[tuple[int, int, str]] = []
        self.crashes: list[BaseException] = []
        self.reported: list[tuple[str, int]] = []
        self.grown_bytes = 0
        self.applier = Applier(
            self.app,
            self.storage,
            retry_seconds=retry_seconds,
            retry_max_seconds=retry_max_seconds,
            on_crash=self.crashes.append,
        )
        events = applier_events(
            applied=self.applied.append,
            apply_failed=lambda index, attempt, error: self.failures.append((index, attempt, str(error))),
            fetched=self.fetched,
            installed=self.installed,
        )
        self.applier.connect(events, self)
        self.applier.start()

    def log_grew(self, size_bytes: int) -> None:
        self.grown_bytes += size_bytes

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None) -> None:
        self.reported.append(("copied", index))

    def failed(self, index: int, error: Exception) -> None:
        self.reported.append(("not copied", index))

    def fold(self) -> None:
        self.reported.append(("fold wanted", 0))

    def on_fetch_started(self, index: int) -> None:
        self.reported.append(("fetch started", index))

    def discard(self, index: int, *, fetched: bool) -> None:
        self.reported.append(("not fetched", index))

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        self.reported.append(("fetched" if snapshot is not None else "failed", fetch.last_entry.index))

    def installed(self, snapshot: Snapshot) -> None:
        self.reported.append(("installed", snapshot.index))


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    assert bench.applier.stop(20)


def test_callers_get_the_replies_to_their_own_commands(bench: Bench) -> None:
    calls = [call() for _ in range(3)]
    bench.applier.queue.put(work(5, commands(5, b"a", b"b", b"c"), calls=calls))
    assert [answer(one) for one in calls] == [b"5", b"6", b"7"]
    assert bench.app.applied == [(5, b"a"), (6, b"b"), (7, b"c")]
    wait_until(lambda: bench.applied == [7])


@pytest.mark.parametrize("in_session", [False, True], ids=["plain", "in a session"])
def test_entry_is_not_applied_again_after_a_failed_copy(bench: Bench, in_session: bool) -> None:
    """The state has changed and the answer is known. Only exceptions of process_write itself are retried."""
    bench.app.on_snapshot_request = lambda index: MakeSnapshot.COPY

    def copy(index: int) -> None:
        raise OSError("no descriptors left")

    bench.app.copy_snapshot = copy  # type: ignore[method-assign]
    if in_session:
        opened = sessions.open_session_command(sessions.SessionLimits())
        written = encode_session_write(1, 1, 1, b"a")
        batch = commands(1, opened, written, kind=EntryKind.SESSION)
        one = call()
        proposals = [Proposal(1, 1, [call(CallKind.OPEN_SESSION), one], False, in_session=True)]
        bench.applier.queue.put(ApplyWork(1, 2, [batch], proposals))
    else:
        one = call()
        bench.applier.queue.put(work(2, commands(2, b"a"), calls=[one]))
    assert answer(one) == b"2"
    assert bench.app.applied == [(2, b"a")]
    assert bench.reported == [("not copied", 2)]
    assert not bench.failures and not bench.crashes


def test_calls_that_the_commit_has_answered_get_no_second_answer(bench: Bench) -> None:
    calls = [call(), call(CallKind.COMMIT), call()]
    bench.applier.queue.put(work(5, commands(5, b"a", b"b", b"c"), calls=calls))
    assert [answer(calls[0]), answer(calls[2])] == [b"5", b"7"]
    assert calls[1].value is None and calls[1].error is None


def test_app_does_not_get_entries_of_geraft_itself(bench: Bench) -> None:
    mine = call()
    given = ApplyWork(
        5, 7, [commands(5, b"", kind=EntryKind.NOOP), commands(6, b"a", b"b")], [Proposal(1, 7, [mine], False)]
    )
    bench.applier.queue.put(given)
    assert answer(mine) == b"7"
    assert bench.app.applied == [(6, b"a"), (7, b"b")]


OPENED_AT_5 = pb.OpenSessionRep(session=5, index=5).SerializeToString()


def in_session(kind: CallKind = CallKind.APPLY) -> Call:
    return Call(kind, b"", deadline=monotonic() + 60, session=SessionWrite(5, 1, 1))


def opening() -> bytes:
    return sessions.open_session_command(sessions.SessionLimits())


def session_work(first_index: int, calls: list[Call], *given: bytes) -> ApplyWork:
    batch = commands(first_index, *given, kind=EntryKind.SESSION)
    return ApplyWork(first_index, batch.last_index, [batch], [Proposal(1, first_index, calls, False, True)])


def test_rule_c1_app_gets_a_repeated_session_write_once(bench: Bench) -> None:
    opened = in_session(CallKind.OPEN_SESSION)
    bench.applier.queue.put(session_work(5, [opened], sessions.open_session_command(sessions.SessionLimits())))
    assert answer(opened) == OPENED_AT_5
    calls = [in_session(), in_session(), in_session(CallKind.COMMIT), in_session()]
    a, b = encode_session_write(5, 1, 1, b"a"), encode_session_write(5, 2, 1, b"b")
    bench.applier.queue.put(session_work(6, calls, a, b, a, a))
    assert [answer(one) for one in calls] == [b"6", b"7", 6, b"6"]
    bench.applier.queue.put(session_work(10, [late := in_session()], b))
    assert answer(late) == b"7"
    assert bench.app.applied == [(6, b"a"), (7, b"b")]
    wait_until(lambda: bench.applied == [5, 9, 10])


def test_applier_with_a_restored_session_table_returns_the_first_answers(bench: Bench) -> None:
    calls = [in_session(CallKind.OPEN_SESSION), in_session()]
    write = encode_session_write(5, 1, 1, b"a")
    bench.applier.queue.put(session_work(5, calls, sessions.open_session_command(sessions.SessionLimits()), write))
    assert [answer(one) for one in calls] == [OPENED_AT_5, b"6"]
    other = Bench()
    other.applier.batches.restore(bench.applier.cluster_state.encode(), 0)
    other.applier.queue.put(session_work(7, [repeated := in_session()], write))
    assert answer(repeated) == b"6"
    assert other.app.applied == []
    assert other.applier.stop(20)


def test_each_session_call_gets_its_own_refusal(bench: Bench) -> None:
    calls = [in_session(), in_session(CallKind.OPEN_SESSION), in_session(), in_session(), in_session()]
    large = encode_session_write(6, 1, 1, b"large")
    bench.applier.queue.put(
        session_work(
            5,
            calls,
            encode_session_write(4, 1, 1, b"of nobody"),
            sessions.open_session_command(sessions.SessionLimits(answer_bytes_max=0)),
            large,
            large,
            encode_session_write(6, 10_000, 1, b"far ahead"),
        )
    )
    with pytest.raises(SessionExpired, match="session 4 has expired"):
        answer(calls[0])
    assert pb.OpenSessionRep.FromString(answer(calls[1])).session == 6 and answer(calls[2]) == b"7"
    with pytest.raises(AnswerForgotten, match="applied at 7"):
        answer(calls[3])
    with pytest.raises(ProposalDropped):
        answer(calls[4])
    assert bench.app.applied == [(7, b"large")]


def test_session_write_that_raises_is_retried_and_counts_once(bench: Bench) -> None:
    asked: list[bytes] = []

    def refuse(command: bytes, index: int) -> None:
        asked.append(command)
        if len(asked) < 3:
            raise OSError("database is down")

    bench.app.on_write = refuse
    calls = [in_session(CallKind.OPEN_SESSION), in_session(), in_session()]
    write = encode_session_write(5, 1, 1, b"a")
    bench.applier.queue.put(
        session_work(5, calls, sessions.open_session_command(sessions.SessionLimits()), write, write)
    )
    assert [answer(one) for one in calls] == [OPENED_AT_5, b"6", b"6"]
    assert asked == [b"a"] * 3 and bench.app.applied == [(6, b"a")]


@pytest.mark.parametrize(
    "given", [5, "text", None, (b"x",), (b"x", None), (5, MakeSnapshot.NONE), (b"x", MakeSnapshot.NONE, 1)]
)
@pytest.mark.parametrize("session", [False, True])
def test_command_is_applied_once_whatever_process_write_returns(bench: Bench, given: Any, session: bool) -> None:
    """The state has changed by then, and a retry would change it twice."""
    asked: list[int] = []

    def wrong(command: bytes, index: int) -> Any:
        asked.append(index)
        return given

    bench.app.process_write = wrong  # type: ignore[method-assign]
    if session:
        bench.applier.queue.put(session_work(5, [opened := in_session(CallKind.OPEN_SESSION)], opening()))
        name = pb.OpenSessionRep.FromString(answer(opened)).session
        calls = [in_session(), in_session()]
        write = encode_session_write(name, 1, 1, b"a")
        bench.applier.queue.put(session_work(6, calls, write, write))
    else:
        calls = [call()]
        bench.applier.queue.put(work(6, commands(6, b"a"), calls=calls))
    for one in calls:
        with pytest.raises(AnswerLost, match=r"bytes") as lost:
            answer(one)
        assert not isinstance(lost.value, NothingHappened | Rejected)
    assert asked == [6] and bench.failures == []


@pytest.mark.parametrize("given", [b"a", bytearray(b"a"), (bytearray(b"a"), MakeSnapshot.NONE)])
def test_any_bytes_like_object_is_a_valid_reply(bench: Bench, given: Any) -> None:
    bench.app.process_write = lambda command, index: given  # type: ignore
    bench.applier.queue.put(work(5, commands(5, b"a"), calls=[mine := call()]))
    assert answer(mine) == b"a" and type(mine.value) is bytes


class TooPoor(Refused):
    """A subclass of Refused, as an app may define it."""


def test_refusal_counts_as_the_result_of_the_entry(bench: Bench) -> None:
    """Its caller gets the refusal, nothing is retried, and the other calls of the batch get their replies."""
    asked: list[bytes] = []

    def process(command: bytes, index: int) -> None:
        asked.append(command)
        if command == b"database is down" and len(asked) == 2:
            raise OSError("database is down")
        if command != b"good":
            raise TooPoor(f"no {command.decode()}")

    bench.app.on_write = process
    calls = [call(), call(), call(CallKind.COMMIT), call()]
    batch = commands(5, b"bad", b"database is down", b"bad", b"good")
    bench.applier.queue.put(work(5, batch, calls=calls))
    for one, message in ((calls[0], "no bad"), (calls[1], "no database is down")):
        with pytest.raises(Refused, match=message) as refused:
            answer(one)
        assert type(refused.value) is Refused, "as it arrives from another node, too"
    assert answer(calls[3]) == b"8" and calls[2].error is None
    assert asked == [b"bad", b"database is down", b"database is down", b"bad", b"good"]
    assert bench.applier.apply_error == ""


def test_refusal_in_a_session_is_repeated_for_each_retry(bench: Bench) -> None:
    bench.app.on_write = lambda command, index: (_ for _ in ()).throw(Refused("no"))
    bench.applier.queue.put(session_work(5, [opened := in_session(CallKind.OPEN_SESSION)], opening()))
    name = pb.OpenSessionRep.FromString(answer(opened)).session
    write = encode_session_write(name, 1, 1, b"a")
    calls = [in_session(), in_session(CallKind.COMMIT), in_session()]
    bench.applier.queue.put(session_work(6, calls, write, write, write))
    for one in calls:
        with pytest.raises(Refused, match="no"):
            answer(one)


def test_entries_that_are_not_in_memory_are_read_from_the_store(bench: Bench) -> None:
    old = [commands(number, b"%d" % number) for number in range(1, 51)]
    bench.storage.initialise(Identity("c1", "n1", "s1"), old)
    mine = call()
    bench.applier.queue.put(ApplyWork(1, 51, [commands(51, b"51")], [Proposal(1, 51, [mine], False)]))
    assert answer(mine) == b"51"
    assert bench.app.commands == [b"%d" % number for number in range(1, 52)]


@pytest.mark.slow
def test_app_that_raises_is_retried_with_growing_pauses_up_to_a_limit() -> None:
    bench = Bench(retry_seconds=0.05, retry_max_seconds=0.2)
    asked: list[float] = []
    reported: list[str] = []

    def refuse(command: bytes, index: int) -> None:
        asked.append(time.monotonic())
        reported.append(bench.applier.apply_error)
        if len(asked) < 7:
            raise OSError(f"database is down, {len(asked)}")

    bench.app.on_write = refuse
    mine, next_one = call(), call()
    bench.applier.queue.put(work(5, commands(5, b"a"), calls=[mine]))
    bench.applier.queue.put(work(6, commands(6, b"b"), calls=[next_one]))
    assert answer(mine) == b"5" and answer(next_one) == b"6"
    assert "process_write of entry 5 raised OSError('database is down, 1')" in reported[1]
    assert bench.applier.apply_error == ""
    assert bench.app.commands == [b"a", b"b"]
    assert [failure[:2] for failure in bench.failures] == [(5, attempt) for attempt in range(1, 7)]
    pauses = [later - earlier for earlier, later in pairwise(asked[:7])]
    least = [0.05, 0.1, 0.2, 0.2, 0.2, 0.2]
    assert all(pause >= wanted - 0.005 for pause, wanted in zip(pauses, least, strict=True)), pauses
    assert bench.applier.stop(20)


def test_position_of_the_app_is_known_within_a_batch(bench: Bench) -> None:
    seen: list[tuple[int, int]] = []
    bench.app.on_write = lambda command, index: seen.append((index, bench.applier.position))
    bench.applier.queue.put(work(5, commands(5, b"a", b"b"), commands(7, b"c", b"d", b"e")))
    wait_until(lambda: bench.applied == [9])
    assert seen == [(index, index) for index in range(5, 10)]
    assert bench.applier.position == 9


def test_stop_interrupts_a_retry_pause_and_answers_waiting_calls() -> None:
    bench = Bench(retry_seconds=1000, retry_max_seconds=1000)

    def refuse(command: bytes, index: int) -> None:
        if index == 5:
            raise OSError("database is down")

    bench.app.on_write = refuse
    calls = [call(), call()]
    bench.applier.queue.put(work(5, commands(5, b"a"), calls=[calls[0]]))
    bench.applier.queue.put(work(6, commands(6, b"b"), calls=[calls[1]]))
    wait_until(lambda: bench.failures)
    assert bench.applier.stop(60)
    for one in calls:
        with pytest.raises(OutcomeUnknown, match=r"committed, but this node stops.*database is down"):
            answer(one)
    assert bench.app.applied == []  # nothing after the missing entry


def test_stop_waits_for_an_app_that_is_working() -> None:
    bench, gate = Bench(), Gate()
    gate.close()
    bench.app.on_write = lambda command, index: gate()
    calls = [call() for _ in range(5)]
    for number, one in enumerate(calls, 5):
        bench.applier.queue.put(work(number, commands(number, b"x"), calls=[one]))
    assert gate.held.wait(20)
    stopping, stopped = in_thread(lambda: bench.applier.stop(20))
    gate.open()
    stopping.join(20)
    assert stopped == [True]
    assert [answer(one) for one in calls] == [b"5", b"6", b"7", b"8", b"9"]


def test_rule_11_missing_committed_entry_is_reported_and_its_callers_get_an_error(bench: Bench) -> None:
    calls = [call(), call()]
    bench.applier.queue.put(ApplyWork(1, 9, [], [Proposal(1, 9, [calls[0]], False)]))
    bench.applier.queue.put(work(10, commands(10, b"x"), calls=[calls[1]]))
    wait_until(lambda: bench.crashes)
    assert isinstance(bench.crashes[0], StorageCorrupt) and "committed entry 1" in str(bench.crashes[0])
    for one in calls:
        with pytest.raises(OutcomeUnknown):
            answer(one)
    assert bench.app.applied == []


# Reads


@pytest.fixture
def readers() -> Iterator[tuple[Journal, ReadWorkers]]:
    app, crashes = Journal(), []
    readers = ReadWorkers(app, 2, crashes.append)
    readers.start()
    yield app, readers
    assert readers.stop(20) and crashes == []


def test_faults_of_process_read_affect_only_its_caller(readers: tuple[Journal, ReadWorkers]) -> None:
    app, running = readers
    errors = {b"raise": KeyError("no such table"), b"exit": SystemExit(1)}

    def read(request: bytes) -> Any:
        if request in errors:
            raise errors[request]
        return request if request != b"none" else None

    app.on_read = read
    calls = [call(CallKind.READ, request) for request in (b"a", b"raise", b"exit", b"none", b"b")]
    running.read(calls)
    assert answer(calls[0]) == b"a" and answer(calls[4]) == b"b"
    for one, message in zip(
        calls[1:4], ["no such table", "SystemExit", "must return bytes, not NoneType"], strict=True
    ):
        with pytest.raises(ReadFailed, match=message):
            answer(one)


def test_reads_whose_callers_have_stopped_waiting_are_not_run(readers: tuple[Journal, ReadWorkers]) -> None:
    app, running = readers
    ran: list[bytes] = []
    app.on_read = lambda request: ran.append(request) or b""
    late, in_time = call(CallKind.READ, b"late", seconds=-1), call(CallKind.READ, b"in time")
    running.read([late, in_time])
    assert answer(in_time) == b"" and ran == [b"in time"]
    with pytest.raises(ReadTimeout):
        answer(late)


def test_reads_behind_a_hanging_one_are_bounded_and_end_with_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReadWorkers, "WAITING_MAX", 3)
    app, gate = Journal(), Gate()
    gate.close()
    app.on_read = lambda request: gate() or b"done"
    running = ReadWorkers(app, 1, lambda error: None)
    running.start()
    held = call(CallKind.READ)
    running.read([held])
    assert gate.held.wait(20)
    waiting = [call(CallKind.READ) for _ in range(5)]
    for one in waiting:
        running.read([one])
    for one in waiting[3:]:
        with pytest.raises(ProposalDropped, match="try again later"):
            answer(one)
    assert not running.stop(0.1)
    for one in waiting[:3]:
        with pytest.raises(ReadTimeout, match="stopped before"):
            answer(one)
    gate.open()
    assert answer(held) == b"done"
    assert running.stop(20)


def test_fetched_snapshot_is_announced_before_its_bytes_and_discarded_after_a_failure(bench: Bench) -> None:
    fetch = SnapshotFetch("n2", EntryId(1, 5))
    bench.applier.queue.put(FetchWork(fetch))
    wait_until(lambda: bench.reported == [("fetch started", 5)])
    fetch.cancel()
    wait_until(lambda: bench.reported == [("fetch started", 5), ("not fetched", 5)])
