"""Formats the messages and effects of the core as short lines, for the traces of simulations."""

from __future__ import annotations

from collections.abc import Iterable

from geraft.core.effects import (
    Alarm,
    CancelFetch,
    ChangeEnded,
    Committed,
    CompactLog,
    ConfigurationChanged,
    DiscardSnapshot,
    Effect,
    FetchSnapshot,
    InstallSnapshot,
    LeaderChanged,
    LeaderConfirmed,
    LeaderLost,
    LogTruncated,
    Persist,
    ProposalAccepted,
    ProposalRefused,
    ProposalsOutcomeUnknown,
    ReadConfirmed,
    ReadRefused,
    RecordSnapshot,
    RemovedFromCluster,
    RoleChanged,
    TransferEnded,
)
from geraft.core.entries import NO_ENTRY, EntryBatch, EntryId
from geraft.core.membership import (
    Configuration,
    Member,
)
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)


def kind_of(message: PeerMessage) -> str:
    name = type(message).__name__
    if isinstance(message, RequestVote | RequestVoteReply) and message.pre_vote:
        name = name.replace("RequestVote", "RequestPreVote")
    return name


def show_message(message: PeerMessage) -> str:
    """Format the message in one line, without the sender."""
    head = f"{kind_of(message)} term={message.term}"
    match message:
        case RequestVote():
            return f"{head} last_entry={show_entry(message.last_entry)}{' forced' if message.forced else ''}"
        case RequestVoteReply():
            removed = f", removed at {message.removed_at}" if message.removed_at else ""
            return f"{head} {'granted' if message.granted else 'refused'}{removed}"
        case AppendEntries():
            entries = f" entries={_show_batches(message.batches)}" if message.batches else ""
            return f"{head} prev={show_entry(message.prev)}{entries} commit={message.commit_index}"
        case AppendEntriesReply() if message.rejected is not None:
            return f"{head} rejected={show_entry(message.rejected)} hint={show_entry(message.hint)}"
        case AppendEntriesReply():
            return f"{head} match={message.match_index}"
        case Heartbeat():
            return f"{head} round={message.round} commit={message.commit_index}"
        case HeartbeatReply():
            return f"{head} round={message.round}"
        case OfferSnapshot():
            return f"{head} snapshot={show_entry(message.last_entry)}"
        case TimeoutNow():
            return head


def show_persist(persist: Persist) -> str:
    parts = []
    if persist.ballot is not None:
        vote = f" for {persist.ballot.voted_for}" if persist.ballot.voted_for else ""
        parts.append(f"ballot={persist.ballot.term}{vote}")
    if persist.reset is not None:
        parts.append(f"snapshot={show_entry(persist.reset.last_entry)} in place of its log")
    if persist.batches:
        parts.append(f"entries={_show_batches(persist.batches)}")
    return " ".join(parts) or "nothing new"


def show_effect(effect: Effect) -> str:
    match effect:
        case Committed():
            return f"commits {_range(effect.first_index, effect.last_index)}"
        case ProposalAccepted():
            last_index = effect.first_index + effect.count - 1
            return f"takes #{effect.token} as {effect.term}.{_range(effect.first_index, last_index)}"
        case ProposalRefused():
            return f"refuses #{effect.token}: {effect.reason.value}"
        case ProposalsOutcomeUnknown():
            return f"ends what waits of term {effect.term}: outcome unknown"
        case ReadConfirmed():
            return f"confirms read {_tokens(effect.tokens)} at {effect.read_index}"
        case ReadRefused():
            return f"refuses read {_tokens(effect.tokens)}: {effect.reason.value}"
        case RoleChanged():
            return f"{effect.old.value} -> {effect.new.value} term={effect.term}"
        case LeaderChanged():
            return f"follows {effect.leader or 'nobody'} in term {effect.term}"
        case ConfigurationChanged():
            return f"configuration of {effect.index}: {_show_configuration(effect.configuration)}"
        case ChangeEnded():
            because = f": {effect.message}" if effect.message else ""
            return f"change #{effect.token} {effect.outcome.value}{because}"
        case RemovedFromCluster():
            return f"is no member as of {effect.index}"
        case TransferEnded():
            name = f"transfer #{effect.token}" if effect.token else f"transfer to {effect.target}"
            return f"{name} {'done' if effect.reason is None else f'failed: {effect.reason.value}'}"
        case LeaderConfirmed():
            return f"is the only leader, in term {effect.term}"
        case LeaderLost():
            return f"may soon not be the only leader: {effect.seconds_left:.2f} s are left"
        case LogTruncated():
            return f"truncates its log to {show_entry(effect.last)}"
        case RecordSnapshot():
            return f"records snapshot {show_entry(effect.snapshot.last_entry)}"
        case CompactLog():
            return f"cuts its log up to {effect.index}"
        case FetchSnapshot():
            return f"fetches snapshot {show_entry(effect.last_entry)} from {effect.leader}"
        case CancelFetch():
            return "gives up fetching a snapshot"
        case DiscardSnapshot():
            return f"discards snapshot {effect.index}"
        case InstallSnapshot():
            return f"installs snapshot {show_entry(effect.snapshot.last_entry)}"
        case Alarm():
            return f"ALARM {effect.message}"
        case _:
            return repr(effect)


def _show_configuration(configuration: Configuration) -> str:
    shown = f"voters {_show_members(configuration.voters)}"
    if configuration.learners:
        shown += f", learners {_show_members(configuration.learners)}"
    if configuration.outgoing:
        shown += f", joint with {_show_members(configuration.outgoing)}"
    return shown


def _show_members(members: Iterable[Member]) -> str:
    return " ".join(f"{member.id}({member.store_id})" if member.store_id else member.id for member in members)


def _tokens(tokens: Iterable[int]) -> str:
    return " ".join(f"#{token}" for token in tokens)


def show_entry(entry: EntryId) -> str:
    return "-" if entry == NO_ENTRY else f"{entry.term}.{entry.index}"


def _range(first_index: int, last_index: int) -> str:
    return str(first_index) if first_index == last_index else f"{first_index}..{last_index}"


def _show_batches(batches: Iterable[EntryBatch]) -> str:
    return ",".join(f"{batch.term}.{_range(batch.first_index, batch.last_index)}" for batch in batches)
