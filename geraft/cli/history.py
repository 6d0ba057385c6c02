"""The state of a cluster at an earlier moment, for `geraft restore` and `geraft db export --at`.

A moment is a state to begin with, and a log store with the entries that follow it. The state is a backup, or a snapshot
of a node. The log is that of a node, or a temporary one that is filled with the segments of a continuous backup.
"""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

from geraft.admin.command import Failed
from geraft.backups.joints import Stamp
from geraft.backups.location import NAME, BackupDirectory, history_of
from geraft.cli.backup_files import decrypted_backup, fetched_backup, read_app_state, read_verified_head
from geraft.cli.log import read_batches, read_groups
from geraft.cli.log_comparison import LogComparison
from geraft.cli.log_stores import find_store, open_log_store, open_snapshot_of_node
from geraft.cli.progress import progress_bar
from geraft.cli.saved_log import SavedLog, SegmentMismatch
from geraft.cli.times import local_time
from geraft.cli.two_histories import describe_choices
from geraft.common.urls import without_secrets
from geraft.core.entries import EntryBatch, EntryId, StateHash
from geraft.core.log import Log
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageCorrupt
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_snapshot, encode_batch, time_in_session_table
from geraft.storage.base import Identity, RaftStorage, StoredState
from geraft.storage.node_files import find_snapshots
from geraft.storage.reply_record import ReplyRecord

EPOCH = datetime.fromtimestamp(0, UTC)


def _time_of(wall_us: int) -> datetime:
    return EPOCH + timedelta(microseconds=wall_us)


class Moment(NamedTuple):
    """The state of a cluster after `last_entry`, which was written at the time `at`.

    begin, chunks: the record and the bytes of a snapshot; None and no bytes if the log begins with the empty state.
    log: a store with the entries after that snapshot; None if only the snapshot is known.
    is_end: whether no later entry is known.
    replies: the newest checksum that the app's replies had in their first run; None if none is known.
    """

    cluster_id: str
    begin: Snapshot | None
    chunks: Callable[[], Iterator[bytes]]
    log: RaftStorage | None
    last_entry: EntryId
    at: datetime
    is_end: bool = True
    replies: StateHash | None = None

    def member_ids(self) -> list[str]:
        """Return the members of the cluster at this moment. Reads the log up to it."""
        configuration, index = (self.begin.configuration, self.begin.index) if self.begin is not None else (None, 0)
        if self.log is not None:
            for batch in read_batches(self.log, index + 1, self.last_entry.index):
                configuration = batch.configuration or configuration
        return list(configuration.members) if configuration is not None else []

    def describe(self, wanted: datetime | None) -> str:
        """Return a line that names the moment. wanted: the value of --at."""
        reached = f"this is the state of {local_time(self.at)}"
        if wanted is None or wanted <= self.at:
            return reached
        if self.is_end:
            return f"{reached}, the last known moment before {local_time(wanted)}"
        return f"{reached}, which lasted until {local_time(wanted)}"


def last_until(batches: Iterable[EntryBatch], until_us: float) -> EntryBatch | None:
    """Return the last batch written no later than until_us (Unix time in microseconds); None if there is none.

    Entry times can decrease: this happens when a majority of the clocks was ahead and is corrected. An entry after such
    a correction is judged by its own time, even if entries before it have times later than until_us.
    """
    last, wall_us, is_later = None, 0, False
    for batch in batches:
        if batch.time.wall_us > until_us:
            is_later = True
        elif not is_later or batch.time.wall_us >= wall_us:
            last, wall_us, is_later = batch, batch.time.wall_us, False
    return last


def _followed(moment: Moment, log: RaftStorage, last_index: int, at: datetime | None) -> Moment:
    """Return the moment that the entries of the log lead to, up to the time."""
    until_us = float("inf") if at is None else (at - EPOCH) // timedelta(microseconds=1)
    with progress_bar("reading the log"):
        last = last_until(read_batches(log, moment.last_entry.index + 1, last_index), until_us)
    if last is not None:
        moment = moment._replace(last_entry=last.last_entry, at=_time_of(last.time.wall_us))
        if hash := pb.EntryBatch.FromString(encode_batch(last)).replies:
            moment = moment._replace(replies=StateHash(last.last_index, hash))
    return moment._replace(log=log, is_end=moment.last_entry.index == last_index)


# From a backup --------------------------------------------------------------------------------------------------------


@contextmanager
def moment_in_backup(
    source: str,
    at: datetime | None,
    key_file: Path | None,
    log_place: Path | None = None,
    factory: Callable[[], Any] | None = None,
) -> Iterator[Moment]:
    """Yield the last moment up to `at` that a backup reaches. Raises Failed and StorageError.

    source: as for fetched_backup. The segments beside a backup are used too, unless its own URL is given without `at`
    and log_place.
    log_place: the directory of a stopped node. Its log must agree with the segments, and the longer of both is used.
    factory: creates the app, which may have to read the snapshots of that node.
    """
    with ExitStack() as stack:
        above, _, name = source.rpartition("/")
        shown = without_secrets(source)
        is_named = bool(NAME.fullmatch(name))
        url = (above or ".") if is_named else source
        fetched = stack.enter_context(fetched_backup(source, at, key_file))
        try:
            file = stack.enter_context(decrypted_backup(fetched, key_file))
            head = read_verified_head(file)
        except (Failed, StorageCorrupt) as error:
            if is_named or fetched == Path(source) or "damaged" not in str(error):
                raise
            raise Failed(
                f"{shown}/{fetched.name} is damaged: name an earlier backup as the source, in the form {shown}/NAME."
                " Also pass --at TIME to include the writes that were saved between that backup and TIME"
            ) from error
        begin = replace(decode_snapshot(head.snapshot), sessions=head.sessions or _only_time(head.snapshot.time))
        written_at = _time_of(head.snapshot.time.wall_us)
        if at is not None and written_at > at:
            raise Failed(f"{shown} has writes up to {local_time(written_at)}, after --at: use an earlier backup")
        moment = Moment(head.cluster_id, begin, partial(read_app_state, file), None, begin.last_entry, written_at)
        if log_place is not None:
            if not head.sessions:
                raise Failed("the backup is from an earlier geraft and lacks data that --log needs: leave --log out")
            log, state = stack.enter_context(open_log_store(log_place))
            moment = _with_recorded_replies(_continued_by_node(moment, log_place, log, state, at, factory), log, state)
        history = history_of(head)
        key = str(key_file or "")
        place = _find_segments(url, history) if at or log_place or not is_named else None
        if place is not None and log_place is not None:
            comparison = LogComparison(log, state, place, history, key, begin.index)
            if _needs_segments(moment, state, comparison, log_place):
                store = stack.enter_context(_copy_of_log(moment))
                try:
                    last_index = SavedLog(place, history, key, _last_stamp(moment), at).copy_to(store)
                except SegmentMismatch as joint:
                    raise _contradiction(log_place, joint.reached.entry.index) from None
                moment = _followed(moment, store, last_index, at)
        elif place is not None:
            store = stack.enter_context(_temporary_log(head.cluster_id, begin))
            try:
                last_index = SavedLog(place, history, key, Stamp.of_backup(head), at).copy_to(store)
            except SegmentMismatch as joint:
                raise Failed(describe_choices(place, history, key, fetched.name, joint.reached, at)) from None
            moment = _followed(moment, store, last_index, at)
        yield moment


def _find_segments(url: str, history: str) -> BackupDirectory | None:
    """Return the directory at the URL if it has segments of the history."""
    if "://" not in url and not Path(url, "log").is_dir():
        return None
    place = BackupDirectory(url)
    return place if history in place.histories() else None


def _only_time(applied: pb.AppliedTime) -> bytes:
    return pb.SessionTable(time=applied).SerializeToString()


@contextmanager
def _temporary_log(cluster_id: str, begin: Snapshot) -> Iterator[RaftStorage]:
    from geraft.storage import SqliteStorage

    with tempfile.TemporaryDirectory(prefix="geraft-restore-") as directory:
        store = SqliteStorage(Path(directory) / "log.db", synchronous="OFF")
        store.open()
        with closing(store):
            store.initialise(Identity(cluster_id, "backup", "backup"), [])
            store.reset(begin)
            yield store


# From a node ----------------------------------------------------------------------------------------------------------


def _continued_by_node(
    moment: Moment,
    place: Path,
    log: RaftStorage,
    state: StoredState,
    at: datetime | None,
    factory: Callable[[], Any] | None,
) -> Moment:
    """Return the moment that a node's log leads to, from the backup or else from a snapshot of the node."""
    last = moment.last_entry
    if state.identity is None or state.identity.cluster_id != moment.cluster_id:
        raise Failed(f"{place} belongs to another cluster than the backup")
    if last.index < state.base.index:
        return _in_store(place, log, state, find_snapshots(log), at, factory)
    if last.index > state.last_entry.index:
        raise Failed(
            f"the log in {place} has entries {state.first_index} to {state.last_entry.index}, and the backup ends at"
            f" {last.index}: use another backup, or the log of another node"
        )
    if last.index > state.base.index:
        joint = Stamp.find(last.index, read_batches(log, last.index, last.index))
    else:
        joint = next((Stamp.of_snapshot(one) for one in state.snapshots if one.index == last.index), None)
    if joint is None:  # The store has only the term of that entry, which a reset node may have used twice.
        return _in_store(place, log, state, find_snapshots(log), at, factory)
    assert moment.begin is not None
    if not joint.matches(Stamp.of_snapshot(moment.begin)):
        raise Failed(
            f"{place} and the backup differ in entry {last.index}: use the log of another node, or leave out --log to"
            f" restore the backup alone. For the state of that node, run `geraft recover` on a copy of {place}"
        )
    return _followed(moment, log, state.last_entry.index, at)


def _with_recorded_replies(moment: Moment, log: RaftStorage, state: StoredState) -> Moment:
    """Return the moment with the newest checksum of replies that the node of the log has recorded up to it."""
    assert state.identity is not None
    held = Log(base=state.base, last_entry=state.last_entry, terms=state.terms, configurations=state.configurations)
    after = moment.begin.index if moment.begin is not None else 0
    with closing(ReplyRecord(log.path, state.identity.store_id, is_read_only=True)) as record:
        return moment._replace(replies=record.find_newest(after, moment.last_entry.index, held.term_at))


def _needs_segments(moment: Moment, state: StoredState, comparison: LogComparison, place: Path) -> bool:
    """Return whether the segments may lead further than the moment in a node's log.

    Raises Failed if that moment contradicts the segments. A contradiction after the moment does no harm.
    """
    with progress_bar("comparing the log with the segments"):
        if not moment.is_end and comparison.find_difference(state.last_entry.index) is None:
            return False
        if (index := comparison.find_difference(moment.last_entry.index)) is not None:
            raise _contradiction(place, index)
        return comparison.has_segments_after(moment.last_entry.index)


def _contradiction(place: Path, index: int) -> Failed:
    return Failed(
        f"{place} and the segments of the backup differ in entry {index}, so that log lacks writes which the cluster"
        " has acknowledged: leave out --log to restore the backup alone, or use the log of another node. For the state"
        f" of that node, run `geraft recover` on a copy of {place}"
    )


def _last_stamp(moment: Moment) -> Stamp:
    assert moment.begin is not None and moment.log is not None
    index = moment.last_entry.index
    if index == moment.begin.index:
        return Stamp.of_snapshot(moment.begin)
    return Stamp.of_batch(next(read_batches(moment.log, index, index)))


@contextmanager
def _copy_of_log(moment: Moment) -> Iterator[RaftStorage]:
    """Yield a temporary log that ends at the moment."""
    assert moment.begin is not None and moment.log is not None
    with _temporary_log(moment.cluster_id, moment.begin) as store:
        with progress_bar("copying the log"):
            for batches in read_groups(moment.log, moment.begin.index + 1, moment.last_entry.index):
                store.write(None, batches)
        yield store


@contextmanager
def moment_in_node(place: Path, at: datetime) -> Iterator[Moment]:
    """Yield the last moment up to `at` in the directory of a node, which may run. Raises Failed and StorageError."""
    from geraft.storage import SqliteStorage
    from geraft.storage.store_lock import is_held

    _, original = find_store(place)
    with ExitStack() as stack:
        path = place
        if isinstance(original, SqliteStorage) and is_held(original.lock_path):
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="geraft-export-"))) / "log.db"
            _copy_running_log(Path(original.path), path)
        yield _in_store(place, *stack.enter_context(open_log_store(path)), find_snapshots(original), at)


def _copy_running_log(path: Path, target: Path) -> None:
    try:
        with (
            closing(sqlite3.Connection(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as source,
            closing(sqlite3.Connection(target)) as copy,
            progress_bar("copying the log"),
        ):
            source.backup(copy)
    except sqlite3.Error as error:
        raise Failed(f"{path} can't be copied to {target.parent}: {error}") from error


def _in_store(
    place: Path,
    log: RaftStorage,
    state: StoredState,
    snapshots_path: str,
    at: datetime | None,
    factory: Callable[[], Any] | None = None,
) -> Moment:
    cluster_id = state.identity.cluster_id if state.identity is not None else ""
    moments = [] if state.base.index else [Moment(cluster_id, None, partial(iter, ()), None, EntryId(0, 0), EPOCH)]
    for one in state.snapshots:
        if one.index >= state.base.index:
            chunks = partial(_read_snapshot, snapshots_path, one, factory)
            written_at = _time_of(time_in_session_table(one.sessions).wall_us)
            moments.append(Moment(cluster_id, one, chunks, None, one.last_entry, written_at))
    if not (usable := [one for one in moments if at is None or one.at <= at]):
        reach = f"only back to {local_time(moments[0].at)}" if moments else "no earlier moment"
        raise Failed(f"the snapshots and the log in {place} reach {reach}: use another node, or a backup alone")
    return _followed(usable[-1], log, state.last_entry.index, at)


def _read_snapshot(snapshots_path: str, record: Snapshot, factory: Callable[[], Any] | None) -> Iterator[bytes]:
    """Yield a node's snapshot. Raises Failed at its end if it is not the one that the log store has recorded."""
    size_bytes, checksum = 0, 0
    for chunk in open_snapshot_of_node(snapshots_path, record, factory):
        size_bytes += len(chunk)
        checksum = crc32(chunk, checksum)
        yield chunk
    if (size_bytes, checksum) != (record.size_bytes, record.checksum):
        raise Failed(
            f"snapshot {record.index} in {snapshots_path} does not belong to the log beside it: use another node, or a"
            " backup alone"
        )
