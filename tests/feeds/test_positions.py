"""Under any failure between consumer and nodes, a feed delivers every item at least once, in order."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geraft import LogTime
from geraft.common.level_rules import RULES
from geraft.errors import FeedTaken, NoLeader, OutcomeUnknown
from geraft.feeds import Compacted, Feed, FeedItem, feed
from geraft.feeds.items import FeedPage, FeedRequest, FeedSource
from geraft.feeds.marks import FeedMarks
from geraft.pb import geraft_pb2 as pb

LAST_INDEX = 10**9


class Cluster:
    """Answers like a node: sometimes with an error, and sometimes with an unknown outcome for a position that was
    written."""

    def __init__(self, rng: random.Random, last_index: int) -> None:
        self.rng = rng
        self.indexes = [index for index in range(1, last_index + 1) if rng.random() < 0.7]
        self.last_index = last_index
        self.base = 0
        self.marks = FeedMarks()
        self.generation = 0
        self.fails = 0.2
        self.asked = 0

    def ask(self, ask: FeedRequest) -> FeedPage:
        self.asked += 1
        assert self.asked < 10_000, "the feed asks again and again, and gets on with nothing"
        if self.rng.random() < self.fails:
            raise NoLeader("an election")
        mark = None
        if ask.mark is not None:
            taken = self.marks.take(ask.mark, LAST_INDEX, RULES[-1])
            if isinstance(taken, Exception):
                raise taken
            mark = taken
        if self.rng.random() < self.fails:
            raise OutcomeUnknown("the answer was lost")
        if not ask.bytes_max:
            return FeedPage((), ask.after, mark=mark)
        if ask.after < self.base:
            return FeedPage((), ask.after, Compacted(self.base), mark, self.generation)
        upto = min(ask.after + self.rng.randrange(8), self.last_index)
        items = [FeedItem(index, 1, LogTime(), b"", None) for index in self.indexes if ask.after < index <= upto]
        return FeedPage(items, max(upto, ask.after), None, mark, self.generation)

    def open(self) -> Feed:
        return Feed(FeedSource(self.ask, lambda: False), "index")


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SAVE_SECONDS", "RETRY_SECONDS", "RETRY_SECONDS_MAX"):
        monkeypatch.setattr(feed, name, 0.0)


@given(st.integers(0, 2**32), st.integers(20, 80))
def test_feed_delivers_each_item_at_least_once_in_order(seed: int, last_index: int) -> None:
    rng = random.Random(seed)
    cluster = Cluster(rng, last_index)
    wanted = cluster.indexes[-1] if cluster.indexes else 0
    dealt_with: set[int] = set()
    known_upto = 0  # the consumer has read the state up to this index
    while wanted and wanted not in dealt_with and known_upto < wanted:
        found = cluster.open()  # like after a crash of the consumer before
        before = 0
        in_hand: list[int] = []
        for _ in range(rng.randrange(1, 12)):
            batch = next(found.batches(rng.randrange(1, 5)))
            dealt_with.update(in_hand)
            in_hand = []
            for item in batch:
                assert item.index > before, "out of order"
                due = {index for index in cluster.indexes if known_upto < index < item.index} - dealt_with
                if isinstance(item, Compacted):
                    known_upto = max(known_upto, item.index)
                else:
                    assert due <= set(in_hand), f"{item.index} comes, and {due} never did"
                    in_hand.append(item.index)
                before = item.index
            if wanted in in_hand or known_upto >= wanted:  # no more items follow
                dealt_with.update(in_hand)
                break
        if rng.random() < 0.5:
            found.close()
        if rng.random() < 0.2:
            cluster.base = max(cluster.base, rng.randrange(last_index))


def test_closed_feed_returns_no_items() -> None:
    cluster = Cluster(random.Random(1), 50)
    cluster.fails = 0.0
    found = cluster.open()
    next(found)
    found.close()
    assert list(found) == []


@pytest.mark.parametrize("name", ["", "index"])
def test_feed_returns_available_items_even_if_its_time_is_up_at_once(name: str) -> None:
    item = FeedItem(1, 1, LogTime(), b"", None)

    def ask(request: FeedRequest) -> FeedPage:
        return FeedPage([item][request.after :], 1, mark=request.mark)

    assert list(Feed(FeedSource(ask, lambda: False), name, after=0, timeout_seconds=0.0)) == [item]


def test_feed_notices_a_recovered_cluster() -> None:
    cluster = Cluster(random.Random(1), 50)
    cluster.fails = 0.0
    found = cluster.open()
    next(found)
    cluster.generation = 1
    with pytest.raises(FeedTaken, match="recovered or restored"):
        list(found)


def test_feed_marks_survive_restarts_and_belong_to_their_cluster() -> None:
    marks = FeedMarks()
    opened = marks.take(pb.FeedMark(name="a", reader=1, index=5, opens=True), LAST_INDEX, RULES[-1])
    assert isinstance(opened, pb.FeedMark) and opened.index == 5
    assert isinstance(marks.take(pb.FeedMark(name="a", reader=2, index=9), LAST_INDEX, RULES[-1]), FeedTaken)
    assert isinstance(marks.take(pb.FeedMark(name="b", reader=1, index=9), LAST_INDEX, RULES[-1]), FeedTaken)
    marks.take(pb.FeedMark(name="a", reader=1, index=9), LAST_INDEX, RULES[-1])
    # This mark arrives late, and must not move the position back.
    marks.take(pb.FeedMark(name="a", reader=1, index=7), LAST_INDEX, RULES[-1])
    marks.take(pb.FeedMark(name="a", store_id="s", reader=3, opens=True), LAST_INDEX, RULES[-1])
    again = FeedMarks(marks.records)
    assert [(mark.store_id, mark.index) for mark in again.records] == [("", 9), ("s", 0)]
    taken_over = again.take(pb.FeedMark(name="a", reader=4, index=1, opens=True), LAST_INDEX, RULES[-1])
    assert isinstance(taken_over, pb.FeedMark) and taken_over.index == 9
    reset = again.take(pb.FeedMark(name="a", reader=5, index=1, opens=True, anew=True), LAST_INDEX, RULES[-1])
    assert isinstance(reset, pb.FeedMark) and reset.index == 1
    again.clear()
    assert not again
