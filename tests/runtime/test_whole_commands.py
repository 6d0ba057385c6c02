"""A user's SimpleRaftApp never shows half a command."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from own_apps import CopyingWrapper, Directory
from runtime_parts import wait_until

from geraft import LogTime, SimpleRaftApp, to_raft_app
from geraft.common.time_limits import time_limits
from geraft.errors import NothingHappened

pytestmark = pytest.mark.slow


class Notes(SimpleRaftApp):
    """Notes each call twice, and calls `between` in the middle."""

    def between(self, note: str) -> None:
        pass

    def note(self, note: str) -> None:
        self.notes.append(note)
        self.between(note)
        self.notes.append(note)

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.index = entry_index
        self.note(request.decode())
        return b"%d" % len(self.notes)

    def process_read(self, request: bytes) -> bytes:
        return self.snapshot()

    def snapshot(self) -> bytes:
        return json.dumps(self.notes).encode()

    def restore(self, snapshot: bytes | None) -> None:
        self.notes: list[str] = json.loads(snapshot or b"[]")


class TimedNotes(Notes):
    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self.note(f"time {entry_index}")


def test_rule_55_read_waits_for_a_command_but_not_without_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_between, may_go_on = threading.Event(), threading.Event()

    class Slow(Notes):
        def between(self, note: str) -> None:
            is_between.set()
            assert may_go_on.wait(60)

    with Directory(tmp_path).node(Slow()) as node, ThreadPoolExecutor() as threads:
        written = threads.submit(node.apply, b"tea")
        assert is_between.wait(60)
        try:
            with monkeypatch.context() as patches, pytest.raises(NothingHappened):
                patches.setattr(time_limits, "call_seconds", 0.05)
                node.read(b"", "stale", timeout_seconds=0.2)
        finally:
            may_go_on.set()
        assert (written.result(), node.read(b"")) == (b"2", b'["tea", "tea"]')


def test_hanging_read_holds_no_write_up_without_reads_in_callers(tmp_path: Path) -> None:
    is_reading, may_go_on = threading.Event(), threading.Event()

    class Hanging(Notes):
        reads_in_callers = False

        def process_read(self, request: bytes) -> bytes:
            is_reading.set()
            return b"%d" % may_go_on.wait(60)

    with Directory(tmp_path).node(Hanging()) as node, ThreadPoolExecutor() as threads:
        read = threads.submit(node.read, b"")
        assert is_reading.wait(60)
        node.apply(b"tea")
        may_go_on.set()
        assert read.result() == b"1"


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize(("kind", "failing"), [(Notes, "milk"), (TimedNotes, "milk"), (TimedNotes, "time")])
def test_rule_55_failed_call_leaves_nothing_behind(
    tmp_path: Path, kind: type[Any], failing: str, has_snapshot: bool, is_wrapped: bool
) -> None:
    class Failing(kind):
        failed, failures, is_broken, breaks_replay = "", 0, False, False

        def between(self, note: str) -> None:
            if self.is_broken and (note == self.failed or (not self.failed and note.startswith(failing))):
                self.failed, self.failures = note, self.failures + 1
                raise OSError("the disk is full")
            if self.breaks_replay and note == "sugar":
                self.breaks_replay = False
                raise OSError("the disk is still full")

    class Wrapper(CopyingWrapper):
        def time_passed(self, time: LogTime, entry_index: int) -> None:
            self.inner.time_passed(time, entry_index)

    app, directory = Failing(), Directory(tmp_path)
    with directory.node(Wrapper(to_raft_app(app)) if is_wrapped else app) as node, ThreadPoolExecutor() as threads:
        node.apply(b"tea")
        if has_snapshot:
            node.take_snapshot()
        with node.session() as session:
            session.apply(b"sugar")
        app.is_broken = app.breaks_replay = True
        written = threads.submit(node.apply, b"milk")
        while app.failures < 3:
            notes = json.loads(wait_until(lambda: node.read(b"", "stale")))
            assert notes[::2] == notes[1::2] and "sugar" in notes and "milk" not in notes
        app.is_broken = False
        written.result()
        notes = json.loads(node.read(b""))
    assert notes[::2] == notes[1::2]
    assert [note for note in notes[::2] if not note.startswith("time")] == ["tea", "sugar", "milk"]
    assert len(set(notes)) == len(notes) // 2
    assert kind is Notes or notes[notes.index("milk") - 1] == f"time {app.index}"


def test_rule_55_torn_state_is_neither_read_nor_copied_before_its_rebuild() -> None:
    """A read may get the lock before the node has begun to hold reads back."""

    class Failing(Notes):
        def between(self, note: str) -> None:
            raise OSError("the disk is full")

    app = to_raft_app(Failing())
    app.install_snapshot(None)
    with pytest.raises(OSError, match="full"):
        app.process_write(b"tea", 1)
    with pytest.raises(NothingHappened):
        app.process_read(b"")
    with pytest.raises(NothingHappened):
        app.copy_snapshot(1)
    app.install_snapshot(None)
    assert app.process_read(b"") == b"[]"
