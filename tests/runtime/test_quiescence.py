"""Rules for quiescence and waking (runtime/loop/quiescence.py), and for the keep-alives that replace heartbeats.

quiescence_mutations.py proves that these tests can fail.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from pytest import approx
from quiescent_nodes import (
    BEAT_SECONDS,
    IDLE_SECONDS,
    PATIENCE_SECONDS,
    SETTINGS,
    STEP_SECONDS,
    Answered,
    Node,
    Offered,
    World,
    lease_read,
    write,
)

from geraft.core.effects import Role
from geraft.core.entries import EntryId
from geraft.core.events import DeadlineUpdated, PeerDisconnected, Propose, ReadRequested, Tick
from geraft.core.messages import (
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
)
from geraft.core.progress import ReplicationState
from geraft.core.quiescence import implied_heartbeat, implied_heartbeat_reply
from geraft.core.reads import holds_lease
from geraft.runtime.loop.callers import LeaderRequest
from geraft.runtime.loop.loop_events import TICK_DUE, WAKE_UP
from geraft.runtime.loop.quiescence import (
    CATCH_UP_PART,
    OFFER_PAUSE_SECONDS,
    OFFER_PAUSE_SECONDS_MAX,
    OFFER_SECONDS,
    QuiescenceState,
)
from geraft.transport.members.keepalive import ProcessKeepalive, QuiesceAnswer, QuiesceOffer

pytestmark = [pytest.mark.slow, pytest.mark.real_limits]  # the tests run on virtual time


def offers(node: Node) -> list[Offered]:
    return [note for note in node.notes() if isinstance(note, Offered) and note.number]


def answers(node: Node) -> list[Answered]:
    return [note for note in node.notes() if isinstance(note, Answered)]


def answer(world: World, sender: str, number: int, quiescent: bool = True) -> None:
    world.leader.take(QuiesceAnswer(sender=sender, number=number, quiescent=quiescent))


# A leader offers ------------------------------------------------------------------------------------------------------


def test_leader_offers_to_quiesce_after_the_idle_time() -> None:
    world = World()
    began = world.now
    offered = world.until_offered()
    assert offered == Offered("2", world.leader.raft.term, world.leader.raft.log.last_entry, 1)
    assert [offer.to for offer in offers(world.leader)] == ["2", "3"]
    assert IDLE_SECONDS <= world.now - began + STEP_SECONDS / 2 <= IDLE_SECONDS + 2 * STEP_SECONDS


def test_any_activity_restarts_the_idle_time() -> None:
    world = World()
    world.pass_seconds(IDLE_SECONDS - STEP_SECONDS)
    world.leader.take(write(world))
    world.leader.take(TICK_DUE)
    world.settle()
    began = world.now
    world.until_offered()
    assert world.now - began >= IDLE_SECONDS


@pytest.mark.parametrize("what", ["works", "running"])
def test_group_stays_awake_while_heartbeats_or_ticks_are_needed(what: str) -> None:
    """A receiver that needs the lease, and one that may block the others."""
    world = World()
    setattr(world.leader, what, True)
    world.pass_seconds(5 * IDLE_SECONDS)
    assert offers(world.leader) == []
    assert world.leader.raft.leadership.exclusive_configuration_index > 0
    setattr(world.leader, what, False)
    world.until_offered()


def test_leader_without_heartbeats_has_no_lease() -> None:
    world = World()
    world.pass_until(lambda: world.leader.quiescence.quiescent)
    assert world.leader.raft.leadership.exclusive_configuration_index == 0


def test_group_without_quiescence_offers_nothing() -> None:
    world = World(idle_seconds=0.0)
    world.pass_seconds(5.0)
    assert not any(node.notes() for node in world.nodes.values())


def append(node: Node, *, durable: bool) -> None:
    """An entry that no other node gets."""
    node.disk_works = durable
    node.world.network = False
    node.take(write(node.world))
    node.loop.callers.writes.take_all()  # its caller has stopped waiting
    for progress in node.raft.leadership.progress.values():
        progress.inflight.clear()
        progress.match_index = 3


UNDER_WAY: dict[str, Callable[[Node], Any]] = {
    "an entry that is not committed": lambda node: append(node, durable=False),
    "a durable entry that is not committed": lambda node: append(node, durable=True),
    "an entry that the app has not applied": lambda node: setattr(node.raft, "last_applied", 1),
    "an entry that the app was not handed": lambda node: setattr(node.raft.app, "handed_index", 1),
    "a write of the disk": lambda node: node.raft.writes.take_persist(None),
    "a transfer": lambda node: setattr(node.raft.leadership, "transfer", object()),
    "a change of members": lambda node: setattr(node.raft.leadership, "change", object()),
    "one who leaves": lambda node: node.raft.leadership.departing.update({"9": 1.0}),
    "a cut of the log": lambda node: setattr(node.raft.cut, "step_index", True),
    "a cut of the log that goes on": lambda node: setattr(node.raft.cut, "target_index", 1),
    "a snapshot that is fetched": lambda node: setattr(node.raft.snapshots, "fetching", object()),
    "a snapshot that has arrived": lambda node: setattr(node.raft.snapshots, "fetched", object()),
    "a read that waits": lambda node: node.raft.leadership.reads_waiting.append(9),
    "a read that is confirmed": lambda node: node.raft.leadership.reads_confirming.append((99, (9,), 2)),
    "a message in flight": lambda node: node.raft.leadership.progress["2"].inflight.append((2, 1)),
    "a follower that should lead": lambda node: setattr(node.raft.leadership.progress["2"], "priority", 1),
    "a caller who waits": lambda node: node.loop.callers.awaiting_leader.append(LeaderRequest(1e9)),
}


@pytest.mark.parametrize("what", UNDER_WAY)
def test_leader_does_not_quiesce_while_anything_is_in_progress(what: str) -> None:
    world = World()
    UNDER_WAY[what](world.leader)
    for _ in range(20):  # ticks of the quiescence only, as the core would detect the manipulation
        world.now += STEP_SECONDS
        for keepalive in world.leader.keepalives.values():
            keepalive.seen()
        world.leader.quiescence.tick()
    assert not offers(world.leader)


NO_FOLLOWER_TO_QUIESCE: dict[str, Callable[[World], Any]] = {
    "it lacks an entry": lambda world: setattr(world.leader.raft.leadership.progress["2"], "match_index", 1),
    "where its log parts is not known": lambda world: setattr(
        world.leader.raft.leadership.progress["2"], "state", ReplicationState.PROBE
    ),
    "its keep-alive is old": lambda world: setattr(
        world.leader.keepalives["2"], "seen_at", world.now - 5 * BEAT_SECONDS
    ),
    "its keep-alive is not felt yet": lambda world: world.leader.keepalives.pop("2"),
}


@pytest.mark.parametrize("why", NO_FOLLOWER_TO_QUIESCE)
def test_leader_makes_no_offer_while_a_reachable_follower_can_not_quiesce(why: str) -> None:
    world = World()
    for _ in range(20):
        world.now += STEP_SECONDS
        for keepalive in world.leader.keepalives.values():
            keepalive.seen()
        if "2" in world.leader.keepalives:
            NO_FOLLOWER_TO_QUIESCE[why](world)
        world.leader.quiescence.tick()
    assert not world.leader.notes()


def test_leader_makes_no_offer_without_a_quorum_of_keepalives() -> None:
    world = World()
    world.cut("1", "2")
    world.cut("1", "3")
    for _ in range(10):
        world.now += STEP_SECONDS
        world.leader.quiescence.tick()
    assert not offers(world.leader)
    assert world.leader.quiescence.state is QuiescenceState.AWAKE


def test_unreachable_follower_does_not_keep_the_others_awake() -> None:
    world = World()
    world.cut("1", "3")
    world.halted = {"3"}
    world.fall_asleep()
    assert world.quiescent == {"1", "2"}


def test_times_too_short_for_keepalives_keep_all_nodes_awake() -> None:
    short = replace(SETTINGS, election_timeout_seconds=0.5)  # three quarters of it are less than four keep-alives
    world = World(settings=dict.fromkeys("123", short))
    world.pass_seconds(2.0)
    assert not any(node.notes() for node in world.nodes.values())


def test_group_of_one_quiesces_without_keepalives() -> None:
    world = World(("1",)).fall_asleep()
    world.pass_seconds(10.0)
    assert world.quiescent == {"1"}
    world.leader.take(write(world))
    world.settle()
    assert (world.leader.raft.role, world.leader.raft.commit_index) == (Role.LEADER, 3)


# ... and quiesces -----------------------------------------------------------------------------------------------------


def test_leader_quiesces_only_once_all_followers_have_accepted() -> None:
    world = World()
    number = world.until_offered().number
    answer(world, "2", number)
    assert world.leader.quiescence.state is QuiescenceState.OFFERING
    assert world.leader.ticking
    answer(world, "3", number)
    assert world.leader.quiescence.state is QuiescenceState.QUIESCENT
    assert not world.leader.ticking


def test_repeated_answer_counts_once() -> None:
    world = World()
    number = world.until_offered().number
    answer(world, "2", number)
    answer(world, "2", number)
    assert world.leader.quiescence.state is QuiescenceState.OFFERING


def test_one_refusal_ends_the_offer_for_all() -> None:
    world = World()
    offered = world.until_offered()
    answer(world, "2", offered.number)
    world.leader.forget()
    answer(world, "3", offered.number, quiescent=False)
    assert world.leader.quiescence.state is QuiescenceState.AWAKE
    assert world.leader.notes() == [offered._replace(number=0), offered._replace(to="3", number=0)]


def test_unanswered_offer_ends_after_a_while() -> None:
    world = World()
    world.until_offered()
    offered_at = world.now
    world.network = False
    world.pass_until(lambda: world.leader.quiescence.state is not QuiescenceState.OFFERING)
    assert OFFER_SECONDS <= world.now - offered_at + STEP_SECONDS / 2 <= OFFER_SECONDS + 2 * STEP_SECONDS


def test_answers_that_arrived_before_the_end_of_the_offer_was_noticed_count() -> None:
    """The leader's process has paused, and then finds a tick and the answers in its inbox."""
    world = World()
    number = world.until_offered().number
    world.now += 2 * OFFER_SECONDS
    answers = [QuiesceAnswer(sender=sender, number=number, quiescent=True) for sender in "23"]
    assert world.leader.quiescence.take([TICK_DUE, *answers]) == []
    assert world.leader.quiescence.state is QuiescenceState.QUIESCENT


def test_pause_after_failed_offers_doubles_up_to_a_limit_and_quiescence_resets_it() -> None:
    world = World()

    def pause() -> float:
        refused_at = world.now
        world.until_offered()
        answer(world, "2", world.leader.quiescence._number, quiescent=False)
        return world.now - refused_at

    pause()
    wanted = [min(OFFER_PAUSE_SECONDS * 2**n, OFFER_PAUSE_SECONDS_MAX) for n in range(9)]
    assert [pause() for _ in wanted] == approx(wanted, abs=2 * STEP_SECONDS)
    world.fall_asleep()
    world.leader.take(WAKE_UP)
    world.settle()
    pause()
    assert [pause(), pause()] == approx(wanted[:2], abs=2 * STEP_SECONDS)


def test_answer_to_an_earlier_offer_does_not_count() -> None:
    world = World()
    earlier = world.until_offered().number
    answer(world, "2", earlier, quiescent=False)
    number = world.until_offered().number
    assert number != earlier
    for sender in "23":
        answer(world, sender, earlier)
    assert world.leader.quiescence.state is QuiescenceState.OFFERING
    answer(world, "2", earlier, quiescent=False)
    assert world.leader.quiescence.state is QuiescenceState.OFFERING
    for sender in "23":
        answer(world, sender, number)
    assert world.leader.quiescence.state is QuiescenceState.QUIESCENT


def test_answer_of_a_follower_without_an_offer_does_not_count() -> None:
    world = World()
    world.cut("1", "3")
    number = world.until_offered().number
    answer(world, "3", number)
    assert world.leader.quiescence.state is QuiescenceState.OFFERING
    answer(world, "3", number, quiescent=False)
    assert world.leader.quiescence.state is QuiescenceState.OFFERING


def test_ended_keepalive_does_not_count() -> None:
    world = World()
    number = world.until_offered().number
    world.leader.keepalives["3"].end()  # ended, but the loop does not know it yet
    for sender in "23":
        answer(world, sender, number)
    assert world.leader.quiescence.state is QuiescenceState.AWAKE
    assert world.leader.keepalives["2"].quiescent_count == 0


def test_leader_that_is_busy_when_the_last_answer_arrives_does_not_quiesce() -> None:
    world = World()
    number = world.until_offered().number
    answer(world, "2", number)
    world.leader.raft.leadership.reads_waiting.append(9)
    answer(world, "3", number)
    assert world.leader.quiescence.state is QuiescenceState.AWAKE
    assert {note.number for note in world.leader.notes()[-2:]} == {0}


def test_replies_to_heartbeats_before_an_offer_do_not_end_it() -> None:
    world = World()
    world.until_offered()
    raft = world.leader.raft
    reply = HeartbeatReply(
        sender="2",
        sender_store="s2",
        term=raft.term,
        round=raft.leadership.round,
        last_applied=2,
        silent_seconds=1.0,
        priority=0,
    )
    world.leader.take(reply)
    assert world.leader.quiescence.state is QuiescenceState.OFFERING
    assert world.leader.stepped(HeartbeatReply)[-1].event == reply
    world.leader.take(replace(reply, term=raft.term + 1))
    assert world.leader.quiescence.state is QuiescenceState.AWAKE
    assert raft.role is Role.FOLLOWER


def test_reply_that_changes_the_leader_ends_an_offer() -> None:
    world = World()
    world.until_offered()
    raft = world.leader.raft
    reply = implied_heartbeat_reply(raft, "2")
    world.leader.take(replace(reply, priority=raft.settings.leader_priority + 1))
    assert world.leader.quiescence.state is QuiescenceState.AWAKE


# A follower is quiescent ----------------------------------------------------------------------------------------------


def test_idle_follower_accepts_the_offer_and_answers() -> None:
    world = World()
    follower = world.nodes["2"]
    follower.take(world.offer())
    assert follower.quiescence.state is QuiescenceState.QUIESCENT
    assert not follower.ticking
    assert follower.notes() == [Answered("1", follower.raft.term, 7, True)]
    assert world.streams["1", "2"].quiescent_count == 1


@pytest.mark.parametrize("changes", [{"term": 1}, {"term": 9}, {"sender": "3"}], ids=str)
def test_offer_of_another_term_or_of_another_node_than_the_leader_is_ignored(changes: dict[str, Any]) -> None:
    world = World()
    follower = world.nodes["2"]
    follower.take(world.offer(**changes))
    assert follower.quiescence.state is QuiescenceState.AWAKE
    assert not follower.notes()


REFUSED: dict[str, Callable[[World], QuiesceOffer]] = {
    "its log ends with another entry": lambda world: world.offer(last_entry=EntryId(1, 2)),
    "its log is longer": lambda world: world.offer(last_entry=EntryId(2, 3)),
    "the stream is gone": lambda world: world.offer(keepalive=ended_keepalive(world)),
}


def ended_keepalive(world: World) -> ProcessKeepalive:
    keepalive = ProcessKeepalive(lambda run: None, world.clock)
    keepalive.end()
    return keepalive


@pytest.mark.parametrize("why", REFUSED)
def test_follower_rejects_an_offer_if(why: str) -> None:
    world = World()
    follower = world.nodes["2"]
    follower.take(REFUSED[why](world))
    assert follower.quiescence.state is QuiescenceState.AWAKE
    assert answers(follower) == [Answered("1", follower.raft.term, 7, False)]
    assert follower.ticking


def test_follower_rejects_an_offer_while_anything_is_in_progress() -> None:
    world = World()
    follower = world.nodes["2"]
    follower.raft.cut.step_index = True
    follower.take(world.offer())
    assert (follower.quiescence.state, answers(follower)[0].quiescent) == (QuiescenceState.AWAKE, False)


def test_follower_with_times_too_short_for_keepalives_rejects_the_offer() -> None:
    short = replace(SETTINGS, election_timeout_seconds=0.5)
    world = World(settings={"2": short})
    follower = world.nodes["2"]
    follower.take(world.offer())
    assert (follower.quiescence.state, answers(follower)[0].quiescent) == (QuiescenceState.AWAKE, False)


def test_withdrawn_offer_is_not_accepted() -> None:
    """Both in one batch: the follower must not quiesce under the keep-alive of a leader that does not quiesce."""
    world = World()
    follower = world.nodes["2"]
    follower.take(world.offer(), world.offer(number=0))
    assert follower.quiescence.state is QuiescenceState.AWAKE
    assert world.streams["1", "2"].quiescent_count == 0


def test_other_items_are_handled_before_an_offer_of_the_same_turn() -> None:
    world = World()
    follower = world.nodes["2"]
    raft = follower.raft
    vote = RequestVote(
        sender="3", sender_store="s3", term=raft.term + 1, last_entry=raft.log.last_entry, pre_vote=False, forced=True
    )
    follower.disk_works = False
    follower.take(world.offer(), vote)  # of a leader that has transferred leadership to 3 since
    assert (follower.quiescence.state, raft.term) == (QuiescenceState.AWAKE, 3)
    assert not follower.stepped(Heartbeat)


@pytest.mark.parametrize("ids", ["1", "123"])
def test_other_items_are_handled_before_a_tick_starts_quiescence(ids: str) -> None:
    world = World(tuple(ids))
    world.pass_seconds(STEP_SECONDS)
    world.now += IDLE_SECONDS + STEP_SECONDS
    world.leader.disk_works = False
    world.leader.take(TICK_DUE, write(world))
    assert world.leader.quiescence.state is QuiescenceState.AWAKE
    assert world.leader.ticking


# Keep-alives ----------------------------------------------------------------------------------------------------------


def test_quiescent_group_sends_nothing_and_steps_no_core() -> None:
    world = World().fall_asleep()
    world.pass_seconds(20.0)
    assert world.quiescent == {"1", "2", "3"}
    assert not any(node.sent or node.raft.stepped for node in world.nodes.values())


def test_silent_keepalive_wakes_all_its_nodes_after_three_quarters_of_an_election_timeout() -> None:
    world = World().fall_asleep()
    world.pass_seconds(1.0)
    world.halted = {"1"}
    silent_at = world.streams["1", "2"].seen_at
    world.pass_seconds(PATIENCE_SECONDS - 2 * BEAT_SECONDS)
    assert world.quiescent == {"1", "2", "3"}
    world.pass_until(lambda: not world.quiescent & {"2", "3"})
    assert PATIENCE_SECONDS < world.now - silent_at < PATIENCE_SECONDS + 2 * BEAT_SECONDS


def test_patient_nodes_stay_quiescent_beside_a_silent_process_until_its_stream_ends() -> None:
    world = World(settings=dict.fromkeys("123", replace(SETTINGS, patience_seconds=60.0))).fall_asleep()
    world.halted = {"1"}
    world.pass_seconds(5.0)
    assert not any(node.raft.stepped for node in world.followers)
    world.cut("1", "2")
    world.settle()
    assert "2" not in world.quiescent


def test_follower_with_a_silent_keepalive_wakes_the_leader() -> None:
    world = World().fall_asleep()
    world.halted = {"3"}
    world.pass_seconds(PATIENCE_SECONDS + 2 * BEAT_SECONDS)
    assert not world.quiescent & {"1", "2"}
    assert world.leader.raft.role is Role.LEADER


def test_broken_stream_wakes_both_sides() -> None:
    for dialler, listener in (("1", "2"), ("1", "3")):
        world = World().fall_asleep()
        world.nodes[dialler].keepalives[listener].end()
        world.streams[dialler, listener].end()
        world._run_posted()
        world.leader.take()
        world.nodes[listener].take()
        assert dialler not in world.quiescent and listener not in world.quiescent


def test_keepalive_wakes_each_quiescent_node_once_and_no_node_that_left() -> None:
    woken: list[str] = []
    now = 5.0
    keepalive = ProcessKeepalive(lambda run: run(), lambda: now)
    one, two = (lambda: woken.append("one")), (lambda: woken.append("two"))
    assert keepalive.quiesce(one, 1.0) and keepalive.quiesce(two, 2.0)
    assert keepalive.quiescent_count == 2
    keepalive.leave(two)
    keepalive.leave(two)
    keepalive.check(6.0)
    assert not woken
    keepalive.check(6.1)
    keepalive.check(7.0)
    assert woken == ["one"]
    assert keepalive.quiesce(two, 2.0)
    keepalive.check(6.9)  # the patience of the node that is quiescent now
    assert woken == ["one"]
    keepalive.end()
    assert woken == ["one", "two"]
    assert not keepalive.quiesce(one, 1.0)


def test_shortest_patience_decides_when_a_keepalive_is_silent() -> None:
    woken: list[str] = []
    keepalive = ProcessKeepalive(lambda run: run(), lambda: 5.0)
    for seconds in (2.0, 1.0, 3.0):
        assert keepalive.quiesce((lambda name: lambda: woken.append(name))(str(seconds)), seconds)
    keepalive.check(6.1)
    assert sorted(woken) == ["1.0", "2.0", "3.0"]


def test_keepalive_counts_from_the_start_of_its_stream_and_from_each_beat() -> None:
    now = 5.0
    keepalive = ProcessKeepalive(lambda run: run(), lambda: now)
    assert keepalive.seen_at == 5.0
    now = 6.0
    keepalive.seen()
    assert keepalive.seen_at == 6.0


def test_ended_keepalive_wakes_nodes_only_on_the_hub() -> None:
    posted: list[Callable[[], None]] = []
    woken: list[str] = []
    keepalive = ProcessKeepalive(posted.append, lambda: 5.0)
    keepalive.quiesce(lambda: woken.append("one"), 1.0)
    keepalive.end()
    assert not woken
    posted.pop()()
    assert woken == ["one"]


# Waking ---------------------------------------------------------------------------------------------------------------


def test_waking_leader_notifies_all_asked_followers_before_any_other_message() -> None:
    world = World().fall_asleep()
    world.pass_seconds(5.0)
    raft = world.leader.raft
    world.leader.take(write(world))
    last_entry = EntryId(raft.term, 2)
    assert world.leader.sent[:2] == [Offered(id, raft.term, last_entry, 0) for id in "23"]
    assert world.leader.messages(AppendEntries)
    assert world.leader.ticking
    world.settle()
    assert not world.quiescent
    assert all(node.raft.log.last_entry.index == 3 for node in world.nodes.values())


def test_leader_that_ends_an_offer_notifies_all_asked_followers() -> None:
    world = World()
    offered = world.until_offered()
    world.leader.forget()
    world.leader.take(write(world))
    assert world.leader.sent[:2] == [offered._replace(number=0), offered._replace(to="3", number=0)]
    assert not world.leader.stepped(HeartbeatReply), "nobody was quiescent: no keep-alive stands for anything"


def test_waking_follower_notifies_its_leader() -> None:
    world = World().fall_asleep()
    follower = world.nodes["2"]
    follower.take(WAKE_UP)
    assert follower.sent[0] == Answered("1", follower.raft.term, world.leader.quiescence._number, False)
    world.settle()
    assert not world.quiescent


def test_waking_follower_names_the_offer_that_it_accepted() -> None:
    world = World()
    follower = world.nodes["2"]
    follower.take(world.offer(number=5))
    follower.take(WAKE_UP)
    assert [note.number for note in answers(follower)] == [5, 5]


def test_any_item_wakes_a_quiescent_node_and_is_handled_then() -> None:
    for what in (WAKE_UP, PeerDisconnected(peer="3"), Tick(now_seconds=0.0)):
        world = World().fall_asleep()
        world.nodes["2"].take(what)
        assert "2" not in world.quiescent, what
    world = World().fall_asleep()
    world.leader.take(write(world))
    assert world.leader.stepped(Propose)
    world = World().fall_asleep()
    world.leader.take(WAKE_UP, lease_read(world))
    assert world.leader.stepped(ReadRequested)


def test_late_tick_does_not_wake_a_quiescent_node() -> None:
    world = World().fall_asleep()
    for node in world.nodes.values():
        node.take(TICK_DUE)
    assert world.quiescent == {"1", "2", "3"}


def test_quiescent_follower_accepts_another_offer() -> None:
    world = World().fall_asleep()
    follower = world.nodes["2"]
    follower.take(world.offer(number=8))
    assert [(note.number, note.quiescent) for note in answers(follower)] == [(1, False), (8, True)]
    assert "2" in world.quiescent
    assert world.streams["1", "2"].quiescent_count == 1


def test_awake_node_is_registered_with_no_keepalive() -> None:
    world = World().fall_asleep()
    assert all(keepalive.quiescent_count == 1 for keepalive in world.leader.keepalives.values())
    world.leader.take(WAKE_UP)
    world.settle()
    assert all(keepalive.quiescent_count == 0 for keepalive in world.leader.keepalives.values())
    assert world.streams["1", "2"].quiescent_count == world.streams["1", "3"].quiescent_count == 0


def test_waking_follower_gets_one_heartbeat_with_the_time_of_the_last_keepalive() -> None:
    world = World().fall_asleep()
    world.pass_seconds(5.0)
    follower = world.nodes["2"]
    last_keepalive = world.streams["1", "2"].seen_at
    world.now = last_keepalive + 0.6
    follower.take(WAKE_UP)
    assert [stepped.now for stepped in follower.stepped(Heartbeat)] == approx([last_keepalive])
    (stepped,) = follower.stepped(Heartbeat)
    assert stepped.event == Heartbeat(
        sender="1",
        sender_store="s1",
        term=2,
        commit_index=follower.raft.commit_index,
        round=0,
        lease_seconds=0.0,
    )
    assert follower.raft.watch.detector.heard_at_seconds == approx(last_keepalive)
    assert follower.raft.watch.alive_until_seconds == approx(last_keepalive + 1.0)
    assert follower.raft.now == world.now


def test_quiescent_follower_knows_when_its_granted_lease_ends() -> None:
    """The ticks of a wake-up are in the past: a grant that counted from them would end too early."""
    world = World()
    world.until_offered()
    follower = world.nodes["2"]
    follower.take(replace(implied_heartbeat(follower.raft), lease_seconds=math.inf))
    assert follower.raft.granted_lease.pending_seconds > 0
    follower.take(world.offer())
    assert follower.quiescence.quiescent and follower.raft.granted_lease.pending_seconds == 0
    assert follower.raft.granted_lease.until_seconds > world.now


def test_waking_leader_gets_one_reply_per_follower_with_the_time_of_its_last_keepalive() -> None:
    world = World().fall_asleep()
    world.pass_seconds(5.0)
    now = world.now
    world.leader.keepalives["2"].seen_at, world.leader.keepalives["3"].seen_at = now - 0.1, now - 0.5
    raft = world.leader.raft
    acked = {id: progress.acked_round for id, progress in raft.leadership.progress.items()}
    world.leader.take(WAKE_UP)
    replies = world.leader.stepped(HeartbeatReply)
    assert [stepped.event.sender for stepped in replies] == ["3", "2"]  # type: ignore[union-attr]
    assert [stepped.now for stepped in replies] == approx([now - 0.5, now - 0.1])
    assert {id: progress.heard_at_seconds for id, progress in raft.leadership.progress.items()} == approx(
        {"2": now - 0.1, "3": now - 0.5}
    )
    assert {id: progress.acked_round for id, progress in raft.leadership.progress.items()} == acked
    assert raft.now == now


def test_waking_extends_no_lease() -> None:
    """Only rounds of heartbeats do: no follower has granted anything since its last reply."""
    world = World().fall_asleep()
    raft = world.leader.raft
    promised = {id: progress.lease_until_seconds for id, progress in raft.leadership.progress.items()}
    world.pass_seconds(0.5)
    world.leader.take(WAKE_UP)
    assert {id: progress.lease_until_seconds for id, progress in raft.leadership.progress.items()} == promised
    world = World().fall_asleep()
    world.pass_seconds(5.0)
    world.leader.take(lease_read(world))
    assert not holds_lease(world.leader.raft)
    assert world.leader.raft.leadership.reads_confirming, "the first read asks for a round"


def test_lease_read_that_wakes_a_leader_needs_a_new_lease() -> None:
    world = World().fall_asleep()
    assert holds_lease(world.leader.raft), "by the time that its core knows, it would hold for ever"
    world.pass_seconds(5.0)
    world.now += 0.3  # since the last keep-alive
    world.leader.quiescence.wake()
    assert world.leader.raft.now == world.now
    assert not holds_lease(world.leader.raft)


def test_waking_node_passes_the_time_since_the_last_keepalive_in_steps_that_are_no_pause() -> None:
    for id in ("1", "2"):
        world = World().fall_asleep()
        world.pass_seconds(5.0)
        node = world.nodes[id]
        seen_at = world.streams["1", "2"].seen_at
        world.now = seen_at + 0.9
        node.take(WAKE_UP)
        times = [stepped.now for stepped in node.stepped(Tick) if stepped.now >= seen_at - 0.001]
        steps = [later - earlier for earlier, later in pairwise(times)]
        assert times[-1] == world.now
        assert sum(steps) == approx(0.9)
        assert max(steps) <= CATCH_UP_PART * node.raft.longest_step_seconds + 0.001
        assert node.raft.role is (Role.LEADER if id == "1" else Role.FOLLOWER)


def test_dead_leader_of_a_quiescent_group_is_suspected_as_early_as_any_other() -> None:
    def seconds_to_suspicion(world: World) -> float:
        world.pass_seconds(3.0)
        world.halted = {"1"}
        died_at = world.now
        rafts = [follower.raft for follower in world.followers]
        world.pass_until(
            lambda: any(raft.role is not Role.FOLLOWER or raft.campaign.at_seconds is not None for raft in rafts)
        )
        return world.now - died_at

    quiescent, awake = seconds_to_suspicion(World().fall_asleep()), seconds_to_suspicion(World(idle_seconds=0.0))
    assert quiescent == approx(awake, abs=BEAT_SECONDS + 2 * STEP_SECONDS)


def test_pause_of_the_process_does_not_count_as_silence_of_others() -> None:
    world = World().fall_asleep()
    follower = world.nodes["2"]
    world.halted = {"2"}
    world.now += 60.0
    follower.take(WAKE_UP)
    assert (follower.raft.role, follower.raft.campaign.at_seconds) == (Role.FOLLOWER, None)
    assert len(follower.stepped(Tick)) <= 3
    world = World().fall_asleep()
    world.now += 60.0
    world.leader.take(WAKE_UP)
    assert world.leader.raft.role is Role.LEADER


def test_quiescent_node_that_stops_notifies_others_but_not_its_core() -> None:
    world = World().fall_asleep()
    raft = world.leader.raft
    world.leader.quiescence.end()
    assert world.leader.sent == [Offered(id, raft.term, raft.log.last_entry, 0) for id in "23"]
    follower = world.nodes["2"]
    follower.quiescence.end()
    assert follower.sent == [Answered("1", raft.term, world.leader.quiescence._number, False)]
    for node in (world.leader, follower):
        assert not node.raft.stepped
        assert node.quiescence.state is QuiescenceState.AWAKE
    assert world.streams["1", "2"].quiescent_count == 0
    assert all(keepalive.quiescent_count == 0 for keepalive in world.leader.keepalives.values())


def test_node_that_stops_during_an_offer_notifies_others_and_an_awake_one_does_not() -> None:
    world = World()
    for node in world.nodes.values():
        node.quiescence.end()
    assert not any(node.notes() for node in world.nodes.values())
    world.until_offered()
    world.leader.forget()
    world.leader.quiescence.end()
    assert [(note.to, note.number) for note in world.leader.notes()] == [("2", 0), ("3", 0)]


def test_status_of_a_quiescent_node_has_the_last_sign_of_life_of_each_peer() -> None:
    world = World().fall_asleep()
    world.pass_seconds(5.0)
    follower = world.nodes["2"]
    assert world.leader.quiescence.seen_at("3") == world.leader.keepalives["3"].seen_at
    assert follower.quiescence.seen_at("1") == world.streams["1", "2"].seen_at
    assert follower.quiescence.seen_at("3") == 0.0
    world.leader.take(WAKE_UP)
    assert world.leader.quiescence.seen_at("3") == 0.0


def test_quiescent_leader_wakes_for_the_apps_next_deadline() -> None:
    """It appends an entry, by which the apps of all nodes get the time. Until then quiescence costs nothing."""
    world = World()
    raft = world.leader.raft
    due_us = raft.leadership.clock.running_us(world.now) + 20_000_000
    for node in world.nodes.values():
        node.take(DeadlineUpdated(time=node.raft.clock.latest, due_us=due_us))
    world.fall_asleep()
    last_index = raft.log.last_entry.index
    world.pass_seconds(10.0)
    assert world.quiescent == set(world.ids)
    began = world.now
    world.pass_until(lambda: raft.commit_index > last_index)
    assert 5.0 < world.now - began < 10.5
    assert due_us <= raft.clock.latest.elapsed_us < due_us + 500_000
    world.fall_asleep()
    world.pass_seconds(5.0)
    assert raft.log.last_entry.index == last_index + 1
