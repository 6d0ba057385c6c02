"""A client that changes the members: what it repeats, and what it says of a change whose answer it lost."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "transport"))
from transport_harness import MEMBERS, Peer

from geraft.calls.requests import AdminRequest
from geraft.client import Client
from geraft.errors import GeraftError, MembershipPending, MembershipRefused, OutcomeUnknown, Unreachable
from geraft.testing.cluster import free_addresses
from geraft.threads.waiters import fail, finish

LOST = OutcomeUnknown("leadership was lost meanwhile")
PENDING = MembershipPending("n4 catches up")


class Leader(Peer):
    """Answers admin requests as `answers` says, in turn, the last one again and again: None grants it."""

    answers: tuple[GeraftError | None, ...] = (None,)

    def submit_admin_request(self, admin_request: AdminRequest) -> None:
        answer = self.answers[min(len(self.admin_requests), len(self.answers) - 1)]
        self.admin_requests.append(admin_request)
        if answer is None:
            finish([admin_request], [MEMBERS])
        else:
            fail([admin_request], answer)


@pytest.fixture
def leader() -> Iterator[Leader]:
    with Leader("n1") as leader:
        leader.leader = ("n1", leader.address)
        yield leader


def add(leader: Leader, timeout_seconds: float = 20.0) -> None:
    with Client(leader.address) as client:
        client.add_server("n4", "127.0.0.1:4", timeout_seconds=timeout_seconds)


def test_a_change_whose_answer_was_lost_is_waited_for(leader: Leader) -> None:
    leader.answers = (LOST, PENDING, PENDING, None)
    add(leader)
    assert len(leader.admin_requests) == 4


def test_a_change_of_somebody_else_is_not(leader: Leader) -> None:
    leader.answers = (PENDING, None)
    with pytest.raises(MembershipPending, match="n4 catches up"):
        add(leader)
    assert len(leader.admin_requests) == 1


@pytest.mark.slow
def test_one_that_may_still_be_done_at_the_end_is_unknown(leader: Leader) -> None:
    leader.answers = (LOST, PENDING)
    with pytest.raises(OutcomeUnknown, match=r"may still be done.*at last: n4 catches up"):
        add(leader, 2.0)
    assert len(leader.admin_requests) > 2


@pytest.mark.slow
def test_without_an_answer_it_is_unknown_and_if_nobody_was_reached_it_did_not_happen() -> None:
    with Peer("n1") as silent:
        silent.leader = ("n1", silent.address)
        silent.answer_calls = False
        with Client(silent.address) as client, pytest.raises(OutcomeUnknown):
            client.remove_server("n2", timeout_seconds=2.0)
        assert silent.admin_requests
    with Client(free_addresses(1)) as client, pytest.raises(Unreachable):
        client.remove_server("n2", timeout_seconds=2.0)


def test_a_server_that_is_out_already_was_removed_by_the_attempt_whose_answer_was_lost(leader: Leader) -> None:
    leader.members = {"n1": leader.address}
    leader.answers = (LOST, MembershipRefused("n4 is no member"))
    with Client(leader.address) as client:
        client.remove_server("n4")
        with pytest.raises(MembershipRefused):
            client.remove_server("n4")


def test_who_may_have_handed_over_is_not_asked_again_unless_it_is_said_to_whom(leader: Leader) -> None:
    leader.answers = (LOST, None)
    with Client(leader.address) as client:
        with pytest.raises(OutcomeUnknown, match="leadership was lost"):
            client.transfer_leadership()
        assert len(leader.admin_requests) == 1
        leader.admin_requests.clear()
        client.transfer_leadership("n2")
        assert len(leader.admin_requests) == 2
