"""An app with its own disk resumes from the state there, if the log continues it."""

from __future__ import annotations

import json
import os
import random
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from runtime_parts import in_thread, wait_until

from geraft import MakeSnapshot, MemoryStorage, RaftNode, SqliteStorage
from geraft.app import DiskRaftApp
from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.errors import OutcomeUnknown, StorageCorrupt, StorageForeign
from geraft.files import sync
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.encoding import encode_session_write
from geraft.replicated.sessions import SessionLimits, close_session_command, open_session_command
from geraft.runtime.applying.app_disk import AppDisk
from geraft.runtime.applying.retries import Retrier
from geraft.simple import FileRepository
from geraft.storage.base import Identity, StoredState
from geraft.testing.disk_apps import assert_survives_crashes
from geraft.testing.ports import free_addresses
from geraft.testing.virtual import bootstrap_batch, configuration_of

pytestmark = pytest.mark.slow


class Journal(DiskRaftApp):
    """Stores its commands in one file, which each commit replaces. applied: commands that this object got."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.snapshots_directory = str(directory / "snapshots")
        self.applied: list[int] = []
        self.commits = 0
        self.fail_next = 0
        self.closed = False

    def open(self) -> Mapping[str, bytes]:
        self.directory.mkdir(exist_ok=True)
        self.repository = FileRepository(self.snapshots_directory)
        try:
            descriptor = os.open(self.directory / "state", os.O_RDONLY)
        except FileNotFoundError:
            self.lines: list[str] = []
            self.records: dict[str, bytes] = {}
            return {}
        kept = json.loads(os.read(descriptor, 1 << 20))
        os.close(descriptor)
        self.lines = kept["lines"]
        self.records = {name: value.encode("latin-1") for name, value in kept["records"].items()}
        return self.records

    def _keep(self, records: Mapping[str, bytes]) -> None:
        text = {"lines": self.lines, "records": {name: value.decode("latin-1") for name, value in records.items()}}
        descriptor = os.open(self.directory / "new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        os.write(descriptor, json.dumps(text).encode())
        os.fsync(descriptor)
        os.close(descriptor)
        os.replace(self.directory / "new", self.directory / "state")
        self.records = dict(records)

    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        if self.fail_next:
            self.fail_next -= 1
            raise OSError("no space left on device")
        self.commits += 1
        self._keep({name: value for name, value in {**self.records, **records}.items() if value is not None})

    def close(self) -> None:
        self.closed = True

    def process_read(self, request: bytes) -> bytes:
        return "\n".join(self.lines).encode()

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        self.applied.append(entry_index)
        self.lines.append(f"{entry_index} {request.decode()}")
        return b"%d" % len(self.lines), MakeSnapshot.NONE

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        copy = "\n".join(self.lines).encode()

        def store() -> None:
            sync(self.directory)  # the state that it has
            self.repository.save(snapshot_index, [copy])

        return store

    def install_snapshot(self, snapshot_index: int | None) -> None:
        state = b"" if snapshot_index is None else b"".join(self.repository.open(snapshot_index))
        self.lines = state.decode().splitlines()
        self._keep({})

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        raise NotImplementedError

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.repository.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.repository.open(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.repository.delete(snapshot_index)


@pytest.fixture
def address() -> str:
    return free_addresses(1)[0]


def started(app: DiskRaftApp, path: Path, address: str) -> RaftNode:
    return RaftNode(app, SqliteStorage(path / "log.db"), id="n1", bootstrap={"n1": address}).start()


def test_restart_resumes_from_the_apps_own_disk(tmp_path: Path, address: str) -> None:
    first = Journal(tmp_path / "app")
    with started(first, tmp_path, address) as node:
        for word in (b"a", b"b", b"c"):
            node.apply(word, 20)
        first.fail_next = 2
        assert node.apply(b"d", 20) == b"4"
    assert first.closed
    second = Journal(tmp_path / "app")
    with started(second, tmp_path, address) as node:
        assert node.apply(b"e", 20) == b"5"
        assert node.read(b"", timeout_seconds=20).decode().split()[1::2] == ["a", "b", "c", "d", "e"]
    assert len(second.applied) == 1, "nothing is applied twice"


def test_restart_applies_entries_that_the_app_could_not_commit(tmp_path: Path, address: str) -> None:
    first = Journal(tmp_path / "app")
    with started(first, tmp_path, address) as node:
        assert node.apply(b"a", 20) == b"1"
        first.fail_next = 10**9
        thread, outcome = in_thread(lambda: node.apply(b"b"))
        wait_until(lambda: "commit of entry" in node.status().apply_error)
    thread.join(60)
    assert isinstance(outcome[0], OutcomeUnknown)
    second = Journal(tmp_path / "app")
    with started(second, tmp_path, address) as node:
        assert node.apply(b"c", 20) == b"3"
    assert [line.split()[1] for line in second.lines] == ["a", "b", "c"]
    assert len(second.applied) == 2


class Greedy(Journal):
    """Has memory for a large entry only while no other one waits for a commit."""

    waiting = 0

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        if request == b"large" and self.waiting:
            raise MemoryError
        self.waiting += 1
        return super().process_write(request, entry_index)

    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        super().commit(records, entry_index)
        self.waiting = 0


def test_restart_applies_large_entries_that_fit_into_memory_only_alone(tmp_path: Path, address: str) -> None:
    """Earlier entries are committed first, and the answers of sessions are kept."""
    with started(Greedy(tmp_path / "first"), tmp_path, address) as node, node.session() as session:
        for word in (b"a", b"large", b"b", b"large"):
            node.apply(word, 20)
            session.apply(word, 20)
        replayed = Greedy(tmp_path / "second")
        node.stop()
    with started(replayed, tmp_path, address) as node:
        words = node.read(b"", timeout_seconds=20).decode().split()[1::2]
        assert words == ["a", "a", "large", "large", "b", "b", "large", "large"]
        table = node._runtime.parts.applier.cluster_state
    joined = b"".join(part for name, part in sorted(replayed.records.items()) if name.startswith("sessions/"))
    assert ClusterState.decode(joined).encode() == table.encode()


def test_session_table_is_joined_from_its_stored_parts() -> None:
    table = ClusterState()
    table.track_changes()
    records: dict[str, bytes] = {}

    def keep() -> None:
        for name, part in table.changes().items():
            if part is None:
                records.pop(name, None)  # added and removed since the last commit
            else:
                records[name] = part

    rng = random.Random(1)
    for index in range(1, 200):
        open_ones = list(table.sessions._sessions)
        if rng.random() < 0.4 or not open_ones:
            table.apply(
                index,
                open_session_command(SessionLimits(sessions_max=5, table_bytes_max=3000)),
                lambda command, at: b"",
            )
        elif rng.random() < 0.1:
            table.apply(index, close_session_command(rng.choice(open_ones)), lambda command, at: b"")
        else:
            name = rng.choice(open_ones)
            number = table.sessions._sessions[name].writes + 1
            written = encode_session_write(name, number, rng.randint(max(number - 3, 1), number), b"x")
            table.apply(index, written, lambda command, at: bytes(rng.randint(0, 400)))
        if rng.random() < 0.3:
            keep()
            joined = ClusterState.decode(b"".join(records[name] for name in sorted(records)))
            assert joined.encode() == table.encode()
            if rng.random() < 0.3:  # a restart: items that expire next must not reappear with another one
                table = joined
                table.track_changes()
    assert len(records) > 2


def stored(*, base: int = 0, last: int, term: int = 1, store_id: str = "s1", voters: str = "n1") -> StoredState:
    """What a log store holds whose log ends there."""
    storage = MemoryStorage()
    storage.open()
    configuration = configuration_of(dict.fromkeys(voters.split(), ""))
    storage.initialise(Identity("c", "n1", store_id), [bootstrap_batch(configuration)])
    if last > 1:
        commands = (b"",) * (last - 1)
        storage.write(None, [EntryBatch(term=term, first_index=2, kind=EntryKind.COMMAND, commands=commands)])
    storage.close()
    state = storage.open()
    assert state.last_entry.index == last
    return state


def app_at(index: int, directory: Path, store_id: str = "s1") -> AppDisk:
    """An app that has applied the log up to there."""
    app = Journal(directory)
    before = AppDisk(app, Mock(spec=Retrier), "n1")
    before.open(stored(last=1, store_id=store_id))
    app.install_snapshot(None)
    sessions = ClusterState()
    sessions.track_changes()
    before.commit_without_retries(EntryId(1, index), sessions)
    return AppDisk(Journal(directory), Mock(spec=Retrier), "n1")


def test_apps_own_state_is_used_only_if_the_log_continues_it(tmp_path: Path) -> None:
    found = app_at(5, tmp_path / "a").open(stored(last=5))
    assert found is not None and found.last_entry == (1, 5)
    assert app_at(5, tmp_path / "b").open(stored(last=9)) is not None
    assert app_at(5, tmp_path / "c").open(stored(last=9, term=2)) is None, "entry 5 is of another term"
    assert app_at(5, tmp_path / "d").open(stored(last=4, voters="n1 n2 n3")) is None, "the others have the rest"


def test_log_that_lost_entries_of_the_apps_state_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(StorageCorrupt, match=r"reaches entry 5, but the log ends at 4, and no other voter"):
        app_at(5, tmp_path / "a").open(stored(last=4))
    with pytest.raises(StorageForeign, match="comes from another log"):
        app_at(5, tmp_path / "b").open(stored(last=9, store_id="s2"))


def test_correct_app_with_its_own_disk_survives_crashes_at_any_point(tmp_path: Path) -> None:
    commands = [b"%d" % number for number in range(12)]
    survived = assert_survives_crashes(Journal, tmp_path, commands, queries=[b""])
    assert survived.commits > 3 and survived.disks > 30 and survived.older > 10


def test_faulty_app_with_its_own_disk_is_detected(tmp_path: Path) -> None:
    class Careless(Journal):
        def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
            lines, self.lines = self.lines, self.lines[:-1]  # the last line is stored only with the next commit
            super().commit(records, entry_index)
            self.lines = lines

    class Hasty(Journal):
        def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
            copy = "\n".join(self.lines).encode()
            return lambda: self.repository.save(snapshot_index, [copy])

    commands = [b"%d" % number for number in range(12)]
    for kind, message in ((Careless, "the state is another one"), (Hasty, "sync the state up to there")):
        (tmp_path / kind.__name__).mkdir()
        with pytest.raises(AssertionError, match=message):
            assert_survives_crashes(kind, tmp_path / kind.__name__, commands, queries=[b""], disks_max=200)


def test_example_app_in_the_docs_survives_crashes(tmp_path: Path) -> None:
    page = (Path(__file__).parents[2] / "docs" / "toolkit/state-machine.md").read_text()
    code = [block for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "Ledger" in block]
    names: dict[str, Any] = {}
    exec("\n".join(code), names)
    names["test_it_survives_crashes"](tmp_path)
