"""Disaster recovery: make a new cluster from the log store of one node, after the majority is lost for good.

A recovery loses every acknowledged write that is missing on the node from which you recover.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, replace
from glob import glob

from geraft.core.entries import INDEX_MAX, TERM_LEAP_MAX, Ballot, EntryBatch, EntryId, EntryKind, EntryTime
from geraft.core.membership import Birth, Configuration, Member
from geraft.errors import ConfigError, RecoveryRefused, StorageError
from geraft.names import checked_members
from geraft.replicated import sessions
from geraft.storage.base import Identity, RaftStorage, StoredState
from geraft.storage.node_files import find_snapshots

READ_BYTES = 1 << 20
"""How many bytes of the log a recovery reads at a time, when it has to correct the term numbers of entries."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Holding:
    """Summary of the log store of a stopped node. term: the latest term that the node has seen."""

    identity: Identity
    term: int
    last_entry: EntryId
    configuration: Configuration
    configuration_index: int


def inspect(storage: RaftStorage) -> Holding:
    """Return a summary of the log store, without changing it. The node must be stopped.

    Raises StorageError, such as StorageLocked, and RecoveryRefused for a log store without the log of a cluster.
    """
    state = storage.open()
    try:
        return _holding(state)
    finally:
        storage.close()


def _holding(state: StoredState) -> Holding:
    if state.identity is None or not state.configurations:
        raise RecoveryRefused("the store holds no log of a cluster, so there is nothing to recover")
    index, configuration = state.configurations[-1]
    return Holding(
        identity=state.identity,
        term=max(state.ballot.term, state.last_entry.term),
        last_entry=state.last_entry,
        configuration=configuration,
        configuration_index=index,
    )


def verify(storage: RaftStorage) -> list[str]:
    """Read the snapshot, the database pages and the entries that the node needs at its start, without changing them.

    Returns a list of warnings. There is a warning for each damaged snapshot that the node does not need. Snapshots that
    are not stored beside the log can't be checked, which also causes a warning. Raises the errors of inspect(), and
    RecoveryRefused if the state can't be read.
    """
    state = storage.open()
    try:
        _holding(state)
        return _verify(storage, state, _with_lower_terms(storage, state)[1])
    finally:
        storage.close()


def _verify(storage: RaftStorage, state: StoredState, outdated: list[int]) -> list[str]:
    """Do the work of verify() on an open store. outdated: the indexes of the snapshots that a recovery removes."""
    from geraft.pages.fallback import StartingPointSearch
    from geraft.pages.files.names import databases_path
    from geraft.storage.snapshot_repositories import FileRepository, MemoryRepository

    path = find_snapshots(storage)
    # A directory with only other files may belong to an app that has its own format, or another repository.
    is_beside = os.path.isdir(path) and bool(
        glob("snapshot-" + "[0-9]" * 20, root_dir=path) or not glob("*", root_dir=path)
    )
    if state.snapshots and not is_beside:
        return [
            "the state was NOT verified, as no snapshot is beside the log. Unless the node stores its snapshots in"
            " another place or format, they are lost"
        ]
    state = replace(state, snapshots=tuple(one for one in state.snapshots if one.index not in outdated))
    try:
        repository = FileRepository(path) if is_beside else MemoryRepository()  # which creates no directory
        search = StartingPointSearch(repository, databases_path(storage.snapshots_path), state, storage.read)
        index, skipped = search.find(reads_all=True)
    except StorageError as error:
        own_file = storage.snapshots_path.removesuffix("snapshots") + "data.db"  # geraft.sql resumes from it
        if os.path.isfile(own_file):
            return [f"the state was NOT verified ({error}). The node starts only if {own_file} is whole"]
        raise RecoveryRefused(f"the state of this node can't be read ({error})") from error
    source = f"snapshot {index} and the log" if index else "the log"
    return [
        f"snapshot {at} can't be read ({why}), so the node rebuilds it from {source}" for at, why in skipped.items()
    ]


def recover(storage: RaftStorage, *, voters: Mapping[str, str] | None = None, accept_damage: bool = False) -> Holding:
    """Create a new cluster from the log store, with all its entries, and return a summary of the log store afterwards.

    voters: the voters of the new cluster, as addresses by id. The default is this node alone. The other voters must
    start with empty log stores and join.
    accept_damage: True omits verify(), so that the readable part of a damaged state can be saved.

    One atomic, durable write sets a new cluster id and appends a log entry that lists the new members. That entry's
    term is the term of the last entry plus one. From then on the members of the old cluster can't join the new cluster
    with their old log stores. The node discards its vote, and any higher term that it saw in the old cluster. All
    client sessions, which detect repeated writes, expire. If an entry has a term so high that real elections can't have
    reached it, the term is lowered.

    Entries that only other nodes hold are lost, even if they were acknowledged. The new cluster treats all entries in
    this log store as committed, even those that the old cluster never committed. Raises the errors of verify(), and
    ConfigError if `voters` lacks this node.
    """
    state = storage.open()  # stays locked to the end, so that no other process writes between reading and appending
    try:
        holding = _holding(state)
        lowered, outdated = _with_lower_terms(storage, state)
        term = lowered[-1].term if lowered else holding.last_entry.term
        identity, ballot, batches = _new_beginning(holding, term + 1, voters)
        if not accept_damage:
            _verify(storage, state, outdated)
        for index in outdated:  # an earlier snapshot and the log have the same content
            storage.forget_snapshot(index)
        storage.recover(identity, ballot, [*lowered, *batches])
    finally:
        storage.close()
    return inspect(storage)


def _with_lower_terms(storage: RaftStorage, state: StoredState) -> tuple[list[EntryBatch], list[int]]:
    """Rewrite entries whose terms are too high for any real cluster. They get the term that follows the last valid one.

    Returns the rewritten entries, and the indexes of the snapshots that have such terms. Both are empty if no term is
    too high, or if a compacted log would be left without a snapshot.
    """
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
    """Return the identity, the ballot and the first entries of a new cluster that begins in `term`.

    before: the summary of the store before the recovery. The new entries follow its last entry.
    """
    id = before.identity.node_id
    own = before.configuration.members.get(id)
    if voters is None:
        if own is None:
            raise ConfigError(f"the log has no address for the node {id}: pass voters={{{id!r}: 'HOST:PORT'}}")
        voters = {id: own.address}
    voters = checked_members(voters, "the list of voters")
    if id not in voters:
        raise ConfigError(f"the voters {sorted(voters)} must name the node of this store, {id!r}")
    if term > INDEX_MAX or before.last_entry.index >= INDEX_MAX - 1:
        raise RecoveryRefused(
            f"there is no term or index left after the last entry, {before.last_entry.term}.{before.last_entry.index}:"
            " restore a backup into a new cluster instead (geraft restore)"
        )
    members = tuple(
        Member(voter, voters[voter], before.identity.store_id if voter == id else "") for voter in sorted(voters)
    )
    now, cluster_id = time.time(), uuid.uuid4().hex[:16]
    birth = before.configuration.birth  # with the generation that the entry for the expiry will begin
    birth = birth and Birth(cluster_id, birth.identity, max(birth.generation + 1, int(now)))
    entry = EntryBatch(
        term=term,
        first_index=before.last_entry.index + 1,
        kind=EntryKind.CONFIGURATION,
        commands=(b"",),
        configuration=Configuration(voters=members, birth=birth),
        time=EntryTime(0, int(now * 1_000_000)),
    )
    # Answered writes may be lost, so the old sessions are wrong about which writes were applied.
    expiry = EntryBatch(
        term=term,
        first_index=entry.last_index + 1,
        kind=EntryKind.SESSION,
        commands=(sessions.expire_sessions_command(int(now)),),
        time=entry.time,
    )
    return before.identity._replace(cluster_id=cluster_id), Ballot(term), [entry, expiry]
