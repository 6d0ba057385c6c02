"""Feeds committed entries to the app, answers their callers, and runs reads beside it."""

from __future__ import annotations

import contextlib
import logging
from _queue import Empty
from collections.abc import Callable, Iterator
from operator import length_hint
from typing import Any, NamedTuple

import gevent
import tenacity

from geraft.app import DiskRaftApp, MakeSnapshot, RaftApp, hears_time
from geraft.common.logs import Logger
from geraft.core.entries import HOLDING_COMMANDS, EntryBatch, EntryId, EntryKind, EntryTime, StateCheck, StateHash
from geraft.core.snapshots import Snapshot
from geraft.errors import (
    AnswerLost,
    GeraftError,
    OutcomeUnknown,
    Refused,
    StorageCorrupt,
)
from geraft.replicated.applied_time import due_in_us
from geraft.replicated.sessions import SessionTable
from geraft.runtime.answers import answer_calls
from geraft.runtime.app_disk import AppDisk
from geraft.runtime.apply_work import ApplyWork, FetchWork, InstallWork, SnapshotNews, StateWanted
from geraft.runtime.log_reader import read_log
from geraft.runtime.recent_entries import RecentEntries
from geraft.runtime.snapshot_fetch import FetchCancelled, SnapshotFetch
from geraft.runtime.state_hash_checker import StateJudge
from geraft.storage.base import RaftStorage, StoredState
from geraft.threads.pool import Pool
from geraft.threads.queues import Queue
from geraft.threads.signal_handlers import raised_by_signal_handler
from geraft.threads.waiters import fail
from geraft.threads.worker import Worker

log = Logger(__name__)

LOAD_BYTES = 4 * 1024 * 1024
"""Read from the store at a time while catching up with it."""


APP_ERRORS = (Exception, gevent.Timeout, gevent.GreenletExit)
"""What keeps an app from taking an entry now. The last two are no Exceptions: a time limit of its own, and a kill."""

REFUSAL_CHARACTERS_MAX = 2000
"""The longest sentence with which an app refuses: it is kept with the answers of sessions, and travels."""


def _refusal(raised: Refused) -> tuple[Refused, MakeSnapshot]:
    """What the caller gets: the same on every node and over every way, whatever subclass the app has raised."""
    sentence = str(raised)[:REFUSAL_CHARACTERS_MAX].encode(errors="replace").decode()
    return Refused(sentence), MakeSnapshot.NONE


class _Stopped(Exception):
    """The node stops while an entry is being retried."""


class _Diverged(Exception):
    """The state is not that of a majority: no entry may follow it. index: of the last one applied."""

    def __init__(self, index: int) -> None:
        super().__init__()
        self.index = index


class HashMade(NamedTuple):
    """A hash that was made beside the writes. state: as StateJudge counts them."""

    made: StateHash
    state: int


class Applier(Worker):
    """The one thread that changes the replicated state: the app's, and the table of sessions.

    An exception of process_write is retried with growing pauses; the node goes on meanwhile. apply_error tells what it
    said last, "" if the app is well. applied: tells the node loop how far the app is; apply_failed: tells of each
    exception (index, attempt, error); deadline_told: tells what time it is for the app, and when, in elapsed_us, it
    wants to hear the time again, 0 for never. Any thread. label: what the log calls the node.

    state_hashed: tells each hash of the state; state_diverged: tells once that the state is not that of a majority
    (index of the last entry applied, of the last one at which it was, and a sentence, which is state_error from then
    on). Without one the app goes on all the same, as in a replay.
    """

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        *,
        retry_seconds: float,
        retry_max_seconds: float,
        applied: Callable[[int], None],
        apply_failed: Callable[[int, int, BaseException], None],
        snapshots: SnapshotNews,
        on_crash: Callable[[BaseException], None],
        deadline_told: Callable[[EntryTime, int], None] = lambda time, due_us: None,
        state_hashed: Callable[[StateHash], None] = lambda made: None,
        state_diverged: Callable[[int, int, str], None] | None = None,
        pool: Pool | None = None,
        label: str = "",
    ) -> None:
        super().__init__("geraft applier", on_crash, pool)
        self._label = label
        self._snapshots = snapshots
        self._applied_index = 0
        self._app = app
        self._storage = storage
        self._applied = applied
        self._apply_failed = apply_failed
        self._deadline_told = deadline_told
        self._state_hashed = state_hashed
        self._state_diverged = state_diverged
        self.judge = StateJudge(
            app, lambda run: snapshots.run_beside(run), lambda made, state: self.queue.put(HashMade(made, state))
        )
        self._hears_time = hears_time(app)
        self._due_us = 0  # as it was told last
        self._only_heard = False  # whether the app has heard the last time and got no command since
        self._deadline_error = ""
        self.retry_seconds = retry_seconds
        self.retry_max_seconds = retry_max_seconds
        self._under_way: tuple[int, Iterator[bytes]] = 0, iter(())
        self._at_work = False
        self._some_failed = False  # whether a reply of the work in hand is an error
        self._giving_up = False
        self._dropping = False
        self._disk = AppDisk(app, label) if isinstance(app, DiskRaftApp) else None
        self._restore_sessions(b"")
        self._copy_wanted = False  # once the disk of the app has what it was given
        self.recent = RecentEntries()
        self._interrupt = Queue()
        self.apply_error = ""
        self.state_error = ""
        self._fetch_error = ""  # of the last fetch that failed

    @property
    def position(self) -> int:
        """Index of the entry that the app has now, or had last; 0 before the first. Any thread.

        Told by how much of its batch is left, so that it costs nothing per entry.
        """
        last_index, commands = self._under_way
        return last_index - length_hint(commands)

    @property
    def done_index(self) -> int:
        """Everything up to it has been applied. Ahead of what `applied` was told, by the work in hand. Any thread."""
        return self.position - self._at_work

    @property
    def applied_index(self) -> int:
        """Everything up to it has been applied, before anybody was told. Any thread."""
        return self._applied_index

    @property
    def sessions(self) -> SessionTable:
        """As of the entry applied last. Of other threads only for what it says to be for any."""
        return self._sessions

    def give_up_retries(self) -> None:
        """The node ends: an entry that the app does not take now is left in the log, and all after it. Any thread."""
        self._giving_up = True
        self._interrupt.put(None)

    def end_soon(self, last: Callable[[], object] | None = None) -> None:
        self.give_up_retries()
        super().end_soon(last)

    def drop_queue(self) -> None:
        """Tell all who wait that the app will not come as far here. Any thread."""
        self._dropping = True
        super().drop_queue()

    def after_end(self) -> None:
        self.drop_queue()
        self.recent.wake()
        if self._disk is not None:
            self._disk.close()

    def begin_on_disk(self, state: StoredState) -> bool:
        """Go on from what the app has on a disk of its own; False if it has nothing that the log continues.

        state: of the log. On the applier's thread, before anything else. Raises as AppDisk.open.
        """
        found = self._disk.open(state) if self._disk is not None else None
        if found is None:
            return False
        self._applied_index = found.last_entry.index
        self._under_way = self._applied_index, iter(())
        self._restore_sessions(found.sessions)
        return True

    def begin_after(self, snapshot: Snapshot | None) -> None:
        """The app is the state of the snapshot: what is applied next follows it. On the applier's thread."""
        if snapshot is not None:
            self._applied_index = snapshot.index
            self._under_way = snapshot.index, iter(())
            self._restore_sessions(snapshot.sessions)
            if self._disk is not None:
                self._disk.commit(snapshot.last_entry, self._sessions)

    def _session_state(self) -> bytes:
        """The encoded state of the sessions after the entry applied last."""
        return self._sessions.encode()

    def _restore_sessions(self, encoded: bytes) -> None:
        """Go on from what _session_state gave on another node, or in an earlier life."""
        self._sessions = SessionTable.decode(encoded)
        self._only_heard = False
        if self._disk is not None:
            self._sessions.note_changes()

    @property
    def time(self) -> EntryTime:
        """That of the entry applied last."""
        return self._sessions.time.entry

    def drop(self, item: Any) -> None:
        if not isinstance(item, ApplyWork | InstallWork):
            return
        waiting = [call for proposal in item.proposals for call in proposal.waiting_for_app]
        error = "the write is committed, but this node ends before its app applied it: it will when it runs again"
        if self.state_error:
            error = "the write is committed, but this node can't tell what came of it"
        fail(waiting, OutcomeUnknown(error + (f" ({self.apply_error})" if self.apply_error else "")))

    def work(self, item: Any) -> bool:
        if self._dropping or (self.state_error and isinstance(item, ApplyWork)):
            self.drop(item)
            return False
        if not isinstance(item, ApplyWork):
            self._do_snapshot_work(item)
            return False
        work = item
        replies: list[Any] | None = [] if work.proposals else None
        self._some_failed = False
        self._at_work = True
        apply = self._apply_and_keep if self.recent.wanted else self._apply
        try:
            index = work.first_index
            in_memory_from = work.batches[0].first_index if work.batches else work.last_index + 1
            while index < in_memory_from:
                for batch in self._load(index, in_memory_from - 1):
                    apply(batch, replies)
                    index = batch.last_index + 1
                if index < in_memory_from:
                    if self._disk is not None:
                        self._commit(batch.last_entry)
                    self._applied(index - 1)
            for batch in work.batches:
                apply(batch, replies)
            if self._disk is not None:
                self._commit(batch.last_entry)
        except _Stopped:
            self._dropping = True  # no later entry may be applied before this one
            self.drop(work)
            return False
        except _Diverged as diverged:
            self._at_work = False
            self._quarantine(diverged.index)
            self.drop(work)
            return False
        except BaseException:
            self.drop(work)
            raise
        self._at_work = False
        self._applied_index = work.last_index  # first: who has his answer may read in his own thread at once
        if replies is not None:
            for proposal in work.proposals:
                answer_calls(proposal, replies, work.first_index, some_failed=self._some_failed)
        if self._hears_time:
            self._ask_deadline()
        self._applied(work.last_index)
        if self.recent.waited_for:
            self.recent.wake()
        return False

    def _do_snapshot_work(self, item: Any) -> None:
        match item:
            case StateWanted(answer=answer):
                answer(self._applied_index, self._session_state())
            case InstallWork():
                self._install(item)
            case FetchWork(fetch=fetch):
                self._save_fetched(fetch)
            case HashMade(made=made, state=state):
                if state == self.judge.states and not self.state_error and self._take_hash(made):
                    self._quarantine(self._applied_index)
            case _:
                super().work(item)

    def _install(self, work: InstallWork) -> None:
        snapshot = work.snapshot
        waiting = [call for proposal in work.proposals for call in proposal.waiting_for_app]
        fail(waiting, OutcomeUnknown("the write is committed; this node got it in a snapshot, without the app's reply"))
        self._app.install_snapshot(snapshot.index)
        self.recent.forget()
        self._restore_sessions(snapshot.sessions)
        self.judge.begin_anew()
        if self.state_error:
            log.warning("%s: the state is that of another node now", self._label)
            self.state_error = self.apply_error = ""
        if self._disk is not None:
            try:
                self._commit(snapshot.last_entry)
            except _Stopped:
                self._dropping = True  # the next start installs it again
                return
        self._applied_index = snapshot.index
        self._under_way = snapshot.index, iter(())
        log.info("%s: installed snapshot %d.%d, %d bytes", self._label, *snapshot.last_entry, snapshot.size_bytes)
        self._due_us = -1  # tell it in any case: nobody else knows the time of the snapshot
        self._ask_deadline()
        self._applied(snapshot.index)
        self._snapshots.installed(snapshot)
        self.recent.wake()

    def _save_fetched(self, fetch: SnapshotFetch) -> None:
        """Blocks while the bytes come; nothing can be applied before they are here anyway."""
        self._snapshots.arrives(fetch.last_entry.index)
        try:
            snapshot = fetch.save(self._app.save_snapshot)
        except Exception as error:
            self._snapshots.not_fetched(fetch.last_entry.index)
            if isinstance(error, FetchCancelled):
                log.info("%s: fetching snapshot %d.%d was given up", self._label, *fetch.last_entry)
                return
            fetch.cancel()
            fetch.error = str(error)
            level = logging.INFO if fetch.error == self._fetch_error else logging.WARNING  # it is tried again and again
            self._fetch_error = fetch.error
            sentence = "%s: snapshot %d.%d could not be had from %s: %s"
            log.log(level, sentence, self._label, *fetch.last_entry, fetch.leader, error)
            with contextlib.suppress(_Stopped):
                self._pause(self.retry_seconds)
            self._snapshots.fetched(fetch, None)
        else:
            self._snapshots.fetched(fetch, snapshot)

    def _load(self, first_index: int, last_index: int) -> list[EntryBatch]:
        batches = read_log(self._storage, first_index, last_index, LOAD_BYTES)
        if not batches:
            raise StorageCorrupt(f"the log store no longer has the committed entry {first_index}")
        return batches

    def _apply_and_keep(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        """As _apply, for somebody who will read what came of it."""
        outcomes: list[Any] = []
        self._apply(batch, outcomes)
        self.recent.add(batch, outcomes)
        if replies is not None:
            replies += outcomes

    def _apply(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        self._snapshots.log_grew(batch.size_bytes)
        if self._sessions.time.pass_to(batch.time) and self._hears_time:
            self._tell_time(batch.first_index)
        self._only_heard = batch.kind not in HOLDING_COMMANDS
        if batch.kind is EntryKind.SESSION:
            self._apply_sessions(batch, replies)
            return
        if batch.kind is not EntryKind.COMMAND:
            if batch.check is not None:
                self._check_state(batch.check, batch.last_entry)
            self._under_way = batch.last_index, iter(())
            if replies is not None:
                replies.extend(batch.commands)
            return
        process = self._turns.between(self._process)
        index = batch.first_index
        commands = iter(batch.commands)
        self._under_way = batch.last_index, commands
        for command in commands:
            reply, snapshot_request = process(command, index)
            if snapshot_request is not MakeSnapshot.NONE:
                self._snapshot_request(snapshot_request, index)
            if replies is not None:
                replies.append(reply)
            index += 1

    def _check_state(self, check: StateCheck, entry: EntryId) -> None:
        """The log tells what a majority has come to, and wants to know what we have. Raises _Diverged."""
        if self.judge.is_wrong(self._sessions, check.agreed) and self._state_diverged is not None:
            raise _Diverged(entry.index - 1)
        if check.anew and self._disk is not None:
            self._commit(entry)  # what is made beside the writes sees no open transaction
        made = self.judge.make(entry.index, check.anew)
        if made is not None:
            self._take_hash(made)

    def _take_hash(self, made: StateHash) -> bool:
        """Whether it shows that the state is wrong."""
        wrong = self.judge.take(self._sessions, made)
        self._state_hashed(made)
        return wrong and self._state_diverged is not None

    def _quarantine(self, index: int) -> None:
        """Nothing is answered from this state any more, and no entry follows it."""
        assert self._state_diverged is not None
        self._applied_index = index
        self._under_way = index, iter(())
        self.state_error = self.apply_error = (
            f"the state here is not that of a majority, as was found at entry {index + 1}: this node answers no reads"
            " from it, gives no snapshots, and does not lead. Have it take the state of another node: `geraft snapshot`"
            " with its address"
        )
        log.error("%s: %s", self._label, self.state_error)
        self._state_diverged(index, self.judge.sound_index, self.state_error)

    def _apply_sessions(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        """Commands of sessions: the table says which of them the app is given."""
        snapshot_request = MakeSnapshot.NONE
        process = self._turns.between(self._process)

        def write(command: bytes, index: int) -> bytes | GeraftError:
            nonlocal snapshot_request
            reply, snapshot_request = process(command, index)
            return reply

        commands = iter(batch.commands)
        self._under_way = batch.last_index, commands
        for index, command in enumerate(commands, batch.first_index):
            outcome = self._sessions.apply(index, command, write)
            if (
                snapshot_request is not MakeSnapshot.NONE
            ):  # after the table has the answer, which belongs to the snapshot
                self._snapshot_request(snapshot_request, index)
                snapshot_request = MakeSnapshot.NONE
            if replies is not None:
                replies.append(outcome)

    def _process(self, command: bytes, index: int) -> tuple[bytes | GeraftError, MakeSnapshot]:
        """Have the app take the command, once: only what process_write raises itself is a reason to ask again.

        Gives its reply, or the error that the caller gets in its place; in both cases the entry is applied.
        """
        try:
            answer: Any = self._app.process_write(command, index)
        except Refused as refused:
            answer = _refusal(refused)
        except APP_ERRORS as error:
            if raised_by_signal_handler(error):
                raise  # the app may have changed its state by then: to ask it again might apply the entry twice
            answer = self._retry("process_write", lambda: self._app.process_write(command, index), index, error)
        if type(answer) is tuple and len(answer) == 2 and isinstance(answer[1], MakeSnapshot):
            reply = answer[0]
            if type(reply) is bytes:
                return answer
            self._some_failed = True
            if isinstance(reply, Refused):
                return answer
            if isinstance(reply, bytes | bytearray | memoryview):
                return bytes(reply), answer[1]
            given = type(reply).__name__
        else:
            self._some_failed = True
            given = repr(answer)[:100]
        sentence = f"entry {index} is applied, but its answer is lost: process_write must give bytes, not {given}"
        return AnswerLost(sentence), MakeSnapshot.NONE

    def _tell_time(self, index: int) -> None:
        """Let expire what is due, before the entry at index and those written with it are applied."""
        time = self._sessions.time.log_time
        try:
            self._until_done("time_passed", lambda: self._app.time_passed(time, index), index)
        except Refused:
            pass  # as of a command: it has changed nothing, on any node

    def _commit(self, last_entry: EntryId) -> None:
        """Have the app keep on its disk what it has applied up to last_entry, all at once. Raises _Stopped."""
        assert self._disk is not None
        write = self._disk.writing(last_entry, self._sessions)
        self._until_done("commit", write, last_entry.index)
        if self._copy_wanted:
            self._copy_wanted = False
            self._copy(last_entry.index)

    def _until_done(self, called: str, call: Callable[[], None], index: int) -> None:
        """Call the app, and again if it can't do that now."""
        try:
            call()
        except Refused:
            raise
        except APP_ERRORS as error:
            if raised_by_signal_handler(error):
                raise
            self._retry(called, call, index, error)

    def _ask_deadline(self) -> None:
        """Tell the leader, whoever that is, when the app wants to hear the time again; only if that has changed."""
        time = self._sessions.time.entry
        try:
            due_us = due_in_us(self._app.next_deadline())
            error = f"next_deadline gives {due_us / 1e6} s, which time_passed has heard" if due_us else ""
        except Exception as raised:
            due_us, error = 0, f"next_deadline raised {raised!r}"
        if due_us > time.elapsed_us:
            error = ""
        elif due_us and not self._only_heard:  # something that a command has left, and is due with the next entry
            due_us, error = time.elapsed_us + 1, ""
        else:
            due_us = 0  # or an entry would be written for it again and again
        if error and error != self._deadline_error:
            log.error("%s: %s: what is to expire waits for the next entry", self._label, error)
        self._deadline_error = error
        if due_us != self._due_us:
            self._due_us = due_us
            self._deadline_told(time, due_us)

    def _snapshot_request(self, snapshot_request: MakeSnapshot, index: int) -> None:
        """The entry is applied, so nothing that fails here may have it applied again."""
        if snapshot_request is not MakeSnapshot.COPY:
            self._snapshots.fold_wanted()
        elif self._disk is not None:
            self._copy_wanted = True  # what it has not committed yet is nothing to copy
        else:
            self._copy(index)

    def _copy(self, index: int) -> None:
        try:
            store = self._app.copy_snapshot(index)
        except Exception as error:
            self._snapshots.not_copied(index, error)
        else:
            self._snapshots.copied(index, self._session_state(), store)

    def _retry(self, called: str, call: Callable[[], Any], index: int, error: BaseException) -> Any:
        """Ask the app again, with pauses that grow, until it takes the entry: to skip it would split the replicas."""
        attempt = 1
        self._note_failure(called, index, attempt, error)

        def note(state: tenacity.RetryCallState) -> None:
            outcome = state.outcome
            again = outcome.exception() if outcome is not None else None
            if again is not None:
                self._note_failure(called, index, state.attempt_number + 1, again)

        def call_again() -> Any:
            if self._giving_up:
                raise _Stopped
            try:
                return call()
            except Refused as refused:
                return _refusal(refused)

        self._pause(self.retry_seconds)
        retrying = tenacity.Retrying(
            wait=self._wait,
            retry=tenacity.retry_if_exception(_may_be_asked_again),
            sleep=self._pause,
            after=note,
            reraise=True,
        )
        result = retrying(call_again)
        log.warning("%s: entry %d is applied at last", self._label, index)
        self.apply_error = ""
        return result

    def _wait(self, state: tenacity.RetryCallState) -> float:
        # The first pause was made before tenacity counted, so its own first one is the second. Without jitter: one
        # node asks one app, there is no crowd to spread.
        wait = tenacity.wait_exponential(multiplier=2 * self.retry_seconds, max=self.retry_max_seconds)
        return float(wait(state))

    def _note_failure(self, called: str, index: int, attempt: int, error: BaseException) -> None:
        self.apply_error = f"{called} of entry {index} raised {error!r} (attempt {attempt})"
        sentence = "%s: %s; the node goes on and tries again"
        if attempt == 1 and called == "process_write":
            sentence += ". If the command itself is wrong, it has to raise geraft.Refused"
        log.error(sentence, self._label, self.apply_error, exc_info=error if attempt == 1 else None)
        self._apply_failed(index, attempt, error)

    def _pause(self, seconds: float) -> None:
        if self._giving_up:
            raise _Stopped
        try:
            self._interrupt.get(timeout=seconds)
        except Empty:
            return
        raise _Stopped


def _may_be_asked_again(error: BaseException) -> bool:
    """Whether the app, by what it raised, could not take the entry now, and has changed nothing."""
    return isinstance(error, APP_ERRORS) and not isinstance(error, _Stopped) and not raised_by_signal_handler(error)
