"""Replication on leader and follower, and the resulting commits (Raft dissertation 3.5, 3.6.2, 10.2)."""

from __future__ import annotations

import pytest
from core_servers import (
    acknowledge,
    batch,
    configuration,
    configuration_batch,
    from_peer,
    log_of,
    make_leader,
    make_raft,
    noop,
    only,
    ours,
    pass_time,
    reject,
    sent,
    step,
    write,
    written,
)

from geraft.core.effects import (
    Alarm,
    Apply,
    Committed,
    ConfigurationChanged,
    LeaderChanged,
    LoadEntries,
    LogTruncated,
    Persist,
    ProposalAccepted,
    ProposalRefused,
    RefusalReason,
    Role,
    Send,
)
from geraft.core.election import start_pre_vote
from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId
from geraft.core.events import (
    Applied,
    EntriesLoaded,
    PeerConnected,
    PeerDisconnected,
    Persisted,
    Propose,
    ReadRequested,
    Tick,
)
from geraft.core.membership import Configuration
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    RequestVoteReply,
)
from geraft.core.progress import ReplicationState
from geraft.core.raft import Raft


def append(
    prev: EntryId, *batches: EntryBatch, term: int = 3, commit_index: int = 0, sender: str = "2"
) -> AppendEntries:
    return from_peer(AppendEntries, sender, term=term, prev=prev, batches=batches, commit_index=commit_index)


def follower(*terms: int, ballot: Ballot = Ballot(3)) -> Raft:  # noqa: B008  # a NamedTuple never changes
    """A follower of 2 in term 3."""
    raft = make_raft(terms, ballot)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    return raft


def accepted(match_index: int) -> AppendEntriesReply:
    return ours(AppendEntriesReply, term=3, match_index=match_index)


# The follower ---------------------------------------------------------------------------------------------------------


def test_entries_are_durable_before_they_are_acknowledged() -> None:
    raft = follower(2)
    new = batch(3, 3, b"a", b"b")
    assert step(raft, append(EntryId(2, 2), new)) == [
        Persist(sequence=1, batches=(new,), then=(Send(to="2", message=accepted(4)),))
    ]


def test_entries_that_are_held_already_are_acknowledged_at_once() -> None:
    raft = follower(2, 3)
    assert step(raft, append(EntryId(2, 2), batch(3, 3))) == [Send(to="2", message=accepted(3))]


def test_entries_in_memory_are_acknowledged_once_they_are_durable() -> None:
    raft = follower(2)
    step(raft, append(EntryId(2, 2), batch(3, 3)))
    assert step(raft, append(EntryId(2, 2), batch(3, 3))) == [
        Persist(sequence=2, then=(Send(to="2", message=accepted(3)),))
    ]


@pytest.mark.parametrize(
    ("prev", "hint"),
    [
        (EntryId(3, 9), EntryId(2, 3)),  # beyond our end
        (EntryId(3, 3), EntryId(2, 3)),  # another term there
        (EntryId(1, 3), EntryId(1, 1)),  # an earlier term there: all of term 2 is skipped
    ],
)
def test_append_that_does_not_follow_our_log_is_rejected_with_a_hint(prev: EntryId, hint: EntryId) -> None:
    raft = follower(2, 2)
    rejection = ours(AppendEntriesReply, term=3, match_index=0, rejected=prev, hint=hint, attempt=1)
    assert step(raft, append(prev, batch(3, prev.index + 1), commit_index=9)) == [Send(to="2", message=rejection)]
    assert raft.commit_index == 0


def test_conflicting_entry_is_removed_with_all_that_follow() -> None:
    raft = follower(2, 2, 2, 2)
    new = batch(3, 3)
    assert step(raft, append(EntryId(2, 2), new)) == [
        LogTruncated(last=EntryId(2, 2)),
        Persist(sequence=1, batches=(new,), then=(Send(to="2", message=accepted(3)),)),
    ]
    assert raft.log.last_entry == EntryId(3, 3)


def test_conflict_in_the_middle_of_a_message_keeps_the_matching_entries() -> None:
    raft = follower(2, 2, 2)
    assert step(raft, append(EntryId(1, 1), batch(2, 2, b"x", b"x"), batch(3, 4, b"y"))) == [
        LogTruncated(last=EntryId(2, 3)),
        Persist(sequence=1, batches=(batch(3, 4, b"y"),), then=(Send(to="2", message=accepted(4)),)),
    ]


def test_an_old_message_does_not_shorten_the_log() -> None:
    """A later message with more entries has arrived before it."""
    raft = follower(2, 3, 3, 3)
    assert step(raft, append(EntryId(2, 2), batch(3, 3))) == [Send(to="2", message=accepted(3))]
    assert raft.log.last_entry == EntryId(3, 5)


def test_a_configuration_is_in_force_when_appended_and_rolled_back_when_dropped() -> None:
    raft = follower(2)
    wider = configuration("1234")
    assert ConfigurationChanged(configuration=wider, index=3) in step(
        raft, append(EntryId(2, 2), configuration_batch(3, 3, wider))
    )
    effects = step(raft, append(EntryId(2, 2), batch(4, 3), term=4))
    assert ConfigurationChanged(configuration=configuration(), index=1) in effects
    assert raft.configuration == configuration()


def test_committed_entries_are_never_removed() -> None:
    raft = follower(2, 2)
    step(raft, append(EntryId(2, 3), commit_index=3))
    effects = step(raft, append(EntryId(1, 1), batch(3, 2), term=4))
    assert len(only(effects, Alarm)) == 1
    assert "entries up to 3 committed" in only(effects, Alarm)[0].message
    assert sent(effects, AppendEntriesReply) == []
    assert raft.log.last_entry == EntryId(2, 3)


@pytest.mark.parametrize(
    ("message", "commit_index"),
    [
        (append(EntryId(2, 2), commit_index=9), 2),  # a probe verifies up to its prev, whatever is committed elsewhere
        (append(EntryId(2, 2), batch(2, 3), commit_index=9), 3),
        (append(EntryId(2, 2), batch(2, 3), commit_index=1), 1),
        (append(EntryId(2, 9), commit_index=9), 0),
    ],
)
def test_no_more_is_committed_than_the_message_verified(message: AppendEntries, commit_index: int) -> None:
    raft = follower(2, 2, 2)
    step(raft, message)
    assert raft.commit_index == commit_index


def test_heartbeat_commits_up_to_its_index_and_the_app_receives_the_entries() -> None:
    raft = follower(2)
    step(raft, append(EntryId(2, 2), batch(3, 3, b"a", b"b")))
    assert step(raft, from_peer(Heartbeat, term=3, commit_index=4, round=2)) == [
        Committed(first_index=1, last_index=4),
        Apply(
            first_index=1,
            last_index=4,
            batches=(configuration_batch(1, 1, configuration()), batch(2, 2), batch(3, 3, b"a", b"b")),
        ),
        Send(to="2", message=ours(HeartbeatReply, term=3, round=2, silent_seconds=1.0)),
    ]


@pytest.mark.parametrize(
    ("message", "reply"),
    [
        (
            append(EntryId(2, 2), batch(2, 3), term=2),
            ours(AppendEntriesReply, term=3, match_index=0, rejected=EntryId(2, 2), hint=EntryId(2, 2)),
        ),
        (from_peer(Heartbeat, term=2, commit_index=2, round=7), ours(HeartbeatReply, term=3, round=0)),
    ],
)
def test_deposed_leader_receives_our_term_and_changes_nothing(
    message: AppendEntries | Heartbeat, reply: AppendEntriesReply | HeartbeatReply
) -> None:
    raft = make_raft([2], Ballot(3))
    assert step(raft, message) == [Send(to="2", message=reply)]


def test_a_new_term_is_durable_before_a_heartbeat_is_answered() -> None:
    raft = make_raft([2])
    assert step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1)) == [
        LeaderChanged(leader="2", term=3),
        Persist(
            sequence=1,
            ballot=written(3),
            then=(Send(to="2", message=ours(HeartbeatReply, term=3, round=1, silent_seconds=1.0)),),
        ),
    ]
    # Nor before the disk has written them.
    assert only(step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=2)), Send) == []


def test_a_slow_disk_does_not_delay_heartbeats() -> None:
    raft = follower(2)
    step(raft, append(EntryId(2, 2), batch(3, 3)))
    assert sent(step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=2)), HeartbeatReply)


def test_replaced_store_is_refused() -> None:
    raft = follower(2)
    stranger = from_peer(AppendEntries, "9", term=9, prev=EntryId(2, 2), batches=(), commit_index=0)
    replaced = AppendEntries(sender="2", sender_store="another", term=9, prev=EntryId(2, 2), batches=(), commit_index=0)
    assert step(raft, replaced) == []
    assert step(raft, stranger) == []
    pass_time(raft, 1.1)
    step(raft, stranger)
    assert raft.leader_id == "9", "a stranger may be a member by a configuration that we lack (4.1)"


# The leader -----------------------------------------------------------------------------------------------------------


def test_proposal_is_sent_to_followers_and_disk_at_once() -> None:
    raft = make_leader([2])  # 1.1, 2.2, and its no-op 3.3
    new = batch(3, 4, b"a", b"b", elapsed_us=2)
    message = ours(AppendEntries, term=3, prev=EntryId(3, 3), batches=(new,), commit_index=3)
    assert step(raft, Propose(token=5, commands=(b"a", b"b"))) == [
        ProposalAccepted(token=5, term=3, first_index=4, count=2),
        Send(to="2", message=message),
        Send(to="3", message=message),
        Persist(sequence=3, batches=(new,)),
    ]


def test_next_batch_does_not_wait_for_the_last_reply() -> None:
    raft = make_leader()
    for token in range(5):
        assert len(sent(step(raft, Propose(token=token, commands=(b"x",))), AppendEntries, "2")) == 1
    assert len(raft.leadership.progress["2"].inflight) == 5


def test_disk_and_all_peers_share_one_batch_object() -> None:
    raft = make_leader()
    effects = step(raft, Propose(token=1, commands=(b"x",)))
    batches = [message.batches[0] for message in sent(effects, AppendEntries)]
    assert all(part is only(effects, Persist)[0].batches[0] for part in batches)


def test_majority_commits() -> None:
    raft = make_leader()
    effects = step(raft, Propose(token=1, commands=(b"a", b"b")))
    assert only(acknowledge(raft, 4, "2"), Committed) == [], "our own disk has not got it yet"
    assert only(write(raft, effects), Committed) == [Committed(first_index=3, last_index=4)]


def test_followers_commit_without_the_leaders_disk() -> None:
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"a", b"b")))
    acknowledge(raft, 4, "2")
    assert only(acknowledge(raft, 3, "3"), Committed) == [Committed(first_index=3, last_index=3)]


def test_follower_refuses_proposals() -> None:
    raft = follower(2)
    assert step(raft, Propose(token=1, commands=(b"x",))) == [ProposalRefused(token=1, reason=RefusalReason.NOT_LEADER)]


def test_proposals_are_refused_beyond_the_limit_of_uncommitted_bytes() -> None:
    raft = make_leader(uncommitted_bytes_max=100)
    step(raft, Propose(token=1, commands=(b"x" * 200,)))
    assert step(raft, Propose(token=2, commands=(b"x",))) == [ProposalRefused(token=2, reason=RefusalReason.OVERLOADED)]
    for peer in "23":
        acknowledge(raft, 3, peer)
    assert only(step(raft, Propose(token=3, commands=(b"x",))), ProposalAccepted)


def test_window_bounds_the_messages_in_flight() -> None:
    raft = make_leader(inflight_messages_max=2)
    for token in range(4):
        step(raft, Propose(token=token, commands=(b"x",)))
    assert raft.leadership.progress["2"].next_index == 5
    assert [message.prev for message in sent(acknowledge(raft, 3), AppendEntries)] == [EntryId(3, 4)]


def test_window_bounds_the_bytes_in_flight() -> None:
    raft = make_leader(inflight_bytes_max=1000)
    for token in range(4):
        step(raft, Propose(token=token, commands=(b"x" * 600,)))
    assert len(raft.leadership.progress["2"].inflight) == 2


def test_heartbeat_commits_no_more_than_the_receiver_has_acknowledged() -> None:
    raft = make_leader(matched="2")
    effects = pass_time(raft, 0.1)
    assert [beat.commit_index for beat in sent(effects, Heartbeat, "2")] == [2]
    assert [beat.commit_index for beat in sent(effects, Heartbeat, "3")] == [0]


def test_rejection_leads_to_the_next_probe() -> None:
    raft = make_leader([2, 2, 2], matched="")
    assert raft.leadership.progress["2"].next_index == 5
    acknowledged = AcknowledgedState("s2", NO_ENTRY, True)  # its vote
    probe = ours(
        AppendEntries, term=3, prev=EntryId(1, 1), batches=(), commit_index=0, attempt=2, acknowledged=acknowledged
    )
    assert reject(raft, EntryId(2, 4), EntryId(1, 3)) == [Send(to="2", message=probe)]


def test_hint_that_matches_our_log_needs_no_further_probe() -> None:
    """Logs with an equal entry are equal before it (3.5), so later entries are sent at once."""
    raft = make_leader([2, 2, 2], matched="")
    (message,) = sent(reject(raft, EntryId(2, 4), EntryId(2, 3)), AppendEntries)
    assert (message.prev, message.batches) == (EntryId(2, 3), (batch(2, 4), noop(3, 5, elapsed_us=1)))


def test_hint_at_the_end_of_our_log_is_probed() -> None:
    """No valid follower sends such a hint. If the leader trusted it, it would never send entries again."""
    raft = make_leader([2], matched="")
    (message,) = sent(reject(raft, EntryId(3, 9), EntryId(3, 3)), AppendEntries)
    assert (message.prev, message.batches) == (EntryId(3, 3), ())


def test_one_lost_message_is_repaired_once() -> None:
    """All later messages are rejected too. That changes nothing, whatever was acknowledged meanwhile."""
    raft = make_leader()
    for token in range(5):
        step(raft, Propose(token=token, commands=(b"x",)))  # entries 3 to 7; the message with 4 is lost

    def rejected(index: int) -> AppendEntriesReply:
        return from_peer(
            AppendEntriesReply, term=3, match_index=0, rejected=EntryId(3, index), hint=EntryId(3, 3), attempt=1
        )

    (again,) = sent(step(raft, rejected(4)), AppendEntries)
    assert (again.prev, [part.first_index for part in again.batches]) == (EntryId(3, 3), [4, 5, 6, 7])
    assert step(raft, rejected(5)) == []
    assert sent(acknowledge(raft, 3), AppendEntries) == [], "its disk has now what came before the gap"
    assert step(raft, rejected(6)) == []
    assert len(sent(step(raft, Propose(token=9, commands=(b"x",))), AppendEntries, "2")) == 1, "and so does what is new"


def test_rejection_from_an_earlier_stream_is_ignored() -> None:
    raft = make_leader([2, 2])
    step(raft, Propose(token=1, commands=(b"x",)))
    step(raft, PeerConnected(peer="2"))
    late = from_peer(AppendEntriesReply, term=3, match_index=0, rejected=EntryId(3, 5), hint=EntryId(1, 1), attempt=1)
    assert step(raft, late) == []
    assert raft.leadership.progress["2"].next_index == 5


def test_message_lost_again_is_sent_again() -> None:
    raft = make_leader()
    for token in range(3):
        step(raft, Propose(token=token, commands=(b"x",)))
    for _ in range(3):
        (again,) = sent(reject(raft, EntryId(3, 3), EntryId(3, 2)), AppendEntries)
        assert [part.first_index for part in again.batches] == [3, 4, 5]


def test_follower_that_rejects_acknowledged_entries_is_probed_at_the_next_tick() -> None:
    """Its replies arrived out of order and later entries are lost, or it lost the entry and will report that again."""
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    for _ in range(3):
        assert reject(raft, EntryId(3, 2), EntryId(1, 1)) == []
    (probe, *_) = sent(pass_time(raft, 0.2), AppendEntries, "2")
    assert (probe.prev, probe.batches) == (EntryId(3, 2), ())


def test_lost_probe_is_sent_again() -> None:
    raft = make_leader(matched="2")
    assert 5 <= len(sent(pass_time(raft, 0.9), AppendEntries, "3")) <= 9


def test_lost_probe_is_sent_again_during_a_stream_of_reads() -> None:
    """Each read starts a round, which delays the next heartbeat. Lost messages have a timer of their own."""
    raft = make_leader(matched="2")
    probes = 0
    for token in range(20):
        probes += len(sent(step(raft, Tick(now_seconds=raft.now + 0.05)), AppendEntries, "3"))
        step(raft, ReadRequested(token=token))
        step(raft, from_peer(HeartbeatReply, term=3, round=raft.leadership.round))
    assert probes >= 5


def test_lost_last_message_of_a_pipeline_is_sent_again() -> None:
    """There is no later message that could be rejected, so the leader sends a probe after a while."""
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    probes = 0
    for _ in range(40):
        effects = pass_time(raft, 0.1)
        for peer in "23":
            step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round))
        probes += len(sent(effects, AppendEntries, "2"))
    assert probes > 0
    assert [part.first_index for part in sent(acknowledge(raft, 2), AppendEntries)[0].batches] == [3]


def test_reopened_streams_start_with_a_probe() -> None:
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    assert step(raft, PeerDisconnected(peer="2")) == []
    assert sent(step(raft, Propose(token=2, commands=(b"x",))), AppendEntries, "2") == [], "no follower is connected"
    acknowledged = AcknowledgedState("s2", EntryId(3, 2), True)
    probe = ours(
        AppendEntries, term=3, prev=EntryId(3, 2), batches=(), commit_index=2, attempt=3, acknowledged=acknowledged
    )
    assert step(raft, PeerConnected(peer="2")) == [Send(to="2", message=probe)]


def test_slow_follower_receives_entries_from_the_store() -> None:
    raft = make_leader([2, 2, 2], matched="2", cache_bytes_max=1)
    effects = reject(raft, EntryId(2, 4), EntryId(1, 1), "3")
    assert effects == [LoadEntries(peer="3", first_index=2, last_index=5, bytes_max=raft.settings.append_bytes_max)]
    loaded = (batch(2, 2, b"x", b"x"),)
    effects = step(raft, EntriesLoaded(peer="3", first_index=2, batches=loaded))
    assert sent(effects, AppendEntries, "3")[0].batches == loaded
    assert only(effects, LoadEntries)[0].first_index == 4


@pytest.mark.parametrize(
    "loaded",
    [
        EntriesLoaded(peer="3", first_index=2, batches=()),  # removed
        EntriesLoaded(peer="3", first_index=2, batches=(batch(1, 2),)),  # replaced since
    ],
)
def test_entries_that_were_loaded_too_late_are_requested_again(loaded: EntriesLoaded) -> None:
    raft = make_leader([2, 2, 2], matched="2", cache_bytes_max=1)
    reject(raft, EntryId(2, 4), EntryId(1, 1), "3")
    assert step(raft, loaded) == []
    assert raft.leadership.progress["3"].state is ReplicationState.PROBE
    assert sent(pass_time(raft, 0.2), AppendEntries, "3")


def test_entries_loaded_for_an_earlier_attempt_are_ignored() -> None:
    raft = make_leader([2, 2, 2], matched="2", cache_bytes_max=1)
    reject(raft, EntryId(2, 4), EntryId(2, 3), "3")  # asks for 4
    reject(raft, EntryId(2, 3), EntryId(1, 1), "3")  # asks for 2
    assert step(raft, EntriesLoaded(peer="3", first_index=4, batches=(batch(2, 4),))) == []
    (message,) = sent(step(raft, EntriesLoaded(peer="3", first_index=2, batches=(batch(2, 2),))), AppendEntries)
    assert message.prev == EntryId(1, 1)


def test_entries_acknowledged_while_being_loaded_are_not_sent() -> None:
    raft = make_leader([2, 2, 2], matched="2", cache_bytes_max=1)
    reject(raft, EntryId(2, 4), EntryId(1, 1), "3")
    acknowledge(raft, 3, "3")
    effects = step(raft, EntriesLoaded(peer="3", first_index=2, batches=(batch(2, 2),)))
    assert sent(effects, AppendEntries) == []
    assert [load.first_index for load in only(effects, LoadEntries)] == [4]


def test_acknowledgement_of_an_entry_that_was_never_sent_is_refused() -> None:
    raft = make_leader()
    assert len(only(acknowledge(raft, 99), Alarm)) == 1
    assert raft.leadership.progress["2"].match_index == 2


def test_write_that_a_truncation_overtook_does_not_count() -> None:
    """The same entry is in the log again, but the disk may not have truncated yet."""
    raft = follower(2)
    old = batch(3, 3)
    first = only(step(raft, append(EntryId(2, 2), old)), Persist)[0]
    step(raft, append(EntryId(2, 2), batch(4, 3), term=4))
    last = only(step(raft, append(EntryId(2, 2), old, term=5)), Persist)[0]
    step(raft, Persisted(sequence=first.sequence, last_entry=old.last_entry, ballot=None))
    assert raft.durable_index == 2
    step(raft, Persisted(sequence=last.sequence, last_entry=old.last_entry, ballot=Ballot(5)))
    assert raft.durable_index == 3


# The app --------------------------------------------------------------------------------------------------------------


def test_app_receives_a_bounded_amount_at_a_time() -> None:
    raft = make_leader(apply_bytes_max=90)
    step(raft, Applied(index=2))
    for token in range(6):
        step(raft, Propose(token=token, commands=(b"x" * 80,)))
    acknowledge(raft, 8, "2")
    handed = only(acknowledge(raft, 8, "3"), Apply)
    while handed:
        assert [apply.first_index for apply in handed] == [raft.last_applied + 1]
        handed = only(step(raft, Applied(index=handed[-1].last_index)), Apply)
    assert raft.last_applied == raft.commit_index == 8


def test_applier_loads_entries_that_are_no_longer_cached() -> None:
    raft = make_raft([2, 2, 2], Ballot(3))
    raft.log.evict(4, 0)
    step(raft, append(EntryId(2, 4), batch(3, 5)))
    effects = step(raft, from_peer(Heartbeat, term=3, commit_index=5, round=1))
    assert only(effects, Apply) == [Apply(first_index=1, last_index=4, batches=())]
    assert step(raft, Applied(index=4)) == [Apply(first_index=5, last_index=5, batches=(batch(3, 5),))]


# Store identities -----------------------------------------------------------------------------------------------------


def test_store_identities_are_added_to_the_configuration() -> None:
    unnamed = Configuration(voters=tuple(member._replace(store_id="") for member in configuration().voters))
    raft = make_raft(log=log_of(first=unnamed))
    start_pre_vote(raft)
    for pre_vote in (True, False):
        effects = step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=pre_vote))
        write(raft, effects)
    assert raft.role is Role.LEADER
    acknowledge(raft, 1)
    effects = acknowledge(raft, 2)
    assert [member.store_id for member in raft.configuration.voters] == ["s1", "s2", ""], "3 was not heard yet"
    assert only(effects, Persist)[0].batches[0].first_index == 3
    write(raft, effects)
    acknowledge(raft, 3)
    step(raft, from_peer(HeartbeatReply, "3", term=3, round=1))
    assert raft.configuration == configuration()


def test_removed_member_may_return_with_another_store() -> None:
    raft = follower(2)
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    returned = Configuration(voters=tuple(member._replace(store_id="") for member in configuration().voters))
    for index, value in enumerate([configuration("12"), returned], 3):
        prev = raft.log.last_entry
        step(raft, append(prev, configuration_batch(3, index, value)))
    heartbeat = Heartbeat(sender="3", sender_store="another", term=9, commit_index=0, round=1)
    step(raft, heartbeat)
    assert raft.leader_id == "3"


def test_leader_starts_with_a_no_op_of_its_term() -> None:
    raft = make_leader([2])
    assert raft.log.cached(3, 3, 100) == (noop(3, 3, elapsed_us=1),)
