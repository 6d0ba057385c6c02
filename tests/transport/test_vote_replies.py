"""Replies to requests for votes that arrived as unary calls."""

from __future__ import annotations

import pytest

from geraft.core.entries import EntryId
from geraft.core.messages import RequestVote, RequestVoteReply
from geraft.transport.members.peer_inbound import PendingVotes


def request(term: int = 3, sender: str = "n2", pre_vote: bool = False) -> RequestVote:
    return RequestVote(sender=sender, sender_store="s", term=term, last_entry=EntryId(1, 1), pre_vote=pre_vote)


def reply(term: int = 3, *, granted: bool = True, pre_vote: bool = False) -> RequestVoteReply:
    return RequestVoteReply(sender="n1", sender_store="s1", term=term, granted=granted, pre_vote=pre_vote)


@pytest.mark.parametrize(
    ("to", "other"),
    [("n3", reply()), ("n2", reply(4)), ("n2", reply(pre_vote=True)), ("n2", reply(4, granted=False, pre_vote=True))],
)
def test_a_reply_to_another_request_is_ignored(to: str, other: RequestVoteReply) -> None:
    votes = PendingVotes()
    with votes.awaited(request()) as waiter:
        assert not votes.answer(to, other)
        assert votes.answer("n2", reply())
        assert waiter.result(0.0, TimeoutError) == reply()
        assert not votes.answer("n2", reply())  # one reply for each call
    assert not votes.answer("n2", reply())


def test_a_delayed_vote_answers_its_own_request() -> None:
    votes = PendingVotes()
    with votes.awaited(request(3)) as older, votes.awaited(request(4)) as newer:
        assert votes.answer("n2", reply(4))
        assert votes.answer("n2", reply(3))
        assert (older.result(0.0, TimeoutError), newer.result(0.0, TimeoutError)) == (reply(3), reply(4))


def test_refusals_answer_in_the_order_of_their_requests() -> None:
    votes = PendingVotes()
    with votes.awaited(request(3)) as older, votes.awaited(request(4)) as newer:
        assert votes.answer("n2", reply(7, granted=False))
        assert votes.answer("n2", reply(8, granted=False))
        assert (older.result(0.0, TimeoutError).term, newer.result(0.0, TimeoutError).term) == (7, 8)
