"""Tests whether this machine could take over the continuous backup, by reading a saved segment (a trial, see
backups/trial.py). The result goes into the status of the machine's node.

Each trial runs in a new process, which is started like that of the backup. So it also shows that this process can
start, and the libraries of buckets stay out of the site. The process ends when its socket to the node does.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from typing import NoReturn

from geraft.backups.settings import BACKUP_SECONDS_MAX, ContinuousBackup
from geraft.common.logs import Logger
from geraft.feeds.marks import ERROR_CHARACTERS_MAX
from geraft.names import printable
from geraft.node.raft_node import RaftNode
from geraft.node.side_process import side_process
from geraft.threads.native import monotonic, start_native_thread
from geraft.threads.waiters import sleep

log = Logger(__name__)

WATCH_SECONDS = 0.2
INTERVAL_SECONDS = 300.0
RETRY_SECONDS_MIN = 1.0
RETRY_SECONDS_MAX = 30.0
"""Limits of the pause after a failed trial. The pause is half of the time for which the trials have failed."""
TRIAL_SECONDS = 120.0
"""Time limit for one trial. A segment may have several megabytes, and the line may be slow."""
RESULT_SEPARATOR = b"\0"
"""Precedes the result in the output of the process, to which libraries may write warnings."""


class BackupTrials:
    """Makes trials until the node stops. The node must have started.

    A trial is due at the start, after an interval, and when a backup process has saved its first segment. Each new
    leader starts such a process.
    """

    def __init__(self, node: RaftNode, settings: ContinuousBackup) -> None:
        self._node, self._settings = node, settings
        self._parts, self._report = node._runtime.parts, node._runtime.report
        self._trial_error = ""
        self._failing_since = 0.0
        self._due_at = 0.0
        start_native_thread(self._watch, name="geraft backup trials")

    def _watch(self) -> None:
        reader, last_index = 0, 0
        earlier_index: int | None = None  # the position before the present reader, until that reader has moved it
        unsaved_since = monotonic()
        while self._node.running:
            mark = self._parts.applier.cluster_state.feeds.of_backup
            if mark.reader != reader:
                reader, earlier_index = mark.reader, last_index
            if earlier_index is not None and mark.index > earlier_index:
                earlier_index, self._due_at = None, 0.0
            last_index = mark.index
            # A node that is not ready may know only a position whose segment has expired.
            if monotonic() >= self._due_at and not self._parts.readiness.not_ready_reason:
                self._make_trial(mark.index if mark.wall_us else 0)
            if mark.wall_us or mark.error or self._parts.raft.leadership is None:
                unsaved_since = monotonic()
            is_overdue = monotonic() > unsaved_since + BACKUP_SECONDS_MAX
            self._publish(self._trial_error or ("it leads, and has saved nothing for a minute" if is_overdue else ""))
            sleep(WATCH_SECONDS)

    def _make_trial(self, saved_index: int) -> None:
        history = f"{self._report.birth.identity}.{self._parts.applier.cluster_state.time.generation}"
        try:
            self._trial_error = self._run_process(history, saved_index)
            has_failed = bool(self._trial_error)
        except OSError as error:
            has_failed = True
            # One process may get the signal that stops the site, or wait for a request that a past outage has lost.
            if self._failing_since:
                is_late = isinstance(error, TimeoutError)
                self._trial_error = str(error) if is_late else f"the process of the backup does not start: {error}"
        now = monotonic()
        if has_failed:
            self._failing_since = self._failing_since or now
            self._due_at = now + min(max((now - self._failing_since) / 2, RETRY_SECONDS_MIN), RETRY_SECONDS_MAX)
        else:
            self._failing_since, self._due_at = 0.0, now + INTERVAL_SECONDS

    def _publish(self, error: str) -> None:
        had_failed = bool(self._report.backup_trial_error)
        self._report.backup_trial_error = error = printable(error[:ERROR_CHARACTERS_MAX])
        if error and not had_failed:
            log.warning("%s can't continue the backup: %s", self._node.id, error)
        elif had_failed and not error and self._node.running:
            log.info("%s can continue the backup again", self._node.id)

    def _run_process(self, history: str, saved_index: int) -> str:
        """Block for one trial, and return why it has failed. Return "" if it has passed, or if the node has stopped.

        Raises OSError if the process gives no result.
        """
        deadline, output = monotonic() + TRIAL_SECONDS, b""
        main = partial(_try, self._settings, history, saved_index)
        with side_process(f"backup trial of {self._node.id}", main, TRIAL_SECONDS) as channel:
            channel.settimeout(WATCH_SECONDS)
            while self._node.running:
                if monotonic() > deadline:
                    raise TimeoutError(f"a saved file has not arrived within {TRIAL_SECONDS:g} s")
                with suppress(TimeoutError):
                    output += (more := channel.recv(65536))
                    if not more or output.count(RESULT_SEPARATOR) == 2:
                        return _result_in(output)
        return ""


def _result_in(output: bytes) -> str:
    """Return the result in the output of a process. Raises ChildProcessError if it has ended without one."""
    other_output, *result = output.split(RESULT_SEPARATOR)
    if result:
        return result[0].decode(errors="replace")
    last_line = other_output.decode(errors="replace").strip().rpartition("\n")[2]
    raise ChildProcessError(last_line or "it was killed")


def _try(settings: ContinuousBackup, history: str, saved_index: int) -> NoReturn:
    """The main function of the process."""

    def end_with_socket() -> None:
        with suppress(OSError):
            os.read(0, 1)
        os._exit(0)

    start_native_thread(end_with_socket, name="geraft watch of the node")
    os.nice(5)  # the imports of this process must not delay the writes of a busy machine
    from geraft.backups.trial import SavedEntry, why_trial_fails

    result = why_trial_fails(settings, SavedEntry(history, saved_index)).replace("\0", "").encode(errors="replace")
    os.write(1, RESULT_SEPARATOR + result + RESULT_SEPARATOR)
    os._exit(0)
