"""An exception of a signal handler reaches the caller unchanged, and is not confused with a later error."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import ReplicatedObject, SimpleRaftApp, query
from geraft.errors import ReadFailed
from geraft.testing.cluster import free_addresses
from geraft.threads.signal_handlers import interrupt_in


class TimeLimit(Exception):
    pass


@pytest.fixture(autouse=True)
def time_limit() -> Iterator[None]:
    def handler(*_: object) -> None:
        raise TimeLimit

    before = signal.signal(signal.SIGUSR1, handler)
    yield
    signal.signal(signal.SIGUSR1, before)


def run(request: bytes) -> bytes:
    if request == b"interrupt":
        signal.raise_signal(signal.SIGUSR1)
    if request == b"fail":
        raise ValueError("the read fails by itself")
    return request


class Reader(ReplicatedObject):
    @query
    def read(self, request: bytes) -> bytes:
        return run(request)


class ReaderApp(SimpleRaftApp):
    def process_read(self, request: bytes) -> bytes:
        return run(request)

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return request

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        pass


@pytest.fixture(scope="module", params=[Reader, ReaderApp])
def reader(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    directory: Path = tmp_path_factory.mktemp("node")
    (address,) = free_addresses(1)
    with geraft.open(directory, request.param, id="n1", members={"n1": address}) as opened:
        assert opened.read(b"ready") == b"ready"
        yield opened


def test_interrupt_of_a_read_in_the_callers_thread_is_not_converted(reader: Any) -> None:
    with pytest.raises(TimeLimit):
        reader.read(b"interrupt")
    assert reader.read(b"next") == b"next"


def test_read_that_fails_while_the_caller_handles_an_interrupt_raises_its_own_error(reader: Any) -> None:
    try:
        signal.raise_signal(signal.SIGUSR1)
    except TimeLimit:
        with pytest.raises(ReadFailed, match="by itself"):
            reader.read(b"fail")
    else:
        pytest.fail("the handler has not raised")


def test_interrupt_is_found_behind_the_errors_that_were_made_from_it() -> None:
    def convert() -> None:
        try:
            run(b"interrupt")
        except Exception:
            raise KeyError from None

    try:
        convert()
    except KeyError as error:
        assert isinstance(interrupt_in(error), TimeLimit)
    else:
        pytest.fail("the handler has not raised")


def test_same_class_of_exception_from_other_code_is_no_interrupt() -> None:
    with pytest.raises(TimeLimit) as raised:
        raise TimeLimit
    assert interrupt_in(raised.value) is None
