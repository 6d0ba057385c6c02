"""How a node stands, and why: read from the core's state, and told in one sentence."""

from __future__ import annotations

from geraft.core.effects import Role
from geraft.core.entries import INDEX_MAX
from geraft.core.membership import Configuration, advice_for_forgetful
from geraft.core.progress import ReplicationState
from geraft.core.raft import Raft
from geraft.runtime.snapshot_fetch import SnapshotFetch
from geraft.runtime.status import PeerStatus, Waiting


def peer_statuses(
    raft: Raft, heard_at: dict[str, float], refusals: dict[str, str], carriers: dict[str, str], now_seconds: float
) -> tuple[PeerStatus, ...]:
    configuration = raft.configuration
    statuses = []
    for id, member in sorted(configuration.members.items()):
        if id == raft.id:
            continue
        heard = heard_at.get(id)
        progress = raft.progress_of(id)
        statuses.append(
            PeerStatus(
                id=id,
                address=member.address,
                voter=id in configuration.voter_ids,
                connected=id in raft.connected,
                match_index=progress.match_index if progress is not None else 0,
                heard_seconds_ago=None if heard is None else max(now_seconds - heard, 0.0),
                refusal=refusals.get(id, ""),
                applied_index=progress.applied_index if progress is not None else 0,
                carrier=carriers.get(id, ""),
            )
        )
    return tuple(statuses)


def membership_of(raft: Raft) -> str:
    if raft.is_removed:
        return "removed"
    if raft.id in raft.configuration.voter_ids:
        return "voter"
    return "learner" if raft.id in raft.configuration.members else "none"


def explain_change(raft: Raft) -> str:
    """What changes in the membership just now, and what it waits for; "" if nothing does."""
    leader = raft.leadership
    change = leader.change if leader is not None else None
    if change is None:
        return "the last step of a joint configuration is under way" if raft.configuration.outgoing else ""
    if change.given_up:
        return f"given up: {change.given_up}"
    behind = [
        f"{id} still lacks {raft.log.last_entry.index - progress.match_index} entries (round {way.round})"
        for id, way in list(change.catching_up.items())
        if not way.done and (progress := raft.progress_of(id)) is not None
    ]
    return ", ".join(behind) or "a step waits to be committed"


def explain(
    raft: Raft,
    peers: tuple[PeerStatus, ...],
    apply_error: str,
    waiting: Waiting,
    done_index: int,
    fetch: SnapshotFetch | None = None,
    snapshot_error: str = "",
    storage_warning: str = "",
) -> str:
    """One sentence: how things stand, and why; who lags, and what waits. done_index: how far the app really is."""
    if raft.role is Role.LEADER:
        lagging = [
            _how_it_lags(raft, peer) for peer in peers if peer.match_index < raft.commit_index or not peer.connected
        ]
        sentence = "leads, all members are up to date" if not lagging else f"leads; {', '.join(lagging)}"
        if change := explain_change(raft):
            sentence += f"; the membership changes: {change}"
    elif raft.is_removed:
        sentence = explain_no_leader(raft, peers)
    elif raft.leader_id:
        refusal = next((peer.refusal for peer in peers if peer.id == raft.leader_id), "")
        learning = " as a learner" if membership_of(raft) == "learner" else ""
        sentence = f"follows {raft.leader_id}{learning}" + (f", in vain: {refusal}" if refusal else "")
        if fetch is not None:
            sentence += f"; fetches a snapshot: {fetch.offset} of {fetch.size_bytes or 'unknown'} bytes are here"
    else:
        sentence = explain_no_leader(raft, peers)
    waits = _what_waits(raft, waiting, done_index)
    return "; ".join(filter(None, [sentence, *explain_lost(raft), waits, apply_error, snapshot_error, storage_warning]))


def explain_lost(raft: Raft) -> list[str]:
    """Whose store has lost what it had acknowledged, as far as this node knows, and what to do about each."""
    members = raft.configuration.members.keys()
    forgetful = sorted((raft.forgetful | ({raft.id} if raft.forgot else set())) & members)
    how = "" if raft.leader_id else " (that takes a leader: start the other voters, or see geraft recover)"
    return [f"the store of {id} has lost what it had acknowledged: {advice_for_forgetful(id)}{how}" for id in forgetful]


def _how_it_lags(raft: Raft, peer: PeerStatus) -> str:
    lack = f"{peer.id} lacks {counted(raft.log.last_entry.index - peer.match_index, 'entry', 'entries')}"
    progress = raft.progress_of(peer.id)
    if progress is not None and progress.state is ReplicationState.SNAPSHOT:
        lack += " and needs a snapshot"
    if peer.connected:
        return lack
    heard = "was never heard" if peer.heard_seconds_ago is None else f"was heard {peer.heard_seconds_ago:.0f} s ago"
    return f"{lack}, is not connected and {heard}" + (f" ({peer.refusal})" if peer.refusal else "")


def _what_waits(raft: Raft, waiting: Waiting, done_index: int) -> str:
    """ "" if nothing does."""
    parts = []
    if raft.role is Role.LEADER and (uncommitted := raft.log.last_entry.index - raft.commit_index) > 0:
        parts.append(f"{counted(uncommitted, 'entry', 'entries')} for a quorum")
    if (unapplied := raft.commit_index - max(raft.last_applied, done_index)) > 0:
        parts.append(f"{counted(unapplied, 'entry', 'entries')} for the app")
    if waiting.writes:
        parts.append(f"{counted(waiting.writes, 'caller')} with a write")
    if waiting.reads:
        parts.append(f"{counted(waiting.reads, 'caller')} with a read")
    if waiting.parked:
        parts.append(f"{counted(waiting.parked, 'caller')} for a leader")
    return f"waiting: {', '.join(parts)}" if parts else ""


def counted(count: int, one: str, many: str = "") -> str:
    return f"{count} {one if count == 1 else many or one + 's'}"


def _silence(peer: PeerStatus) -> str:
    return "no answer" if peer.heard_seconds_ago is None else f"no answer for {peer.heard_seconds_ago:.0f} s"


def explain_no_leader(raft: Raft, peers: tuple[PeerStatus, ...]) -> str:
    configuration: Configuration = raft.configuration
    voters = configuration.voter_ids
    if raft.is_removed:
        return (
            f"removed from the cluster as of entry {raft.removed_at}: stop this node; to bring it back, start it over"
            " an empty store with join"
        )
    if not voters:
        return "no leader: this node is a member of no cluster yet"
    if raft.term >= INDEX_MAX:
        return (
            "no leader: no term is left for another election, so somebody sent one that no cluster reaches: make one"
            " member's store the beginning of a new cluster (geraft recover)"
        )
    recent = 2 * raft.settings.election_timeout_seconds
    answering = {
        peer.id
        for peer in peers
        if peer.id in voters and peer.heard_seconds_ago is not None and peer.heard_seconds_ago <= recent
    }
    if raft.id in voters and not raft.forgot:
        answering.add(raft.id)
    answering -= raft.forgetful
    missing = [
        f"{peer.id} at {peer.address}: {peer.refusal or _silence(peer)}"
        for peer in peers
        if peer.id in voters and peer.id not in answering | raft.forgetful
    ]
    answers = f"{len(answering)} of {len(voters)} voters {'answers' if len(answering) == 1 else 'answer'}"
    if 2 * len(answering) > len(voters):
        return f"no leader yet: {answers}, an election is under way"
    needed = "" if configuration.outgoing else f", and it takes {len(voters) // 2 + 1} to elect one"
    return f"no leader: {answers} ({'; '.join(missing)}){needed}"
