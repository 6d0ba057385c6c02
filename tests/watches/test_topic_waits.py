"""TopicWaits: which calls the leader answers, and when."""

from __future__ import annotations

from collections.abc import Hashable
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from geraft.calls.requests import Call, CallKind, RemoteCaller
from geraft.errors import AccessDenied, NodeStopped, ProposalDropped, Rejected
from geraft.rights import AccessRule, AccessRules
from geraft.runtime.key_authorizer import KeyAuthorizer
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.reads import topic_waits
from geraft.runtime.reads.topic_waits import RECENT_KEYS_MAX, RECENT_TOPICS_MAX, UNASKED_SECONDS, TopicWaits
from geraft.watches.topics import BATCH_KEYS_MAX, BATCH_TOPICS_MAX, NotifiedBatch, Prefixed, encode_topics

JOBS, MAIL, PRICES = ("queue", "jobs"), ("assigned", "mail", b"\x00claim"), ("dict", "prices")


class Leader:
    """TopicWaits with a log and a clock that the test advances. It records from index 10 on."""

    def __init__(self) -> None:
        self.raft, self.now = SimpleNamespace(commit_index=10), 0.0
        self.rules: AccessRules | None = None
        self.callers = WaitingCallers()
        driver: Any = SimpleNamespace(raft=self.raft, clock=lambda: self.now)
        self.waits = TopicWaits(driver, self.callers, KeyAuthorizer(rules=lambda: self.rules))
        assert self.wait(JOBS, after=0).value == 10, "earlier notifications are not known"

    def wait(self, *topics: Hashable, after: int = 10, client: str = "", message: bytes | None = None) -> Call:
        message = encode_topics(topics) if message is None else message
        call = Call(CallKind.WAIT, message, deadline=self.now + 20, min_index=after, caller=RemoteCaller(client))
        call.block_whole_thread()  # so that `done` needs no hub
        self.waits.take(call)
        return call

    def apply(self, *notified: tuple[Hashable, str | bytes | None]) -> None:
        self.raft.commit_index += 1
        batch = NotifiedBatch(self.raft.commit_index)
        for topic, key in notified:
            batch.add(topic, key)
        self.waits.notified(batch)


@pytest.fixture
def leader() -> Leader:
    return Leader()


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("topic", "notified", "key", "is_answered"),
    [
        (JOBS, JOBS, None, True),
        (JOBS, MAIL, None, False),
        (MAIL, MAIL, None, True),
        (MAIL, ("assigned", "mail", b"other"), None, False),
        ("text", "text", None, True),
        (PRICES, PRICES, "eu/tea", True),
        (Prefixed(PRICES, ""), PRICES, b"tea", True),
        (Prefixed(PRICES, "eu/"), PRICES, "eu/tea", True),
        (Prefixed(PRICES, "eu/"), PRICES, None, True),
        (Prefixed(PRICES, "eu/"), PRICES, "us/tea", False),
        (Prefixed(PRICES, "eu/"), PRICES, "eu", False),
        (Prefixed(PRICES, "eu/"), ("dict", "other"), "eu/tea", False),
        (Prefixed(PRICES, b"x" * 500), PRICES, b"x" * 501, True),
    ],
)
def test_call_is_answered_for_its_own_topics_also_if_it_arrives_late(
    leader: Leader, topic: Hashable, notified: Hashable, key: str | bytes | None, is_answered: bool, is_late: bool
) -> None:
    if is_late:
        leader.apply((notified, key))
    call = leader.wait(topic, ("deleted", "any"))
    if not is_late:
        leader.apply((notified, key))
    assert (call.value, leader.callers.any_waiting) == ((11, False) if is_answered else (None, True))
    assert not leader.wait(topic, after=11).done


def test_call_is_answered_at_once_if_notifications_were_dropped(leader: Leader) -> None:
    leader.apply((PRICES, "eu/tea"))
    for _ in range(RECENT_KEYS_MAX):
        leader.apply((PRICES, "us/tea"))
    assert leader.wait(Prefixed(PRICES, "eu/")).done
    assert not leader.wait(MAIL).done, "one busy topic does not displace the others"
    leader.apply((JOBS, None))
    for number in range(RECENT_TOPICS_MAX):
        leader.apply((("event", "e", number), None))
    assert leader.wait(JOBS).done
    assert len(leader.waits._recent) == RECENT_TOPICS_MAX


def test_large_batch_counts_as_any_key_or_any_topic(leader: Leader) -> None:
    by_prefix, other = leader.wait(Prefixed(PRICES, "eu/")), leader.wait(JOBS)
    leader.apply(*[(PRICES, "us/tea")] * BATCH_KEYS_MAX, (PRICES, "eu/tea"))
    assert (by_prefix.done, other.done) == (True, False)
    leader.apply(*[(("event", "e", number), None) for number in range(BATCH_TOPICS_MAX)], (JOBS, None))
    assert other.done and leader.wait(JOBS, after=11).done


def test_index_of_another_log_is_answered_at_once(leader: Leader) -> None:
    assert leader.wait(JOBS, after=500).value == 10


def test_every_call_ends_and_leaves_nothing_behind(leader: Leader) -> None:
    late, gone = leader.wait(JOBS, MAIL), leader.wait(JOBS)
    assert gone.caller is not None
    gone.caller.leave()
    leader.waits.sweep()
    assert (late.done, gone.done) == (False, True)
    leader.now += 20
    leader.waits.sweep()
    assert late.value == 10 and leader.waits._waiting == {} and not leader.callers.any_waiting
    leader.now += UNASKED_SECONDS + 1
    leader.waits.sweep()
    assert not leader.waits.is_recording
    stopped = leader.wait(JOBS)
    leader.callers.end(NodeStopped("stopped"), NodeStopped("stopped"), ())
    assert isinstance(stopped.error, NodeStopped)


def test_number_of_waiting_topics_is_limited(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_waits, "WAITED_TOPICS_MAX", 2)
    leader.wait(JOBS, MAIL)
    assert isinstance(leader.wait(PRICES).error, ProposalDropped)
    leader.apply((JOBS, None))
    assert not leader.wait(PRICES).done


def test_client_waits_only_for_structures_that_it_may_read(leader: Leader) -> None:
    before = leader.wait(JOBS, client="web")
    leader.rules = AccessRules({"web": AccessRule("web", read=("prices",))})
    assert not leader.wait(Prefixed(PRICES, "eu/"), client="web").done
    assert before.done, "it is checked again under the new rules"
    for topic in (JOBS, "text", ("queue",), ("queue", b"prices")):
        assert isinstance(leader.wait(PRICES, topic, client="web").error, AccessDenied)


@pytest.mark.parametrize(
    "topics",
    [5, "ab", [5], [["a"]], [[{}, None]], [[["a", ["b"]], None]], [["a", 5]], [["a", "p" * 97]], [["a", None]] * 257],
)
def test_invalid_request_is_rejected(leader: Leader, topics: object) -> None:
    for message in (msgpack.packb(topics), b"", b"\xc1", b"\x91" * 5000, b"\xdd\xff\xff\xff\xff", bytes(40_000)):
        assert isinstance(leader.wait(message=message).error, Rejected)


def test_call_whose_check_would_block_the_node_loop_is_answered_unchecked(leader: Leader) -> None:
    for number in range(RECENT_KEYS_MAX // 2):
        leader.apply((PRICES, f"us/{number}"))
    assert not leader.wait(Prefixed(PRICES, "eu/")).done
    assert leader.wait(*(Prefixed(PRICES, "e" * length) for length in range(1, 9))).done
