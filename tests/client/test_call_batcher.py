"""Threads that were answered together send their next calls in one message, and no call waits for ever."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from geraft import Client, MemoryStorage, RaftNode
from geraft.calls.requests import Call
from geraft.kv import KeyValueApp, put
from geraft.simple import MemoryRepository, to_raft_app
from geraft.testing.cluster import free_addresses, wait_until
from geraft.transport.clients import call_batcher, call_client_frames
from geraft.transport.clients.call_client_frames import FramedCallStream

WRITE = put("a", b"1")


@pytest.fixture
def client() -> Iterator[Client]:
    (address,) = free_addresses(1)
    node = RaftNode(to_raft_app(KeyValueApp(), MemoryRepository()), MemoryStorage(), id="n1", bootstrap={"n1": address})
    node.start()
    with Client(address, 30.0, exactly_once=False) as client:
        client.apply(WRITE)
        yield client
    node.stop()


@pytest.fixture
def sent(client: Client, monkeypatch: pytest.MonkeyPatch) -> list[tuple[FramedCallStream, int]]:
    """The stream and the number of calls of each message from now on."""
    found: list[tuple[FramedCallStream, int]] = []
    encode = FramedCallStream._encoded

    def note(stream: FramedCallStream, calls: list[Call], number: int) -> bytes:
        found.append((stream, len(calls)))
        return encode(stream, calls, number)

    monkeypatch.setattr(FramedCallStream, "_encoded", note)
    return found


@pytest.fixture
def endless_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_batcher, "SECONDS_PER_CALL", 600.0)
    monkeypatch.setattr(call_batcher, "SECONDS_MAX", 600.0)
    monkeypatch.setattr(call_client_frames, "LOOK_SECONDS", 600.0)  # this check sends the queue as well


def expect(client: Client, sent: list[tuple[FramedCallStream, int]], count: int) -> call_batcher.CallBatcher:
    """Put the client's stream into the state that follows a message with so many answers."""
    client.apply(WRITE)
    stream, _ = sent.pop()
    stream._hub.call(stream._batcher.expect, count)
    return stream._batcher


@pytest.mark.usefixtures("endless_timer")
def test_threads_that_call_again_share_each_message(client: Client, sent: list[tuple[FramedCallStream, int]]) -> None:
    expect(client, sent, 8)
    with ThreadPoolExecutor(8) as threads:
        for _ in range(5):  # in rounds: a thread that is still sending would take calls of the next round along
            list(threads.map(client.apply, [WRITE] * 8))
    assert [count for _, count in sent] == [8] * 5


@pytest.mark.usefixtures("endless_timer")
def test_large_crowd_sends_in_parts(client: Client, sent: list[tuple[FramedCallStream, int]]) -> None:
    expect(client, sent, 1000)
    with ThreadPoolExecutor(call_batcher.CALLS_MAX) as threads:
        list(threads.map(client.apply, [WRITE] * call_batcher.CALLS_MAX))
    assert [count for _, count in sent] == [call_batcher.CALLS_MAX]


def test_calls_are_sent_and_stop_waiting_if_the_others_do_not_come(
    client: Client, sent: list[tuple[FramedCallStream, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_batcher, "PAUSE_SECONDS", 600.0)
    for _ in range(call_batcher.ABSENT_MAX):
        absent = expect(client, sent, 1000)
        client.apply(WRITE)
        wait_until("its time is up", lambda absent=absent: not absent.holds(1))
    assert not expect(client, sent, 1000).holds(1)


@pytest.mark.usefixtures("endless_timer")
def test_threads_that_joined_late_get_a_time_of_their_own(
    client: Client, sent: list[tuple[FramedCallStream, int]]
) -> None:
    gathering = expect(client, sent, 1000)
    gathering._hub.call(gathering.expect, 8)
    gathering._hub.call(gathering._time_is_up)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(client.apply, [WRITE] * 8))
    assert [count for _, count in sent] == [8]


@pytest.mark.usefixtures("endless_timer")
def test_answers_to_one_caller_make_no_crowd(client: Client, sent: list[tuple[FramedCallStream, int]]) -> None:
    client.apply_many([WRITE] * 8)
    stream, _ = sent.pop()
    assert not stream._batcher.holds(1)
