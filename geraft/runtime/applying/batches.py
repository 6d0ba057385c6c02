"""BatchApplier: applies batches of entries to the app and to the ClusterState."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from geraft.app import MakeSnapshot, RaftApp
from geraft.common.logs import Logger
from geraft.core.entries import COMMAND_KINDS, EntryBatch, EntryKind
from geraft.errors import AnswerLost, GeraftError, Refused, StorageCorrupt
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.costly_commands import CostlyCommand
from geraft.replicated.reply_checksum import NO_REPLY
from geraft.runtime.applying.app_disk import AppDisk
from geraft.runtime.applying.callbacks import NodeLinks
from geraft.runtime.applying.costly_entries import CostlyEntries
from geraft.runtime.applying.deadlines import AppDeadlines
from geraft.runtime.applying.pauses import Stopped
from geraft.runtime.applying.progress import Progress
from geraft.runtime.applying.reply_checker import ReplyChecker
from geraft.runtime.applying.retries import APP_ERRORS, Retrier, may_retry, refusal
from geraft.runtime.applying.state_hash_checker import StateHashChecker
from geraft.runtime.disk_reserve import DiskReserve
from geraft.runtime.log_io import read_log
from geraft.storage.base import RaftStorage
from geraft.threads.yield_timer import YieldTimer

log = Logger(__name__)

LOAD_BYTES = 4 * 1024 * 1024
"""Bytes read from the store at a time, while the app catches up."""

INITIAL_LEVEL = 1
"""The feature level whose rules an app follows until its feature_level_raised() is called. Level 0 has the same
rules."""

_NO_SNAPSHOT = MakeSnapshot.NONE  # looked up once, as each write needs it


class LogReplaced(Exception):
    """Raised if a fetched snapshot has replaced the log entries from `index` on. That snapshot is installed next.

    This can happen while the applier waits for the verdict about a costly command.
    """

    def __init__(self, index: int) -> None:
        super().__init__()
        self.index = index


class BatchApplier:
    """Applies each batch according to the kind of its entries. Use it only on the applier's thread.

    The loops over the commands of a batch and _process() run for every write, so they must stay short.

    app_disk: the app's own disk; None if it has none.
    disk_reserve: the node's reserve of disk space; None in a replay.
    hash_checker: None if the state checks are to be skipped.
    reply_checker: None unless the app is a user's state machine.
    check_name: a function that raises for the name of another app.
    on_snapshot_request: a callback that receives what process_write has asked for, and the index of the entry.
    label: the node's name in log messages.
    cluster_state: the ClusterState after the last applied entry.
    some_failed: whether a reply was an error, since the applier last reset this attribute.
    command_index: the index of the command that the app is applying or retrying; 0 between commands. Any thread.
    last_command_index: the end of the last batch that may have had commands for the app.
    stuck_index: the index of the command that was being retried when the node stopped; 0 if there is none.
    """

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        *,
        app_disk: AppDisk | None,
        progress: Progress,
        retrier: Retrier,
        links: NodeLinks,
        disk_reserve: DiskReserve | None,
        costly: CostlyEntries,
        hash_checker: StateHashChecker | None,
        reply_checker: ReplyChecker | None,
        check_name: Callable[[str], None],
        on_snapshot_request: Callable[[MakeSnapshot, int], None],
        label: str,
    ) -> None:
        self._app = app
        self._storage = storage
        self._app_disk = app_disk
        self._progress = progress
        self._retrier = retrier
        self._disk_reserve = disk_reserve
        self._costly = costly
        self._hash_checker = hash_checker
        self._reply_checker = reply_checker
        self._check_name = check_name
        self._on_snapshot_request = on_snapshot_request
        self._label = label
        self.deadlines = AppDeadlines(app, retrier, links, label)
        self.cluster_state = self._decode(b"")
        self.some_failed = False
        self.command_index = 0
        self.stuck_index = 0
        self.last_command_index = 0

    def restore(self, encoded: bytes, index: int) -> None:
        """Continue with an encoded ClusterState, from a snapshot or from the app's disk.

        The app must already hold the state after that index. It receives the feature level for the next entries.
        """
        self.cluster_state = self._decode(encoded)
        self._adopt_rules(index)
        self.command_index = 0
        self.deadlines.time_came_last = False
        self._notify_feature_level()

    def _adopt_rules(self, index: int) -> None:
        """Check the name of the app, and begin the checksum of replies after this entry if none goes on."""
        self._check_name(self.cluster_state.app_name)
        if self._reply_checker is not None:
            self._reply_checker.begin(self.cluster_state, index)
        else:
            self.cluster_state.replies = None

    def _decode(self, encoded: bytes) -> ClusterState:
        cluster_state = ClusterState.decode(encoded)
        if self._app_disk is not None:
            cluster_state.track_changes()
        return cluster_state

    def load(self, first_index: int, last_index: int) -> list[EntryBatch]:
        """Read the first batches of a range of committed entries from the store. Raises LogReplaced."""
        batches = read_log(self._storage, first_index, last_index, LOAD_BYTES)
        if not batches and self._costly.snapshot_index >= last_index:
            raise LogReplaced(first_index)
        if not batches:
            raise StorageCorrupt(f"the log store no longer has the committed entry {first_index}")
        return batches

    def apply(self, batch: EntryBatch, replies: list[Any] | None, yield_timer: YieldTimer) -> None:
        """Apply the batch. Raises Stopped and Diverged.

        replies: the list to which one reply for each entry is appended; None if no caller waits.
        """
        cluster_state = self.cluster_state
        kind = batch.kind
        if self._app_disk is not None:
            self._app_disk.begin_batch(batch)
        has_time_passed = cluster_state.time.advance_to(batch.time, cluster_state.rules)
        if has_time_passed and self.deadlines.wants_time:
            self.deadlines.pass_time(cluster_state.time, batch.first_index)
        self.deadlines.time_came_last = kind not in COMMAND_KINDS
        if kind is EntryKind.SESSION or kind is EntryKind.COMMAND:
            self.last_command_index = batch.last_index
        if kind is EntryKind.SESSION:
            self._apply_sessions(batch, replies, yield_timer)
        elif kind is EntryKind.COMMAND:
            self._apply_commands(batch, replies, yield_timer)
        elif kind is EntryKind.LEVEL:
            self._raise_level(batch, replies)
        else:
            self._apply_other(batch, replies)

    def _apply_commands(self, batch: EntryBatch, replies: list[Any] | None, yield_timer: YieldTimer) -> None:
        process = yield_timer.yielding(self._process)
        index = batch.first_index
        commands = iter(batch.commands)
        self._progress.follow(batch.last_index, commands)
        for command in commands:
            reply, snapshot_request = process(command, index)
            if snapshot_request is not _NO_SNAPSHOT:
                self._on_snapshot_request(snapshot_request, index)
            if replies is not None:
                replies.append(reply)
            index += 1

    def _apply_sessions(self, batch: EntryBatch, replies: list[Any] | None, yield_timer: YieldTimer) -> None:
        """Apply a batch of session commands. Each write is passed to the app only once."""
        snapshot_request = MakeSnapshot.NONE
        process = yield_timer.yielding(self._process)

        def write(command: bytes, index: int) -> bytes | GeraftError:
            nonlocal snapshot_request
            reply, snapshot_request = process(command, index)
            return reply

        commands = iter(batch.commands)
        self._progress.follow(batch.last_index, commands)
        for index, command in enumerate(commands, batch.first_index):
            outcome = self.cluster_state.apply(index, command, write)
            if snapshot_request is not MakeSnapshot.NONE:  # only now does the table have the answer, for the snapshot
                self._on_snapshot_request(snapshot_request, index)
                snapshot_request = MakeSnapshot.NONE
            if replies is not None:
                replies.append(outcome)

    def _raise_level(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        """Apply a LEVEL entry, so that the following entries are applied by the rules of a higher feature level."""
        for index, command in enumerate(batch.commands, batch.first_index):
            self._commit_preceding(index)  # an app with its own disk may have to open it again for the new rules
            if self.cluster_state.raise_level(command):
                self._adopt_rules(index)
                with contextlib.suppress(Refused):  # a refusal changes nothing, on any node
                    self._retrier.call("feature_level_raised", self._notify_feature_level, index)
                level = self.cluster_state.feature_level
                log.info("%s: the cluster has feature level %d from entry %d on", self._label, level, index)
        self._progress.move_to(batch.last_index)
        if replies is not None:
            replies.extend([b""] * len(batch.commands))

    def _notify_feature_level(self) -> None:
        """Call the app's feature_level_raised with the level that applies to the next entries."""
        if self.cluster_state.feature_level > INITIAL_LEVEL:
            self._app.feature_level_raised(self.cluster_state.feature_level)

    def _apply_other(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        """Apply entries that have no commands for the app. They may hold a state check."""
        check, index = batch.check, batch.last_index
        if check is not None and self._hash_checker is not None:
            if not check.of_replies:
                self._hash_checker.check(self.cluster_state, check, batch.last_entry)
            elif self._reply_checker is not None and self._reply_checker.check(self.cluster_state, check, index):
                self._hash_checker.note_other_replies(index)
        self._progress.move_to(batch.last_index)
        if replies is not None:
            replies.extend(batch.commands)

    def _process(self, command: bytes, index: int) -> tuple[bytes | GeraftError, MakeSnapshot]:
        """Pass a command to the app's process_write. Retry only after exceptions that process_write itself raises.

        Returns the app's reply, or the error that the caller gets instead. In both cases the entry counts as applied.
        """
        if self._disk_reserve is not None and self._disk_reserve.is_low:
            self._disk_reserve.note_command(command)
        self.command_index = index
        try:
            answer: Any = self._app.process_write(command, index)
        except Refused as refused:
            answer = refusal(refused)
        except APP_ERRORS as error:
            if not may_retry(error):
                raise
            answer = self._process_again(command, index, error)
        self.command_index = 0
        if type(answer) is bytes:
            answer = answer, _NO_SNAPSHOT
        elif not (
            type(answer) is tuple and len(answer) == 2 and type(answer[0]) is bytes and type(answer[1]) is MakeSnapshot
        ):
            answer = self._convert(answer, index)
        if (checksum := self.cluster_state.replies) is not None:
            checksum.added.append(answer[0] if type(answer[0]) is bytes else NO_REPLY)
        return answer  # type: ignore[no-any-return]

    def _convert(self, answer: Any, index: int) -> tuple[bytes | GeraftError, MakeSnapshot]:
        """Return the reply or the error for the caller, if the app has refused or has returned no plain bytes."""
        self.some_failed = True
        if type(answer) is tuple and len(answer) == 2 and isinstance(answer[1], MakeSnapshot):
            reply = answer[0]
            if isinstance(reply, Refused):
                return answer
            if isinstance(reply, bytes | bytearray | memoryview):
                return bytes(reply), answer[1]
            given = type(reply).__name__
        elif isinstance(answer, bytes | bytearray | memoryview):
            return bytes(answer), _NO_SNAPSHOT
        else:
            given = repr(answer)[:100]
        message = f"entry {index} is applied, but its answer is lost: process_write must give bytes, not {given}"
        return AnswerLost(message), _NO_SNAPSHOT

    def _process_again(self, command: bytes, index: int, error: BaseException) -> Any:
        """Handle a command for which process_write has raised an exception.

        If the exception is CostlyCommand, the command is applied or refused according to the leader's verdict in the
        log. After any other exception, the command is retried.
        """
        self._commit_preceding(index)

        def process() -> Any:
            try:
                return self._app.process_write(command, index)
            except CostlyCommand as costly:
                return self._apply_costly(costly, command, index)

        if isinstance(error, CostlyCommand):
            try:
                return self._apply_costly(error, command, index)
            except Refused as refused:
                return refusal(refused)
            except APP_ERRORS as other:
                if not may_retry(other):
                    raise
                error = other
        try:
            return self._retrier.retry("process_write", process, index, error)
        except Stopped:
            self.stuck_index = index
            raise

    def _apply_costly(self, costly: CostlyCommand, command: bytes, index: int) -> Any:
        return self._costly.apply(costly, index, lambda: self._app.process_write(command, index), self.cluster_state)

    def _commit_preceding(self, index: int) -> None:
        if self._app_disk is not None:
            self._app_disk.commit_preceding(index, self.cluster_state)
