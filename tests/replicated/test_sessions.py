"""ClusterState: a numbered write is applied once and keeps its first answer. The log alone decides what expires."""

from __future__ import annotations

from itertools import product
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geraft.common.level_rules import RULES
from geraft.core.entries import EntryBatch, EntryKind
from geraft.errors import (
    AnswerForgotten,
    AnswerLost,
    GeraftError,
    ProposalDropped,
    Refused,
    Rejected,
    SessionExpired,
)
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.cluster_state import ClusterState, commands_for_app, feed_mark_command
from geraft.replicated.encoding import BadRecord, encode_session_write
from geraft.replicated.sessions import (
    SessionAnswer,
    SessionLimits,
    SessionTable,
    close_session_command,
    expire_sessions_command,
    open_session_command,
)

DEFAULT = SessionLimits()


def new_table(feature_level: int = 1) -> ClusterState:
    table = ClusterState()
    table.feature_level = feature_level
    return table


class Log:
    """A table with its app, which answers each command with the number of times it was given before."""

    def __init__(self, limits: SessionLimits = DEFAULT) -> None:
        self.table = new_table()
        self.limits = limits
        self.index = 10
        self.given: list[tuple[bytes, int]] = []

    def write_app(self, command: bytes, index: int) -> bytes:
        self.given.append((command, index))
        return b"%s %d" % (command, len(self.given))

    def put(self, command: bytes) -> SessionAnswer | GeraftError:
        self.index += 1
        return self.table.apply(self.index, command, self.write_app)

    def open(self) -> int:
        answer = self.put(open_session_command(self.limits))
        assert isinstance(answer, SessionAnswer)
        return answer.index

    def write(
        self, session: int, number: int, answered_below: int = 1, command: bytes = b"c"
    ) -> SessionAnswer | GeraftError:
        return self.put(encode_session_write(session, number, answered_below, command))


def test_session_name_comes_from_its_entry_and_is_unique() -> None:
    log = Log()
    opened = log.put(open_session_command(DEFAULT, name=2**64 - 1))
    assert isinstance(opened, SessionAnswer) and opened.reply is not None
    assert pb.OpenSessionRep.FromString(opened.reply) == pb.OpenSessionRep(session=2**64 - 1, index=11)
    log.write(2**64 - 1, 1)
    assert isinstance(log.put(open_session_command(DEFAULT, name=2**64 - 1)), ProposalDropped)
    assert log.write(2**64 - 1, 1) == SessionAnswer(12, b"c 1"), "what is known of its writes stays"
    assert len(log.table.sessions) == 1 and len(log.given) == 1


def test_session_without_a_name_is_named_by_its_index() -> None:
    log = Log()
    assert [log.open(), log.open()] == [11, 12]


def test_all_sessions_expire_when_a_new_cluster_begins() -> None:
    log = Log()
    old = [log.open(), log.open()]
    log.put(expire_sessions_command())
    assert all(isinstance(log.write(session, 1), SessionExpired) for session in old)
    assert isinstance(log.write(log.open(), 1), SessionAnswer)


def test_repeated_write_is_applied_once_and_gets_its_first_answer() -> None:
    log = Log()
    session, other = log.open(), log.open()
    first = log.write(session, 1, command=b"a")
    assert first == SessionAnswer(13, b"a 1")
    assert log.write(other, 1, command=b"b") == SessionAnswer(14, b"b 2")  # write numbers count within a session
    assert log.write(session, 2, command=b"c") == SessionAnswer(15, b"c 3")
    assert [log.write(session, 1, command=b"a") for _ in range(3)] == [first] * 3
    assert log.given == [(b"a", 13), (b"b", 14), (b"c", 15)]


def test_writes_of_one_session_may_arrive_in_any_order() -> None:
    log = Log()
    session = log.open()
    answers = {number: log.write(session, number) for number in (3, 1, 4, 2)}
    assert {number: log.write(session, number) for number in (1, 2, 3, 4)} == answers
    assert len(log.given) == 4


def test_acknowledged_answers_are_deleted_and_their_writes_never_applied_again() -> None:
    log = Log()
    session = log.open()
    kept = [log.write(session, number) for number in range(1, 6)]
    assert log.write(session, 6, answered_below=4) == SessionAnswer(17, b"c 6")
    for number in (1, 2, 3):
        assert isinstance(log.write(session, number), Rejected)
    assert [log.write(session, number) for number in (4, 5)] == kept[3:]
    assert isinstance(log.write(session, 10**15, answered_below=10**15), SessionAnswer)  # far ahead, and yet fast
    assert isinstance(log.write(session, 5), Rejected)
    assert len(log.given) == 7
    assert len(log.table.encode()) < 100


def test_acknowledged_number_never_decreases() -> None:
    log = Log()
    session = log.open()
    log.write(session, 5, answered_below=5)
    assert isinstance(log.write(session, 4, answered_below=1), Rejected)


def test_writes_too_far_ahead_are_rejected_and_accepted_later() -> None:
    log = Log(SessionLimits(writes_max=3))
    session = log.open()
    for number in (1, 2, 3):
        assert isinstance(log.write(session, number), SessionAnswer)
    assert isinstance(log.write(session, 4), ProposalDropped)
    assert isinstance(log.write(session, 4, answered_below=2), SessionAnswer)
    assert len(log.given) == 4


def test_answer_beyond_the_limit_is_not_stored_but_its_write_is_recorded() -> None:
    log = Log(SessionLimits(answer_bytes_max=7))
    session = log.open()
    assert log.write(session, 1) == SessionAnswer(12, b"c 1")  # three bytes
    assert log.write(session, 2, command=b"large") == SessionAnswer(13, b"large 2")  # seven more
    assert log.write(session, 3) == SessionAnswer(14, b"c 3")
    assert log.write(session, 2, command=b"large") == SessionAnswer(13, None)
    assert log.write(session, 3) == SessionAnswer(14, b"c 3")
    # More than the limit.
    assert log.write(session, 4, answered_below=4, command=b"la 4 b") == SessionAnswer(17, b"la 4 b 4")
    assert log.write(session, 5, answered_below=5, command=b"cde") == SessionAnswer(
        18, b"cde 5"
    )  # the earlier answers made room
    assert log.write(session, 5, answered_below=5) == SessionAnswer(18, b"cde 5")
    assert len(log.given) == 5


def test_lost_answer_stays_lost_and_its_write_is_not_repeated() -> None:
    log = Log()
    session = log.open()
    write = encode_session_write(session, 1, 1, b"c")
    assert log.table.apply(50, write, lambda command, index: AnswerLost("no bytes")) == SessionAnswer(50, None)
    assert log.put(write) == SessionAnswer(50, None)
    assert not log.given


def test_refusal_is_stored_like_an_answer() -> None:
    log = Log(SessionLimits(answer_bytes_max=10))
    session = log.open()
    write = encode_session_write(session, 1, 1, b"c")
    refused = SessionAnswer(50, None, "too poor")
    assert log.table.apply(50, write, lambda command, index: Refused("too poor")) == refused
    assert log.put(write) == refused
    log.table = ClusterState.decode(log.table.encode())
    assert log.put(write) == refused
    assert log.write(session, 2) == SessionAnswer(14, b"c 1")
    assert log.write(session, 2) == SessionAnswer(14, None), "the refusal takes room like an answer"
    assert len(log.given) == 1


def test_least_recently_used_session_expires_beyond_the_limit() -> None:
    log = Log(SessionLimits(sessions_max=3))
    first, second, third = log.open(), log.open(), log.open()
    assert all(isinstance(log.write(session, 1), SessionAnswer) for session in (second, first, third))
    assert isinstance(log.write(second, 1), SessionAnswer)  # a repeated write also counts as use
    fourth = log.open()
    expired = log.write(first, 2)
    assert isinstance(expired, SessionExpired) and f"session {first} has expired" in str(expired)
    assert all(isinstance(log.write(session, 2), SessionAnswer) for session in (second, third, fourth))
    assert len(log.table.sessions) == 3


@pytest.mark.slow
@pytest.mark.parametrize("writes", [0, 1])
def test_client_that_opens_sessions_in_a_loop_expires_only_its_own(writes: int) -> None:
    log = Log(SessionLimits(sessions_max=100))
    others = [log.open() for _ in range(50)]
    for number in range(1, writes + 2):
        for session in others:
            log.write(session, number)
    for _ in range(2000):
        session = log.open()
        for number in range(1, writes + 1):
            assert isinstance(log.write(session, number), SessionAnswer), "who opened one gets to use it"
    assert all(isinstance(log.write(session, writes + 2), SessionAnswer) for session in others)
    assert len(log.table.sessions) == 100


def test_at_feature_level_0_the_least_recently_used_session_expires() -> None:
    log = Log(SessionLimits(sessions_max=3, table_bytes_max=400))
    log.table = new_table(feature_level=0)
    first, second, third = (log.open() for _ in range(3))
    for session in (third, first, second):
        assert isinstance(log.write(session, 1), SessionAnswer)
    opened = log.open()
    assert isinstance(log.write(third, 2), SessionExpired)
    assert all(isinstance(log.write(session, 2), SessionAnswer) for session in (first, second, opened))


def test_new_session_finds_a_place_among_many_old_ones() -> None:
    log = Log(SessionLimits(sessions_max=100))
    for session in [log.open() for _ in range(100)]:  # their clients may be gone
        for number in (1, 2, 3):
            log.write(session, number)
    new = [log.open() for _ in range(20)]
    assert all(isinstance(log.write(session, number), SessionAnswer) for number in (1, 2, 3) for session in new)


def test_session_table_is_bounded_and_the_largest_session_loses_answers_first() -> None:
    log = Log(SessionLimits(table_bytes_max=100_000))
    modest = [log.open() for _ in range(20)]
    kept = [log.write(session, 1, command=b"small") for session in modest]
    greedy = [log.open() for _ in range(20)]
    for number in range(1, 10):
        for session in greedy:
            assert isinstance(log.write(session, number, command=bytes(5000)), SessionAnswer)
            assert len(log.table.encode()) <= 100_000
    assert [log.write(session, 1, command=b"small") for session in modest] == kept
    again = [log.write(session, number) for session in greedy for number in range(1, 10)]
    assert all(isinstance(answer, SessionAnswer) for answer in again), "each write stays known"
    assert len(log.given) == 20 + 9 * 20, "and none is applied again"
    assert any(isinstance(answer, SessionAnswer) and answer.reply is None for answer in again)


@pytest.mark.slow
def test_sessions_with_too_many_unacknowledged_writes_expire() -> None:
    log = Log(SessionLimits(table_bytes_max=100_000))
    modest = log.open()
    log.write(modest, 1)
    greedy = [log.open() for _ in range(10)]
    for number in range(1, 301):
        for session in greedy:
            log.write(session, number, command=b"")
        assert len(log.table.encode()) <= 100_000
    assert len(log.table.sessions) < 11
    assert isinstance(log.write(modest, 2), SessionAnswer)


def test_limits_come_from_the_entry_that_opens_the_session() -> None:
    log = Log(SessionLimits(sessions_max=10))
    old = [log.open() for _ in range(10)]
    log.limits = SessionLimits(sessions_max=2, writes_max=1)
    new = log.open()
    assert len(log.table.sessions) == 2
    assert isinstance(log.write(new, 2), ProposalDropped)
    assert isinstance(log.write(old[-1], 2), SessionAnswer)


def test_closing_a_session_twice_is_no_error() -> None:
    log = Log()
    session = log.open()
    log.write(session, 1)
    assert isinstance(log.put(close_session_command(session)), SessionAnswer) and isinstance(
        log.put(close_session_command(session)), SessionAnswer
    )
    assert isinstance(log.write(session, 1), SessionExpired)
    assert len(log.table.sessions) == 0 and len(log.given) == 1


def test_write_can_be_repeated_after_an_exception_of_the_app() -> None:
    log = Log()
    session = log.open()

    def fail(command: bytes, index: int) -> bytes:
        raise OSError("database is down")

    with pytest.raises(OSError, match="database is down"):
        log.table.apply(50, encode_session_write(session, 1, 1, b"c"), fail)
    assert log.table.apply(50, encode_session_write(session, 1, 1, b"c"), log.write_app) == SessionAnswer(50, b"c 1")


@pytest.mark.parametrize(("feature_level", "index"), [(1, 10**15), (2, 7)])
def test_position_of_a_feed_is_limited_to_the_log(feature_level: int, index: int) -> None:
    """Otherwise its consumer would never receive later entries. Below level 2 members apply the mark as it is."""
    table = new_table(feature_level)
    mark = pb.FeedMark(name="search", reader=1, index=10**15, opens=True)
    table.apply(7, feed_mark_command(mark.SerializeToString()), lambda command, index: b"")
    assert [one.index for one in table.feeds.records] == [index]


def test_invalid_session_table_raises_an_error() -> None:
    with pytest.raises(BadRecord, match="not a table of sessions"):
        ClusterState.decode(b"\xff\xff\xff")
    assert len(ClusterState.decode(b"").sessions) == 0
    assert issubclass(AnswerForgotten, GeraftError)


# Any log

steps = st.one_of(
    st.tuples(
        st.just("open"),
        st.integers(1, 4),
        st.integers(1, 5),
        st.sampled_from([0, 5, 1000]),
        st.sampled_from([400, 600, 1000, 100_000]),
    ),
    st.tuples(st.just("write"), st.integers(0, 7), st.integers(1, 9), st.integers(0, 9)),
    st.tuples(st.just("write"), st.integers(0, 7), st.integers(1, 9), st.just(0)),
    st.tuples(st.just("close"), st.integers(0, 7)),
    st.tuples(st.just("plain")),
)


def batches_of(story: list[tuple[Any, ...]]) -> list[EntryBatch]:
    """Return the entries of a story. Its steps refer to sessions by the order in which they were opened."""
    opened: list[int] = []
    batches = []
    for index, step in enumerate(story, 1):
        kind = EntryKind.SESSION
        session = opened[step[1] % len(opened)] if len(step) > 1 and opened else 999
        match step:
            case "open", *limits:
                command = open_session_command(SessionLimits(*limits))
                opened.append(index)
            case "write", _, number, answered_below:
                command = encode_session_write(session, number, answered_below, b"%d %d" % (session, number))
            case "close", _:
                command = close_session_command(session)
            case _:
                kind, command = EntryKind.COMMAND, b"plain %d" % index
        batches.append(EntryBatch(term=1, first_index=index, kind=kind, commands=(command,)))
    return batches


def play(
    table: ClusterState, batches: list[EntryBatch]
) -> tuple[list[SessionAnswer | tuple[type[GeraftError], str]], list[bytes], list[bytes]]:
    """Return the outcomes, the commands that the app was given, and the table after each entry."""
    outcomes: list[SessionAnswer | tuple[type[GeraftError], str]] = []
    given: list[bytes] = []
    tables = []

    def write(command: bytes, index: int) -> bytes:
        given.append(command)
        return b"%d" % index

    for batch in batches:
        if batch.kind is EntryKind.SESSION:
            outcome = table.apply(batch.first_index, batch.commands[0], write)
            outcomes.append((type(outcome), str(outcome)) if isinstance(outcome, GeraftError) else outcome)
        else:
            given += batch.commands
        tables.append(table.encode())
    return outcomes, given, tables


@given(st.lists(steps, max_size=60))
@pytest.mark.slow
def test_no_write_number_is_applied_twice(story: list[tuple[Any, ...]]) -> None:
    _, given, _ = play(new_table(), batches_of(story))
    numbered = [command for command in given if not command.startswith(b"plain")]
    assert len(set(numbered)) == len(numbered)


@given(st.lists(steps, max_size=60), st.data())
@pytest.mark.slow
def test_table_restored_at_any_index_equals_the_original(story: list[tuple[Any, ...]], data: st.DataObject) -> None:
    batches = batches_of(story)
    outcomes, given, tables = play(new_table(), batches)
    cut = data.draw(st.integers(0, len(batches)))
    head_outcomes, head_given, head_tables = play(new_table(), batches[:cut])
    restored = ClusterState.decode(head_tables[-1] if head_tables else new_table().encode())
    rest_outcomes, rest_given, rest_tables = play(restored, batches[cut:])
    assert head_outcomes + rest_outcomes == outcomes
    assert head_given + rest_given == given
    assert head_tables + rest_tables == tables


@given(st.lists(steps, max_size=60), st.data())
@pytest.mark.slow
def test_folding_passes_the_same_commands_to_the_app_as_applying(
    story: list[tuple[Any, ...]], data: st.DataObject
) -> None:
    batches = batches_of(story)
    _, given, tables = play(new_table(), batches)
    cut = data.draw(st.integers(0, len(batches)))
    _, head, _ = play(new_table(), batches[:cut])
    folded = commands_for_app(ClusterState.decode(tables[cut - 1]) if cut else new_table(), batches[cut:])
    assert head + folded == given


def test_which_sessions_expire_does_not_depend_on_replies() -> None:
    """A replay of the log knows no replies, and must give the app the same commands."""
    commands = [open_session_command(SessionLimits(table_bytes_max=2000)) for _ in range(3)]
    for number in range(1, 10):
        commands += [encode_session_write(session, number, 1, b"%d" % number) for session in (1, 2, 3)]
    given: list[bytes] = []

    def write(command: bytes, index: int) -> bytes:
        given.append(command)
        return bytes(100)

    table = new_table()
    outcomes = [table.apply(index, command, write) for index, command in enumerate(commands, 1)]
    assert any(isinstance(outcome, SessionExpired) for outcome in outcomes)
    log = [EntryBatch(term=1, first_index=1, kind=EntryKind.SESSION, commands=tuple(commands))]
    assert commands_for_app(new_table(), log) == given


@given(st.lists(steps, max_size=60))
@pytest.mark.slow
def test_session_table_stays_within_its_limits(story: list[tuple[Any, ...]]) -> None:
    table = new_table()
    play(table, batches_of(story))
    for session in table.sessions._sessions.values():
        assert len(session.answers) <= session.writes_max
        assert session.answer_bytes == sum(len(a.reply) for a in session.answers.values() if a.reply is not None)
        assert session.answer_bytes <= session.answer_bytes_max
        assert all(number >= session.answered_below for number in session.answers)
    assert table.sessions._reply_bytes == sum(session.answer_bytes for session in table.sessions._sessions.values())
    assert table.sessions._answers == sum(len(session.answers) for session in table.sessions._sessions.values())
    assert table.sessions._records_bytes <= table.sessions.bytes_max // 2 or not table.sessions._sessions
    assert table.sessions._reply_bytes + table.sessions._records_bytes <= table.sessions.bytes_max


def test_table_foresees_which_writes_reach_the_app() -> None:
    for id, number, answered_below in product((1, 2), range(1, 9), range(1, 7)):
        table = SessionTable()
        table.open(1, 1, pb.SessionLimits(writes_max=3), RULES[-1])
        table.apply_write(2, (1, 3, 2, b""), lambda *_: b"", RULES[-1])
        is_foreseen, write = table.is_new_write(id, number, answered_below), Mock(return_value=b"")
        table.apply_write(3, (id, number, answered_below, b""), write, RULES[-1])
        assert is_foreseen == write.called, (id, number, answered_below)
