"""Messages in frames arrive complete and in order, from any thread, whatever the other end does."""

from __future__ import annotations

import random
import socket
import threading
import time
from _socket import socket as native_socket
from collections.abc import Iterator

import gevent
import pytest
from transport_harness import wait_until

from geraft.core import entries
from geraft.errors import NodeFull
from geraft.threads.hub import HubThread, acquire_hub, release_hub
from geraft.transport.protocol.frames import PREFACE, FrameConnection, FrameOutbox, FrameReader, LargeMessages, frame
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.limits import MemoryBudget

MIB = 1024 * 1024


class Pieces(FrameReader):
    """Receives data in these pieces."""

    def __init__(self, pieces: list[bytes], bytes_max: int = MIB) -> None:
        super().__init__(bytes_max)
        self._pieces = [piece for piece in pieces if piece]

    def receive(self, size: int) -> bytes:
        if not self._pieces:
            raise OSError("the end")
        piece = self._pieces.pop(0)
        if len(piece) > size:
            self._pieces.insert(0, piece[size:])
        return piece[:size]


def cut(data: bytes, chance: random.Random) -> list[bytes]:
    splits_large = sorted(chance.randrange(len(data) + 1) for _ in range(chance.randrange(12)))
    return [data[begin:end] for begin, end in zip([0, *splits_large], [*splits_large, len(data)], strict=True)]


def taken(reader: FrameReader) -> list[tuple[int, bytes]]:
    got = []
    with pytest.raises(OSError, match="the end"):
        for each in reader.frames():
            got.append(each)
    return got


def test_frames_are_decoded_from_any_split_of_the_bytes() -> None:
    chance = random.Random(7)
    for _ in range(300):
        sent = [(chance.randrange(256), chance.randbytes(chance.choice((0, 1, 40, 3000)))) for _ in range(5)]
        reader = Pieces(cut(PREFACE + b"".join(frame(*each) for each in sent), chance))
        assert reader.preface() == PREFACE
        assert taken(reader) == sent


def test_an_incomplete_message_is_not_delivered() -> None:
    whole = frame(1, b"first") + frame(2, b"second")
    for length in range(len(whole)):
        got = taken(Pieces([whole[:length]]))
        assert got == ([(1, b"first")] if length >= len(frame(1, b"first")) else [])


def test_a_message_beyond_the_limit_is_rejected_by_its_head() -> None:
    for size in (MIB + 1, 2**32 - 1):
        reader = Pieces([size.to_bytes(4, "little") + b"\x01" + bytes(100)])
        with pytest.raises(BadMessage, match="message_bytes_max"):
            next(reader.frames())


def test_incomplete_messages_stay_within_their_memory_share() -> None:
    budget = MemoryBudget(200_000)
    reader = Pieces([frame(1, bytes(50_000)), frame(1, bytes(400_000))])
    reader.share = budget.share()
    frames = reader.frames()
    assert len(next(frames)[1]) == 50_000
    with pytest.raises(NodeFull):
        next(frames)
    assert budget.held_bytes == 0


def test_only_one_kind_of_message_may_exceed_the_limit() -> None:
    budget = MemoryBudget(6 * MIB)
    sent = [(1, b"small"), (2, bytes(2 * MIB)), (1, b"behind it")]

    def reader(kind: int, size: int) -> Pieces:
        reader = Pieces([frame(1, b"small"), frame(kind, bytes(size)), frame(1, b"behind it")])
        reader.large = LargeMessages(2, 4 * MIB, budget.share())
        return reader

    assert taken(reader(2, 2 * MIB)) == sent
    for kind, size in ((1, 2 * MIB), (2, 5 * MIB)):
        frames = reader(kind, size).frames()
        assert next(frames) == (1, b"small")
        with pytest.raises(BadMessage, match="set message_bytes_max to"):
            next(frames)
    frames = reader(2, 4 * MIB).frames()  # a single share gets half of the budget
    assert next(frames) == (1, b"small")
    with pytest.raises(NodeFull):
        next(frames)
    assert budget.held_bytes == 0


def test_an_arriving_large_message_is_a_sign_of_life() -> None:
    reader = Pieces([frame(1, bytes(MIB))])
    signs = []

    def arriving(size_bytes: int) -> None:
        signs.append(reader.has_received)
        reader.has_received = False

    reader.arriving = arriving
    assert len(next(reader.frames())[1]) == MIB
    assert signs == [True] * len(signs) and len(signs) > 4


# Over a socket


@pytest.fixture
def hub() -> Iterator[HubThread]:
    hub = acquire_hub()
    yield hub
    release_hub(hub)


class End:
    """One end of a connection, served by the hub."""

    def __init__(self, hub: HubThread, sock: socket.socket, *, takes_pieces: bool = False) -> None:
        self.got: list[tuple[int, bytes]] = []
        self.ended = threading.Event()
        self._hub = hub
        self._takes_pieces = takes_pieces
        self._raw = native_socket(fileno=sock.detach())
        self.connection: FrameConnection = hub.call(self._begin, timeout_seconds=60.0)
        self.outbox = self.connection.outbox

    def _begin(self) -> FrameConnection:
        connection = FrameConnection(self._hub, self._raw, 64 * MIB)
        connection.takes_pieces = self._takes_pieces  # before the first piece can arrive
        connection.begin()
        gevent.spawn(self._read, connection)
        return connection

    def _read(self, connection: FrameConnection) -> None:
        try:
            self.got.extend(connection.frames())
        except OSError:
            pass
        finally:
            connection.release()
            self.ended.set()


def connected() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return socket.create_connection(server.getsockname()), server.accept()[0]


def test_messages_of_many_threads_arrive_whole_and_in_each_threads_order(hub: HubThread) -> None:
    ours, theirs = (End(hub, each) for each in connected())
    chance = random.Random(1)
    sizes = [chance.choice((0, 10, 20_000, 200_000)) for _ in range(60)]

    def send(thread: int) -> None:
        for number, size in enumerate(sizes):
            ours.outbox.put((thread, number.to_bytes(2, "big") + bytes([thread]) * size))

    threads = [threading.Thread(target=send, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    wait_until(lambda: len(theirs.got) == 4 * len(sizes))
    for number in range(4):
        mine = [message for kind, message in theirs.got if kind == number]
        assert [int.from_bytes(message[:2], "big") for message in mine] == list(range(len(sizes)))
        assert all(message[2:] == bytes([number]) * size for message, size in zip(mine, sizes, strict=True))
    assert (ours.outbox.waiting_bytes, ours.outbox.waiting_count) == (0, 0)
    ours.outbox.close()
    assert ours.ended.wait(60) and theirs.ended.wait(60)


def test_empty_parts_of_a_message_are_not_queued(hub: HubThread) -> None:
    outbox = FrameOutbox(hub)
    outbox.put((1, entries.Pieces([b"", b"ab", b""])))
    assert outbox.waiting_count == 2, "the head of the frame, and the only part with bytes"


def test_unread_messages_are_queued_and_counted(hub: HubThread) -> None:
    mine, other = connected()
    ours = End(hub, mine)
    for _ in range(20):
        ours.outbox.put((1, bytes(MIB)))
    assert ours.outbox.waiting_bytes > 5 * MIB
    left = 20 * len(frame(1, bytes(MIB)))
    while left:  # the hub sends the rest as soon as the socket has room
        left -= len(other.recv(min(left, MIB)))
    wait_until(lambda: not ours.outbox.waiting_bytes)
    other.close()
    assert ours.ended.wait(60)


def test_a_reset_ends_the_connection_and_drops_the_queue(hub: HubThread) -> None:
    mine, other = connected()
    ours = End(hub, mine)
    for _ in range(20):
        ours.outbox.put((1, bytes(MIB)))
    other.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\x00\x00\x00\x00\x00\x00\x00")
    other.close()  # by a reset
    assert ours.ended.wait(60)
    ours.outbox.put((1, b"late"))
    assert ours.outbox.closed and ours.outbox.waiting_bytes == 0


@pytest.mark.slow
def test_a_connection_may_end_while_threads_send_on_it(hub: HubThread) -> None:
    """No thread writes to a file that was opened under the same descriptor number."""
    for _ in range(30):
        ours, theirs = (End(hub, each) for each in connected())
        stop = time.monotonic() + 0.02

        def send(end: End = ours, stop: float = stop) -> None:
            while time.monotonic() < stop:
                end.outbox.put((1, bytes(1000)))

        threads = [threading.Thread(target=send) for _ in range(3)]
        for thread in threads:
            thread.start()
        time.sleep(0.005)
        ours.outbox.close()
        reused = socket.socketpair()
        for thread in threads:
            thread.join(60)
        assert ours.ended.wait(60) and theirs.ended.wait(60)
        reused[1].setblocking(False)
        with pytest.raises(BlockingIOError):
            reused[1].recv(1)
        for each in reused:
            each.close()
