"""Every caller gets the same result of a command: on the leader or a follower, by client or session."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

import pytest

from geraft import Client, Config, MemoryRepository, MemoryStorage, RaftNode, Refused, SimpleRaftApp, to_raft_app
from geraft.errors import AnswerLost, NothingHappened, Rejected
from geraft.testing.cluster import free_addresses

IDS = ("n1", "n2", "n3")


class Counter(SimpleRaftApp):
    reads_in_callers = False  # it may hang

    def __init__(self) -> None:
        self.value = 0
        self.gate = threading.Event()

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if not request.isdigit():
            raise Refused(f"{request!r} is no number")
        self.value += int(request)
        return b"%d" % self.value if self.value < 1000 else self.value  # type: ignore[return-value]  # a mistake

    def process_read(self, request: bytes) -> bytes:
        if request == b"hang":
            self.gate.wait(60)
        return b"%d" % self.value

    def snapshot(self) -> bytes:
        return b"%d" % self.value

    def restore(self, snapshot: bytes | None) -> None:
        self.value = int(snapshot or 0)


class Trio:
    def __init__(self, config: Config) -> None:
        self.config = config
        self.members = dict(zip(IDS, free_addresses(3), strict=True))
        self.apps = {id: Counter() for id in IDS}
        self.stores = {id: MemoryStorage() for id in IDS}
        self.nodes: dict[str, RaftNode] = {}
        for id in IDS:
            self.start(id)
        self.leader = self.nodes["n1"].wait_for_leader(20)
        self.followers = [id for id in IDS if id != self.leader]

    def start(self, id: str) -> None:
        app = to_raft_app(self.apps[id], MemoryRepository())
        node = RaftNode(app, self.stores[id], id=id, bootstrap=self.members, config=self.config)
        self.nodes[id] = node.start()


@pytest.fixture
def trio() -> Iterator[Trio]:
    trio = Trio(Config(acceptable_pause_seconds=3, cache_bytes_max=64 * 1024))
    yield trio
    for id in IDS:
        trio.apps[id].gate.set()
        trio.nodes[id].stop(5)


@pytest.mark.slow
def test_every_caller_gets_the_same_error_for_refusals_and_invalid_answers(trio: Trio) -> None:
    leader, follower = trio.nodes[trio.leader], trio.nodes[trio.followers[0]]
    seeds = trio.members.values()
    with Client(seeds) as client, Client(seeds, exactly_once=True) as once, follower.session() as session:
        doors: list[Callable[[bytes, float], bytes]] = [
            leader.apply,
            follower.apply,
            client.apply,
            once.apply,
            session.apply,
        ]
        for apply in doors:
            with pytest.raises(Refused, match=r"^b'abc' is no number$"):
                apply(b"abc", 20)
        assert [int(apply(b"1", 20)) for apply in doors] == [1, 2, 3, 4, 5]
        for apply in doors:
            with pytest.raises(AnswerLost, match="bytes") as lost:
                apply(b"1000", 20)
            assert not isinstance(lost.value, NothingHappened | Rejected)
    assert leader.read(b"", timeout_seconds=20) == b"5005"


def test_hanging_reads_do_not_delay_a_lagging_follower(trio: Trio) -> None:
    """The leader has to read the entries from its store, as they are no longer in its cache."""
    leader, (lags, other) = trio.nodes[trio.leader], trio.followers
    trio.nodes[lags].stop(5)
    for _ in range(40):
        leader.apply(b"0" * 4000, 20)
    hanging = [
        threading.Thread(target=leader.read, args=(b"hang", "stale", 60), daemon=True)
        for _ in range(int(trio.config.read_threads) + 1)
    ]
    for thread in hanging:
        thread.start()
    trio.nodes[other].stop(5)
    trio.start(lags)
    assert leader.apply(b"1", 20) == b"1"
    trio.apps[trio.leader].gate.set()
    for thread in hanging:
        thread.join(20)
        assert not thread.is_alive()
