"""A cluster that lost its quorum for good goes on with what one store holds. For people who know what they give up."""

from __future__ import annotations

import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, replace

from geraft.core.entries import INDEX_MAX, TERM_LEAP_MAX, Ballot, EntryBatch, EntryId, EntryKind, EntryTime
from geraft.core.membership import Configuration, Member
from geraft.errors import ConfigError, RecoveryRefused
from geraft.names import checked_members
from geraft.replicated import sessions
from geraft.storage.base import Identity, RaftStorage, StoredState

READ_BYTES = 1 << 20
"""The size of the entries that get another term at a time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Holding:
    """What the store of a stopped node holds. term: the latest that it has heard of."""

    identity: Identity
    term: int
    last_entry: EntryId
    configuration: Configuration
    configuration_index: int


def inspect(storage: RaftStorage) -> Holding:
    """Tell what the store holds, and change nothing. The node must be stopped.

    Raises StorageLocked and the other StorageErrors, and RecoveryRefused for a store that holds no log of a cluster.
    """
    state = storage.open()
    try:
        return _holding(state)
    finally:
        storage.close()


def _holding(state: StoredState) -> Holding:
    if state.identity is None or not state.configurations:
        raise RecoveryRefused("the store holds no log of a cluster: there is nothing to go on with")
    index, configuration = state.configurations[-1]
    return Holding(
        identity=state.identity,
        term=max(state.ballot.term, state.last_entry.term),
        last_entry=state.last_entry,
        configuration=configuration,
        configuration_index=index,
    )


def recover(storage: RaftStorage, *, voters: Mapping[str, str] | None = None) -> Holding:
    """Make the store the beginning of a new cluster, with all entries it holds; tells what it holds then.

    voters: address by id of the new cluster's voters, by default this node alone; others than this node must start over
    empty stores, with join. Appends one configuration in the term after that of the last entry, under a new cluster id,
    in one atomic durable step: so members of the old cluster are foreign from now on, and can't come back into it with
    what they hold. With them go the votes and the later terms that the old cluster spoke of, and every session for
    exactly-once writes expires. Entries of a term that no cluster reaches get a lower one.

    What only the others held is lost, also if it was acknowledged; what this store holds counts as committed, also if
    it never was. Raises as inspect does, and ConfigError for voters without this node.
    """
    state = storage.open()  # and held to the end, so that nothing is written between looking and appending
    try:
        holding = _holding(state)
        lowered, outdated = _with_lower_terms(storage, state)
        term = lowered[-1].term if lowered else holding.last_entry.term
        identity, ballot, batches = _new_beginning(holding, term + 1, voters)
        for index in outdated:  # an earlier one and the log have all that it has
            storage.forget_snapshot(index)
        storage.recover(identity, ballot, [*lowered, *batches])
    finally:
        storage.close()
    return inspect(storage)


def _with_lower_terms(storage: RaftStorage, state: StoredState) -> tuple[list[EntryBatch], list[int]]:
    """The entries of terms that no cluster reaches, in the term after that of the entry before them, and the indexes
    of the snapshots that tell of such a term. None if there are none, or nothing else would be left to begin with."""
    term, first_index = state.base.term, 0
    for start in state.terms:
        if start.term > term + TERM_LEAP_MAX:
            first_index = start.first_index
            break
        term = start.term
    outdated = [snapshot.index for snapshot in state.snapshots if first_index and snapshot.index >= first_index]
    if not first_index or (state.base.index and len(outdated) == len(state.snapshots)):
        return [], []
    lowered: list[EntryBatch] = []
    while first_index <= state.last_entry.index:
        batches = storage.read(first_index, state.last_entry.index, READ_BYTES)
        lowered += [replace(batch, term=term + 1, encoded=None) for batch in batches]
        first_index = batches[-1].last_index + 1
    return lowered, outdated


def _new_beginning(
    before: Holding, term: int, voters: Mapping[str, str] | None
) -> tuple[Identity, Ballot, list[EntryBatch]]:
    """What makes a store that holds `before` the beginning of a new cluster, in this term."""
    id = before.identity.node_id
    own = before.configuration.members.get(id)
    if voters is None:
        if own is None:
            raise ConfigError(f"the log does not name {id}: pass voters={{{id!r}: its address}}")
        voters = {id: own.address}
    voters = checked_members(voters, "the list of voters")
    if id not in voters:
        raise ConfigError(f"the voters {sorted(voters)} must name the node of this store, {id!r}")
    if term > INDEX_MAX or before.last_entry.index >= INDEX_MAX - 1:
        raise RecoveryRefused(
            f"there is no term or index left after the last entry, {before.last_entry.term}.{before.last_entry.index}:"
            " make a new cluster of a backup instead (geraft restore)"
        )
    members = tuple(
        Member(voter, voters[voter], before.identity.store_id if voter == id else "") for voter in sorted(voters)
    )
    now = time.time()
    entry = EntryBatch(
        term=term,
        first_index=before.last_entry.index + 1,
        kind=EntryKind.CONFIGURATION,
        commands=(b"",),
        configuration=Configuration(voters=members),
        time=EntryTime(0, int(now * 1_000_000)),
    )
    # Writes that were answered are lost, so no session of the old cluster can go on as if it knew what was applied.
    expiry = EntryBatch(
        term=term,
        first_index=entry.last_index + 1,
        kind=EntryKind.SESSION,
        commands=(sessions.expiring_all(int(now)),),
        time=entry.time,
    )
    return before.identity._replace(cluster_id=uuid.uuid4().hex[:16]), Ballot(term), [entry, expiry]
