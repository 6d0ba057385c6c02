"""The process that runs the node does not read the records of idle workers again and again."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from geraft.node import candidates, process_users
from geraft.node.candidates import Candidacy, RecordWatch
from geraft.node.process_users import Users
from geraft.opening import storage_in
from geraft.storage.store_lock import holder_of


class Machine:
    """The records of a node process and its workers. All of them are held by this process."""

    def __init__(self, directory: Path) -> None:
        self.storage = storage_in(directory)
        self.node = Candidacy(self.storage, list, "digest")
        self.users = Users(self.storage, self.node, time.time() + 3600, None, Mock())
        self.workers: list[Candidacy] = []
        self.records = Path(candidates._directory_path(self.storage))

    def add_worker(self, launch: str = "digest") -> Candidacy:
        worker = Candidacy(self.storage, list, launch, process=f"worker {len(self.workers)}")
        worker.update()
        self.workers.append(worker)
        return worker

    def settle(self) -> None:
        """Let the node process read the records, as if they had last changed long ago."""
        assert self.users.why_unneeded() == ""
        os.utime(self.records, (0, 1000))
        assert self.users.why_unneeded() == ""


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    monkeypatch.setattr(process_users, "holder_of", lambda path: (os.getpid(), *holder_of(path)[1:]))
    monkeypatch.setattr(process_users, "is_held", lambda path: True)
    monkeypatch.setattr(Users, "_would_start_the_same", lambda _, process: process.launch == "digest")
    for _ in range(6):
        machine.add_worker()
    machine.settle()
    yield machine
    for one in machine.node, *machine.workers:
        one.withdraw()


def kill(worker: Candidacy) -> None:
    """Release the lock of the record and leave its file, as a killed process does."""
    worker._lock.release()


def tokens_of(workers: list[Candidacy]) -> list[str]:
    return sorted(worker.own.token for worker in workers)


def test_each_check_reads_one_record_and_lists_none(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.node.note_arrivals()
    with monkeypatch.context() as patches:
        patches.setattr(candidates, "_read_if_locked", read := Mock(wraps=candidates._read_if_locked))
        patches.setattr(candidates, "TOKEN", match := Mock(wraps=candidates.TOKEN))
        for _ in range(10):
            machine.node.note_arrivals()
            assert machine.users.why_unneeded() == ""
    assert (read.call_count, match.fullmatch.call_count) == (10, 0)


def test_worker_that_comes_or_leaves_is_noticed_at_the_next_check(machine: Machine) -> None:
    machine.add_worker()
    machine.users.why_unneeded()
    assert machine.node.own.users == tokens_of(machine.workers)
    machine.settle()
    machine.workers.pop(0).withdraw()
    machine.users.why_unneeded()
    assert machine.node.own.users == tokens_of(machine.workers)


@pytest.mark.parametrize("number", range(6))
def test_killed_worker_is_noticed_within_one_check_for_each_worker(machine: Machine, number: int) -> None:
    kill(machine.workers.pop(number))
    assert [machine.users.why_unneeded() for _ in range(6)] == [""] * 6
    assert machine.node.own.users == tokens_of(machine.workers)


def test_kill_of_all_users_is_noticed_at_the_next_check(machine: Machine) -> None:
    machine.add_worker("another digest")
    machine.settle()
    for worker in machine.workers[:-1]:
        kill(worker)
    assert machine.users.why_unneeded() == "the remaining processes have other code or settings"


def test_change_within_one_step_of_the_clock_of_the_file_system_is_noticed(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch = RecordWatch(machine.storage)
    monkeypatch.setattr(candidates, "time", clock := Mock())
    answers = []
    for now in 1000.0, 1000.9, 1002.0, 1003.0:  # the directory keeps the time 1000
        clock.time.return_value = now
        answers.append(watch.may_have_changed())
    assert answers == [True, True, True, False]
