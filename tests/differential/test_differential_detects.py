"""The differential tests can fail: each replica detects the kind of fault that it exists for."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import pytest

from differential import sql_calls
from differential.comparison import OtherProcess, compare
from differential.entries import Machine
from differential.machines import MACHINES
from differential.reference import Reference
from geraft.app import RaftApp
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import Refused
from geraft.objects.values import pack, unpack
from geraft.simple import SimpleRaftApp, to_raft_app

pytestmark = pytest.mark.slow


class Words(SimpleRaftApp):
    """A correct app that stores words. Each subclass has one fault."""

    detected_by: ClassVar[set[str]] = set()

    def __init__(self) -> None:
        self.words: list[str] = []

    @classmethod
    def make_app(cls) -> RaftApp:
        return to_raft_app(cls())

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if request.endswith(b"0"):
            raise Refused("no zero")
        self.words.append(request.decode())
        return b"stored"

    def process_read(self, request: bytes) -> bytes:
        return pack(self.words)

    def snapshot(self) -> bytes:
        return pack(self.words)

    def restore(self, snapshot: bytes | None) -> None:
        self.words = unpack(snapshot) if snapshot else []


class EncodesLate(Words):
    detected_by: ClassVar = {"interrupted"}

    def begin_snapshot(self) -> Callable[[], bytes]:
        return self.snapshot


class HashesWritesSinceItsStart(Words):
    detected_by: ClassVar = {"interrupted"}
    restored = 0

    def restore(self, snapshot: bytes | None) -> None:
        super().restore(snapshot)
        self.restored = len(self.words)

    def state_hash(self, entry_index: int, anew: bool) -> bytes:
        return pack(self.words if anew else self.words[self.restored :])


class ChangesBeforeItRefuses(Words):
    detected_by: ClassVar = {"without failed calls"}

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.words.append("attempt")
        return super().process_write(request, entry_index)


class AnswersByHashes(Words):
    detected_by: ClassVar = {"other process"}

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        super().process_write(request, entry_index)
        return b"%d" % hash(request)


class RaisesForOneWord(Words):
    detected_by: ClassVar = {"reference"}

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if request.endswith(b"7"):
            raise KeyError(request)
        return super().process_write(request, entry_index)


def make_caller(reference: Reference) -> Callable[[], Any]:
    return lambda: reference.write(b"word %d" % reference.random.randrange(100))


def read_state(app: RaftApp) -> dict[str, Any]:
    return {"words": unpack(app.process_read(b""))}


@pytest.fixture(scope="module")
def other_process() -> Iterator[OtherProcess]:
    with OtherProcess() as other:
        yield other


@pytest.mark.parametrize("app", [Words, *Words.__subclasses__()])
def test_a_fault_is_detected_by_its_replica_only(other_process: OtherProcess, app: type[Words]) -> None:
    machine = Machine("words", app.make_app, make_caller, read_state, bytes.decode)
    findings = compare(machine, 1, FEATURE_LEVEL, other_process, 3000).findings
    assert {finding.replica for finding in findings} == app.detected_by


def sql_findings() -> list[str]:
    with Reference(MACHINES["sql"], 1, FEATURE_LEVEL, 300) as reference:
        reference.run()
    return [finding.description for finding in reference.findings]


def test_a_result_that_plain_sqlite_does_not_have_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    connect = sqlite3.Connection

    def connect_with_a_wrong_function(path: str, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(path, **options)
        if path != ":memory:":
            connection.create_function("substr", 3, lambda *arguments: None, deterministic=True)
        return connection

    monkeypatch.setattr(sqlite3, "Connection", connect_with_a_wrong_function)
    assert any("differ" in description for description in sql_findings())


def test_a_refusal_that_the_docs_do_not_list_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql_calls.SqlCalls, "delete", lambda self: ("DETACH other", ()))
    assert any("the docs do not list this refusal of DETACH" in description for description in sql_findings())
