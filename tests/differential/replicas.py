"""Replicas without a cluster. Each calls its app as a node's applier does."""

from __future__ import annotations

import logging
import math
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any, Self
from unittest.mock import patch

from greenlet import getcurrent, greenlet

from differential.entries import Check, Difference, Entry, Machine, contrast, is_failure
from geraft.app import DiskRaftApp, LogTime
from geraft.errors import Refused
from geraft.objects.outcomes.entries import is_outcome
from geraft.replicated.background_work import BackgroundWork
from geraft.replicated.costly_commands import CostlyCommand
from geraft.runtime.extension import extension_of

DIRECTORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""A directory in memory if there is one, as syncs would take most of the time."""
POSITION = "position"
"""The record of an app on disk that holds the number of applied entries."""
STEP_LIMITS = ("geraft.objects.state_machine.copier.STEP_SECONDS", "geraft.structures.base.snapshots.STEP_SECONDS")
SNAPSHOTS_KEPT = 3
ENTRIES_PER_COMMIT = 3
"""Few, as an app on disk may repeat all entries since its last commit when one fails."""


class Task(greenlet):
    """Work that a node does on a thread beside the writes. Each switch to it runs it up to its next pause."""


@contextmanager
def paced(step_seconds: float) -> Iterator[None]:
    """Take the speed of the machine out of a run, so that the seed alone decides it.

    step_seconds: infinite for a node that completes all work at once, negative for one that makes the smallest steps.
    """

    def pause(work: BackgroundWork) -> None:
        if isinstance(task := getcurrent(), Task):
            task.parent.switch()

    with ExitStack() as stack:
        for name in STEP_LIMITS:
            stack.enter_context(patch(name, step_seconds))
        stack.enter_context(patch("geraft.objects.state_machine.copier.REST_SECONDS", 0.0))
        stack.enter_context(patch.object(BackgroundWork, "pause_if_due", pause))
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable()  # apps log each command that raises
        yield


class Replica:
    """Applies a log without interruption, and raises Difference where a result is not that of the reference.

    compares_messages: False if the texts of errors may differ, as they do between versions of Python.
    """

    step_seconds = math.inf
    leads = False

    def __init__(self, machine: Machine, log: list[Entry], *, compares_messages: bool = True) -> None:
        self.machine = machine
        self.log = log
        self.applied = 0
        self._compares_messages = compares_messages

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(paced(self.step_seconds))
            self._directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="geraft-", dir=DIRECTORY))
            self._open()
            stack.callback(self._close)
            self._install(0)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def run(self) -> None:
        """Apply the whole log."""
        while self.applied < len(self.log):
            self.apply_next()

    def apply_next(self) -> None:
        entry = self.log[self.applied]
        before = self.log[self.applied - 1] if self.applied else Entry(0, 1, LogTime())
        self.applied = entry.index
        with self._errors_as_differences():
            if entry.time != before.time:
                self.app.time_passed(entry.time, entry.index)
            if entry.level != before.level:
                self.app.feature_level_raised(entry.level)
            if entry.command is not None:
                self._apply_command(entry)
            if entry.check is not None:
                self._check(entry)
            self._observe(entry, "deadline", self.app.next_deadline())
            if self._is_commit_due():
                self._commit()

    def _is_commit_due(self) -> bool:
        return self.applied % ENTRIES_PER_COMMIT == 0

    @contextmanager
    def _errors_as_differences(self) -> Iterator[None]:
        try:
            yield
        except Difference:
            raise
        except Exception as error:
            raise Difference(self.applied, f"the app raises {error!r:.300}") from error

    def _apply_command(self, entry: Entry) -> None:
        assert entry.command is not None
        answer: bytes | str
        try:
            try:
                answer, _ = self.app.process_write(entry.command, entry.index)
            except CostlyCommand as costly:
                answer, _ = self._apply_costly(entry, costly)
        except Refused as refused:
            answer = str(refused)
        self._observe(entry, "answer", answer)

    def _apply_costly(self, entry: Entry, costly: CostlyCommand) -> Any:
        if entry.verdict is not None:
            return costly.apply() if entry.verdict else costly.refuse()
        if not self.leads:
            raise Difference(entry.index, "the replica waits for a verdict that the leader did not append")
        return costly.attempt()

    def accept(self, index: int) -> bool:
        """Return the verdict that counts, as LeaderFirst.accept."""
        return self.log[index - 1].verdict is not False

    def _check(self, entry: Entry) -> None:
        if entry.check is not Check.HASH:
            self._commit()
        if entry.check is Check.STATE:
            self._observe(entry, "state", self.machine.read_state(self.app))
            return
        made = self.app.state_hash(entry.index, entry.check is Check.FULL_HASH)
        if callable(made):
            self._beside(lambda: self._observe(entry, "hash", made()))
        else:
            self._observe(entry, "hash", made)

    def _beside(self, work: Callable[[], None]) -> None:
        work()

    def _observe(self, entry: Entry, field: str, found: Any) -> None:
        """Compare a result with that of the reference. An app may leave out a hash."""
        expected = getattr(entry, field)
        if found == expected or (field == "hash" and None in (found, expected)):
            return
        if field == "answer":
            expected, found = self.machine.outcome(expected), self.machine.outcome(found)
            if not self._compares_messages and repr(_without_messages(expected)) == repr(_without_messages(found)):
                return
        what = entry.check.value if entry.check is not None and field == "hash" else field
        raise Difference(entry.index, f"the {what} differs: {contrast(expected, found)}")

    def _open(self) -> int:
        """Create the app, and return the number of entries that its disk holds."""
        self.app: Any = self.machine.make_app()
        if hasattr(self.app, "leader_first"):
            self.app.leader_first = self
        if not isinstance(self.app, DiskRaftApp):
            self.app.keep_beside("")
            return 0
        self.app.keep_beside(os.path.join(self._directory, "snapshots"))
        return int(self.app.open().get(POSITION, 0))

    def _close(self) -> None:
        if isinstance(self.app, DiskRaftApp):
            self.app.close()
        extension_of(self.app).on_stop()

    def _commit(self) -> None:
        if isinstance(self.app, DiskRaftApp):
            self.app.commit({POSITION: b"%d" % self.applied}, self.applied)

    def _install(self, index: int) -> None:
        """Install the snapshot that the app has stored for this index; 0: the empty state."""
        self.app.install_snapshot(index or None)
        self._continue_after(index)
        self._commit()

    def _continue_after(self, index: int) -> None:
        self.applied = index
        if index and self.log[index - 1].level > 1:
            self.app.feature_level_raised(self.log[index - 1].level)


class SparedReplica(Replica):
    """Gets no command whose caller saw it fail. So it never undoes one, and shows failed calls that had an effect.

    It gets every outcome, as outcomes are numbered, and may include changes of time_passed.
    """

    def _apply_command(self, entry: Entry) -> None:
        assert entry.answer is not None
        if is_outcome(entry.command or b"") or not is_failure(self.machine.outcome(entry.answer)):
            super()._apply_command(entry)


class InterruptedReplica(Replica):
    """Makes snapshots and hashes beside the writes, restarts, and installs snapshots, all at random entries."""

    step_seconds = -1.0

    def __init__(self, machine: Machine, log: list[Entry], seed: int) -> None:
        super().__init__(machine, log)
        self._random = Random(f"interruptions {seed}")
        self._snapshots: dict[int, bytes] = {}
        """The latest complete snapshots, by index."""
        self._tasks: list[Task] = []
        self._steps_per_entry = 1.0
        self.history: list[str] = []
        """The interruptions so far."""

    def run(self) -> None:
        while self.applied < len(self.log):
            self.apply_next()
            with self._errors_as_differences():
                self._interrupt()
        with self._errors_as_differences():
            while self._tasks:
                self._step()

    def _interrupt(self) -> None:
        random = self._random
        if self._tasks:
            for _ in range(int(self._steps_per_entry + random.random())):
                self._step()
        draw = random.random()
        if draw < (0.003 if self._tasks else 0.03):  # the former overlap with other snapshots and hashes
            self._begin_snapshot()
        elif draw > 0.996:
            self._restart()
        elif draw > 0.992 and self._snapshots:
            index = random.choice(list(self._snapshots))
            self.history.append(f"installed snapshot {index} after entry {self.applied}")
            self._receive(index)

    def _is_commit_due(self) -> bool:
        return self._random.random() < 0.2

    def _beside(self, work: Callable[[], None]) -> None:
        self._tasks.append(Task(work))
        self._steps_per_entry = self._random.choice((0.3, 1, 3, 10, 50))

    def _step(self) -> None:
        if self._tasks:
            task = self._random.choice(self._tasks)
            task.switch()
            if task.dead:
                self._tasks.remove(task)

    def _begin_snapshot(self) -> None:
        self._commit()
        app, index = self.app, self.applied
        store = app.copy_snapshot(index)

        def complete() -> None:
            store()
            self._snapshots[index] = b"".join(app.open_snapshot(index))
            self._release_snapshot(index)
            for oldest in list(self._snapshots)[:-SNAPSHOTS_KEPT]:
                del self._snapshots[oldest]

        self._beside(complete)

    def _restart(self) -> None:
        """End the app as a crash does, and continue with its disk or its latest snapshot."""
        crashed_at = self.applied
        self._close()
        self.leads = self._random.random() < 0.3
        if on_disk := self._open():
            self._continue_after(on_disk)
        elif self._snapshots:
            self._receive(next(reversed(self._snapshots)))
        else:
            self._install(0)
        self.history.append(f"restarted after entry {crashed_at} with the state of entry {self.applied}")

    def _receive(self, index: int) -> None:
        self.app.save_snapshot([self._snapshots[index]], index)
        self._install(index)
        self._release_snapshot(index)

    def _release_snapshot(self, index: int) -> None:
        """Called when the replica has the bytes of a snapshot that its app has stored."""
        self.app.delete_snapshot(index)

    def _close(self) -> None:
        while self._tasks:
            self._tasks.pop().throw()
        super()._close()


def _without_messages(outcome: Any) -> Any:
    """Replace each exception in the outcome of a call or batch by its class."""
    if type(outcome) is list:
        return [_without_messages(one) for one in outcome]
    return type(outcome) if isinstance(outcome, Exception) else outcome
