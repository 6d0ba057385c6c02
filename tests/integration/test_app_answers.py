"""Every caller gets the same result of a command: on the leader or a follower, by client or session."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator

import pytest
from cluster_stories import NEVER_SECONDS
from node_stories import Nodes, running

from geraft import Client, Config, MemoryRepository, MemoryStorage, Refused, SimpleRaftApp, to_raft_app
from geraft.errors import AnswerLost, NothingHappened, Rejected

CONFIG = Config(cache_bytes_max=64 * 1024)


class Counter(SimpleRaftApp):
    reads_in_callers = False  # it may hang

    def __init__(self, gate: threading.Event) -> None:
        self.value = 0
        self.gate = gate

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if not request.isdigit():
            raise Refused(f"{request!r} is no number")
        self.value += int(request)
        return b"%d" % self.value if self.value < 1000 else self.value  # type: ignore[return-value]  # a mistake

    def process_read(self, request: bytes) -> bytes:
        if request == b"hang":
            self.gate.wait()
        return b"%d" % self.value

    def snapshot(self) -> bytes:
        return b"%d" % self.value

    def restore(self, snapshot: bytes | None) -> None:
        self.value = int(snapshot or 0)


@pytest.fixture
def gate() -> threading.Event:
    """Ends the hanging reads."""
    return threading.Event()


@pytest.fixture
def nodes(gate: threading.Event) -> Iterator[Nodes]:
    """Three nodes. A node that starts again keeps its log."""
    stores: dict[str, MemoryStorage] = defaultdict(MemoryStorage)
    with running(
        app=lambda: to_raft_app(Counter(gate), MemoryRepository()), storage=lambda id: stores[id], config=CONFIG
    ) as nodes:
        yield nodes
        gate.set()


@pytest.mark.slow
def test_every_caller_gets_the_same_error_for_refusals_and_invalid_answers(nodes: Nodes) -> None:
    leader, (follower, _) = nodes.roles()
    seeds = nodes.members.values()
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


def test_hanging_reads_do_not_delay_a_lagging_follower(nodes: Nodes, gate: threading.Event) -> None:
    """The leader has to read the entries from its store, as they are no longer in its cache."""
    leader, (lags, other) = nodes.roles()
    lags.stop()
    for _ in range(40):
        leader.apply(b"0" * 4000, 20)
    hanging = [
        threading.Thread(target=leader.read, args=(b"hang", "stale", NEVER_SECONDS), daemon=True)
        for _ in range(int(CONFIG.read_threads) + 1)
    ]
    for thread in hanging:
        thread.start()
    other.stop()
    nodes.start(lags.id)
    assert leader.apply(b"1") == b"1"
    gate.set()
    for thread in hanging:
        thread.join(60)
        assert not thread.is_alive()
