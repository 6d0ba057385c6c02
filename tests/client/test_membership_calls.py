"""Membership changes by a client: which requests are repeated, and the errors after a lost answer."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "transport"))
from transport_harness import MEMBERS, Peer

from geraft.calls.requests import AdminRequest
from geraft.client import Client, membership
from geraft.errors import GeraftError, MembershipPending, MembershipRefused, OutcomeUnknown, Unreachable
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.threads.waiters import fail, finish

LOST = OutcomeUnknown("leadership was lost meanwhile")
PENDING = MembershipPending("n4 catches up")


class Leader(Peer):
    """Answers admin requests with the items of `answers` in turn, then with the last one; None means success."""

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


def add(leader: Leader) -> None:
    with Client(leader.address) as client:
        client.add_server("n4", "127.0.0.1:4", timeout_seconds=60.0)


def test_membership_change_with_a_lost_answer_is_awaited(leader: Leader) -> None:
    leader.answers = (LOST, PENDING, PENDING, None)
    add(leader)
    assert len(leader.admin_requests) == 4


def test_pending_change_of_another_client_is_refused(leader: Leader) -> None:
    leader.answers = (PENDING, None)
    with pytest.raises(MembershipPending, match="n4 catches up"):
        add(leader)
    assert len(leader.admin_requests) == 1


def test_membership_change_pending_at_the_deadline_has_unknown_outcome(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The time runs out after the third answer. A real deadline could also end a request that is under way."""
    monkeypatch.setattr(membership, "monotonic", lambda: monotonic() + (600 if len(leader.admin_requests) >= 3 else 0))
    leader.answers = (LOST, PENDING)
    with pytest.raises(OutcomeUnknown, match=r"may still happen.*last error: n4 catches up"):
        add(leader)
    assert len(leader.admin_requests) == 3


@pytest.mark.slow
def test_unanswered_change_is_unknown_and_an_unsent_one_did_not_happen() -> None:
    with Peer("n1") as silent:
        silent.leader = ("n1", silent.address)
        silent.answer_calls = False
        errors = set()
        with Client(silent.address) as client:
            while not silent.admin_requests:  # the time may be up before the request is sent
                with pytest.raises((OutcomeUnknown, Unreachable)) as caught:
                    client.remove_server("n2", timeout_seconds=1.0)
                errors.add(caught.type)
        assert OutcomeUnknown in errors
    with Client(free_addresses(1)) as client, pytest.raises(Unreachable):
        client.remove_server("n2", timeout_seconds=1.0)


def test_repeated_removal_of_an_absent_server_succeeds(leader: Leader) -> None:
    leader.members = {"n1": leader.address}
    leader.answers = (LOST, MembershipRefused("n4 is no member"))
    with Client(leader.address) as client:
        client.remove_server("n4")
        with pytest.raises(MembershipRefused):
            client.remove_server("n4")


def test_leadership_transfer_is_repeated_only_with_a_target(leader: Leader) -> None:
    leader.answers = (LOST, None)
    with Client(leader.address) as client:
        with pytest.raises(OutcomeUnknown, match="leadership was lost"):
            client.transfer_leadership()
        assert len(leader.admin_requests) == 1
        leader.admin_requests.clear()
        client.transfer_leadership("n2")
        assert len(leader.admin_requests) == 2
