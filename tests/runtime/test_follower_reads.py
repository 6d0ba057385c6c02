"""A follower answers a linearizable read once its app has reached the leader's read index, and not earlier."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from geraft.calls.requests import Call, CallKind, Consistency
from geraft.core.lease_holders import LeaseHolder, LeaseHolders
from geraft.core.messages import ReadIndexAnswer
from geraft.core.parts.stores import StoreMembership
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.tick_schedule import COMMIT_NOTICE_SECONDS, HOLDER_NOTICE_SECONDS, SERIES_SECONDS, TickSchedule
from geraft.runtime.reads.follower_reads import FollowerReads, ReadIndexReply
from geraft.runtime.reads.leader_questions import LeaderQuestions
from geraft.threads.native import monotonic
from geraft.transport.members.read_questions import ReadQuestions

COMMITTED, APPLIED = 9, 5


class Asked:
    """A follower with its reads and its requests to the leader. passed_on: reads that the leader is to answer."""

    def __init__(self) -> None:
        raft = SimpleNamespace(
            id="2",
            leader_id="1",
            term=3,
            store_membership=StoreMembership(is_newcomer=False),
            store_id="s2",
            commit_index=COMMITTED,
            last_applied=APPLIED,
        )
        driver: Any = SimpleNamespace(raft=raft, tokens=iter(range(1, 10)))
        mail: Any = SimpleNamespace(forward=lambda leader_id, questions: self.questions.extend(questions))
        inbox: Any = None
        self.questions: list[Any] = []
        self.passed_on: list[Call] = []
        self.callers = WaitingCallers()
        self.reads = FollowerReads(driver, self.callers, inbox, mail, self.passed_on.extend)

    def read(self) -> Call:
        call = Call(CallKind.READ, b"", deadline=monotonic() + 60, consistency=Consistency.LINEARIZABLE)
        assert self.reads.take([call]) == []
        return call


def test_follower_read_waits_until_the_app_reaches_the_leaders_read_index() -> None:
    follower = Asked()
    call = follower.read()
    (question,) = follower.questions
    follower.reads.take_reply(ReadIndexReply(question.number, 7, None))
    assert follower.callers.reads.ready(APPLIED) == follower.callers.reads.ready(6) == []
    assert follower.callers.reads.ready(7) == [call]


def test_leader_answers_reads_whose_index_the_follower_does_not_know_as_committed() -> None:
    follower = Asked()
    call = follower.read()
    follower.reads.take_reply(ReadIndexReply(follower.questions[0].number, COMMITTED + 1, None))
    assert follower.passed_on == [call] and not follower.callers.any_waiting


def test_rule_23_reads_that_arrive_during_a_question_share_the_next_one() -> None:
    in_flight: list[Any] = []
    transport: Any = SimpleNamespace(ask_read_index=lambda leader_id, term, answered: in_flight.append(answered))
    questions = LeaderQuestions(transport, "1", 3, lambda: 3)
    early: list[ReadIndexAnswer | None] = []
    late: list[ReadIndexAnswer | None] = []
    for answers in (early, late, late):
        questions.ask(answers.append)
    first, second = ReadIndexAnswer(3, 7, 7), ReadIndexAnswer(3, 8, 8)
    (answered,) = in_flight
    answered(first)
    assert (early, late, len(in_flight)) == ([first], [], 2)
    in_flight[1](second)
    assert (early, late, len(in_flight)) == ([first], [second, second], 2)


def test_reads_that_wait_for_a_question_go_on_without_it_in_a_later_term() -> None:
    in_flight: list[Any] = []
    terms = [3]
    transport: Any = SimpleNamespace(ask_read_index=lambda leader_id, term, answered: in_flight.append(answered))
    questions = LeaderQuestions(transport, "1", 3, lambda: terms[-1])
    answers: list[ReadIndexAnswer | None] = []
    questions.ask(answers.append)
    questions.ask(answers.append)
    terms.append(4)
    in_flight[0](ReadIndexAnswer(3, 7, 7))
    assert (answers, len(in_flight)) == ([None, ReadIndexAnswer(3, 7, 7)], 1)


def test_no_read_waits_behind_a_question_whose_connection_has_ended() -> None:
    outbox: Any = SimpleNamespace(put=lambda item: None)
    connection = ReadQuestions(outbox, lambda header: True)
    transport: Any = SimpleNamespace(ask_read_index=lambda leader_id, term, answered: connection.ask(term, answered))
    questions = LeaderQuestions(transport, "1", 3, lambda: 3)
    answers: list[ReadIndexAnswer | None] = []
    questions.ask(answers.append)
    questions.ask(answers.append)
    connection.end()
    assert answers == [None, None]


def test_commit_notice_waits_longer_during_a_series_of_writes() -> None:
    times = [1.0, 1.01, 1.02, 2.0]
    driver: Any = SimpleNamespace(raft=SimpleNamespace(leadership=None), clock=iter(times).__next__)
    unused: Any = None
    ticks = TickSchedule(driver, unused, unused, unused)
    delays: list[float] = []
    ticks.restart_notice_timer = delays.append
    for _ in times:
        ticks.delay_commit_notice()
    assert delays == [COMMIT_NOTICE_SECONDS, SERIES_SECONDS, SERIES_SECONDS, COMMIT_NOTICE_SECONDS]


def test_commit_notice_follows_soon_for_holders_of_read_leases_unless_writes_are_dense() -> None:
    holders = LeaseHolders((), 1.0)
    holders.by_id["2"] = LeaseHolder()
    holders.by_id["2"].until_seconds = 1.04
    raft = SimpleNamespace(leadership=SimpleNamespace(holders=holders), now=0.0)
    driver: Any = SimpleNamespace(raft=raft, clock=lambda: raft.now)
    unused: Any = None
    ticks = TickSchedule(driver, unused, unused, unused)
    delays: list[float] = []
    ticks.restart_notice_timer = delays.append
    for now_seconds in (1.0, 1.02, 1.03, 1.05):
        raft.now = now_seconds
        ticks.delay_commit_notice()
    assert delays == [HOLDER_NOTICE_SECONDS, HOLDER_NOTICE_SECONDS, SERIES_SECONDS, SERIES_SECONDS]
