"""How a leader gives a newer state to a follower in quarantine that has applied the whole log."""

from __future__ import annotations

from core_servers import acknowledge, from_peer, make_leader, only, sent, step, write

from geraft.core.effects import CreateSnapshot, Effect
from geraft.core.entries import EntryKind
from geraft.core.events import Applied, AppStateDiverged, Propose, TransferRequested
from geraft.core.messages import AppendEntries, HeartbeatReply
from geraft.core.raft import Raft


def idle_leader() -> tuple[Raft, int]:
    """Return a leader that has applied its whole log, and the index of its next entry."""
    raft = make_leader()
    step(raft, Applied(index=raft.commit_index))
    return raft, raft.log.last_entry.index + 1


def ask_for_state(raft: Raft, index: int, peer: str = "2") -> list[Effect]:
    reply = from_peer(HeartbeatReply, peer, term=raft.term, round=raft.leadership.round, state_wanted_from=index)
    return step(raft, reply)


def test_idle_leader_appends_one_no_op_and_then_creates_the_snapshot() -> None:
    raft, wanted = idle_leader()
    effects = ask_for_state(raft, wanted)
    for peer in "23":
        (append,) = sent(effects, AppendEntries, peer)
        assert [(batch.kind, batch.first_index, batch.last_index) for batch in append.batches] == [
            (EntryKind.NOOP, wanted, wanted)
        ]
    assert [ask_for_state(raft, wanted, peer) for peer in "223"] == [[], [], []]
    write(raft, effects)
    acknowledge(raft, wanted, "3")
    assert ask_for_state(raft, wanted) == [], "the entry is committed, but not applied"
    step(raft, Applied(index=wanted))
    assert only(ask_for_state(raft, wanted), CreateSnapshot) == [CreateSnapshot()]
    assert ask_for_state(raft, wanted) == []
    assert raft.log.last_entry.index == wanted


def test_leader_with_a_later_entry_appends_no_no_op() -> None:
    raft, wanted = idle_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    assert (ask_for_state(raft, wanted), raft.log.last_entry.index) == ([], wanted)


def test_leader_appends_no_no_op_during_a_transfer() -> None:
    raft, wanted = idle_leader()
    step(raft, TransferRequested(token=1, target="3"))
    assert (ask_for_state(raft, wanted), raft.log.last_entry.index) == ([], wanted - 1)


def test_leader_in_quarantine_appends_no_no_op() -> None:
    raft, wanted = idle_leader()
    step(raft, AppStateDiverged(index=wanted - 1))
    raft.leadership.transfer = None  # as after a handover that has failed
    ask_for_state(raft, wanted)
    assert raft.log.last_entry.index == wanted - 1
