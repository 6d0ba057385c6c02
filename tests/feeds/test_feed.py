"""A feed returns every applied command in order, continues at the position of its consumer, and ends when closed."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from feed_nodes import Consumer, Words, cluster, in_order, single, taken, words

from geraft import Client, Config, MemoryRepository, MemoryStorage, RaftHost, SqliteStorage, to_raft_app
from geraft.errors import ConfigError, FeedTaken, Refused
from geraft.feeds import Compacted, FeedItem
from geraft.runtime.reads import recent_entries as recent
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.idle import wait_until_idle


@pytest.fixture
def close_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `close` wait until the position is written. It gives up after SAVE_SECONDS."""
    monkeypatch.setattr("geraft.feeds.feed.SAVE_SECONDS", 60.0)


def test_feed_returns_every_command_with_its_result() -> None:
    with single() as node, node.feed("index") as feed:
        consumer = Consumer(feed)
        node.apply(b"before")  # results of commands are kept once a feed has been read
        wait_until("the feed is read", lambda: len(consumer.items) == 1)
        node.apply(b"one")
        with pytest.raises(Refused):
            node.apply(b"no")
        with node.session() as session:
            session.apply(b"two")
            with pytest.raises(Refused):
                session.apply(b"nothing")
        wait_until("all have come", lambda: len(consumer.items) == 5)
        _, first, refused, second, refused_in_session = consumer.items
        assert isinstance(first, FeedItem) and first.command == b"one" and first.result == b"ONE"
        assert isinstance(second, FeedItem) and second.command == b"two" and second.result == b"TWO"
        assert abs(first.time.wall_seconds - time.time()) < 60 and first.term == node.status().term
        for item in (refused, refused_in_session):
            assert isinstance(item, FeedItem) and isinstance(item.result, Refused) and str(item.result) == "it says no"
        assert in_order(consumer.items)


def test_new_feed_starts_with_the_first_command_without_old_results() -> None:
    with single() as node:
        for word in words(3):
            node.apply(word)
        with node.feed("index") as feed:
            items = taken(feed, 3)
        assert [item.command for item in items] == words(3)
        assert [item.result for item in items] == [None] * 3
        with node.feed("late", new_after=items[1].index) as feed:
            assert [item.command for item in taken(feed, 1)] == words(1, 2)


@pytest.mark.usefixtures("close_waits")
def test_feed_continues_at_the_position_of_its_consumer(tmp_path: Path) -> None:
    path, (address,) = tmp_path / "log.db", free_addresses(1)
    with single(SqliteStorage(path), address=address) as node:
        for word in words(10):
            node.apply(word)
        with node.feed("index") as feed:
            taken(feed, 4)  # the last item is not confirmed
        with node.feed("index") as feed:
            assert [item.command for item in taken(feed, 3)] == words(3, 3)
            feed.acknowledge()
    with single(SqliteStorage(path), address=address) as node:
        with node.feed("index") as feed:
            items = taken(feed, 4)
            assert [item.command for item in items] == words(4, 6)
            assert [item.result for item in items] == [None] * 4, "a snapshot has taken their place"
        (status,) = node.status().feeds
        assert (status.name, status.node_id) == ("index", "n1") and status.index >= items[2].index
        with node.feed("index", after=items[0].index) as feed:
            assert [item.command for item in taken(feed, 1)] == words(1, 7)
        node.drop_feed("index")
        assert node.status().feeds == ()
        assert [item.command for item in taken(node.feed("index"), 1)] == words(1)


@pytest.mark.usefixtures("close_waits")
def test_feed_returns_batches() -> None:
    with single() as node:
        for word in words(10):
            node.apply(word)
        wait_until_idle(node)
        with node.feed("index", timeout_seconds=0.2) as feed:
            found = [[item.index for item in batch] for batch in feed.batches(4)]
        assert [len(batch) for batch in found] == [4, 4, 2]
        with node.feed("index", timeout_seconds=0.2) as feed:
            assert list(feed) == []


def test_lagging_feed_reads_from_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "RECENT_BYTES_MAX", 500)  # a few entries
    with single() as node, node.feed("index", timeout_seconds=0.2) as feed:
        assert list(feed) == []
        for word in words(50):
            node.apply(word)
        wait_until_idle(node)
        items = taken(feed, 50)
        assert [item.command for item in items] == words(50)
        assert items[0].result is None and items[-1].result == b"WORD49"


@pytest.mark.slow
def test_feed_ends_when_it_is_closed_or_the_node_stops() -> None:
    with single() as node:
        closed, stopped = Consumer(node.feed("one")), Consumer(node.feed("two"))
        wait_until("both are open", lambda: len(node.status().feeds) == 2)
        closed.feed.close()
        closed.join(20)
        assert not closed.is_alive() and stopped.is_alive()
    stopped.join(20)
    assert not stopped.is_alive()
    assert closed.error is stopped.error is None


def test_new_consumer_takes_the_feed_over() -> None:
    with single() as node:
        before = Consumer(node.feed("index"))
        wait_until("it is open", lambda: node.status().feeds)
        after = Consumer(node.feed("index"))

        def goes_on() -> bool:
            node.apply(b"one")  # the earlier feed may still have received the first
            return bool(after.commands)

        wait_until("the later one goes on", goes_on)

        def is_notified() -> bool:
            node.apply(b"more")  # an idle consumer needs no notification
            return before.error is not None

        wait_until("the earlier one gets the error", is_notified)
        assert isinstance(before.error, FeedTaken) and after.error is None


def test_unnamed_feed_starts_at_the_end_and_stores_no_position() -> None:
    with single() as node:
        node.apply(b"before")
        found = node.feed()
        node.apply(b"after")
        assert [item.command for item in taken(found, 1)] == [b"after"]
        assert [item.command for item in taken(node.feed(after=0), 2)] == [b"before", b"after"]
        with Client(node.address) as client:
            outside = client.feed(timeout_seconds=60.0)
            node.apply(b"last")
            assert [item.command for item in taken(outside, 1)] == [b"last"]
        assert node.status().feeds == ()


def test_invalid_feed_arguments_are_refused_at_once() -> None:
    node = single()
    for name in ("two words", 3):
        with pytest.raises(ConfigError):
            node.feed(name)  # type: ignore[arg-type]
    with pytest.raises(ConfigError):
        node.feed("index", after=-1)


@pytest.mark.slow
def test_log_is_kept_for_lagging_feeds_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "RECENT_BYTES_MAX", 1)  # so that the feed reads from the store, not from memory
    config = Config(trailing_entries=0, compaction_log_bytes=0)
    with single(config=config) as node:
        feed = node.feed("index")
        node.apply(b"first")
        assert [item.command for item in taken(feed, 1)] == [b"first"]

        def cut() -> int:
            """Make two snapshots, so that the log may be cut, and return its base afterwards."""
            for word in words(2):
                node.apply(word)
                node.take_snapshot()
            wait_until_idle(node)
            return node.status().log_base_index

        base = cut()
        assert base <= feed.position, "nothing is gone that the consumer needs"
        node.tune(feed_log_bytes_max=0)
        node.apply(b"more")
        wait_until("the log is cut", lambda: cut() > feed.position + 2)
        late = next(feed)  # fetched before the log was cut
        while isinstance(late, FeedItem):
            late = next(feed)
        assert isinstance(late, Compacted)
        state = b"".join(late.snapshot())
        assert state == node.read(b"")
        node.apply(b"last")
        assert [item.command for item in taken(feed, 1)] == [b"last"]


@pytest.mark.usefixtures("close_waits")
def test_shared_feed_continues_on_other_nodes_and_clients() -> None:
    with cluster(3) as nodes:
        for word in words(6):
            nodes[0].apply(word)
        with Client([node.address for node in nodes]) as client:
            with client.feed("shared") as feed:
                assert [item.command for item in taken(feed, 3)] == words(3)
            with nodes[1].feed("shared", shared=True) as feed:
                assert [item.command for item in taken(feed, 2)] == words(2, 2)
            with client.feed("shared") as feed:
                assert [item.command for item in taken(feed, 2)] == words(2, 3)
            with nodes[2].feed("shared") as feed:  # each node has its own position
                assert [item.command for item in taken(feed, 1)] == words(1)
            with (
                Client([node.address for node in nodes], read_from="any") as sparing,
                sparing.feed("shared", after=0) as feed,
            ):
                assert [item.command for item in taken(feed, 6)] == words(6)
            feeds = client.status().feeds
            assert [(feed.name, feed.node_id) for feed in feeds] == [("shared", ""), ("shared", "n3")]
            client.drop_feed("shared")
            client.drop_feed("shared", store_id=feeds[1].store_id)
            leader_address = wait_until("a leader is known", lambda: client.cluster_info().leader_address)
            assert client.status(leader_address).feeds == ()


def test_each_group_of_a_host_has_its_own_feeds() -> None:
    (address,) = free_addresses(1)
    with RaftHost(address, quiesce_after_seconds=0.2) as host:
        nodes = [
            host.node(
                name, to_raft_app(Words(), MemoryRepository()), MemoryStorage(), id="n1", bootstrap={"n1": address}
            )
            for name in ("a", "b")
        ]
        for node in nodes:
            node.start()
            node.apply(node.group.encode(), timeout_seconds=30.0)
        assert [taken(node.feed("index"), 1)[0].command for node in nodes] == [b"a", b"b"]
        consumer = Consumer(nodes[0].feed("idle"))
        wait_until("it has come to the end", lambda: consumer.items)
        wait_until("the group quiesces though somebody reads", lambda: "quiescent" in nodes[0].status().explanation)
        nodes[0].apply(b"more", timeout_seconds=30.0)
        wait_until("it gets what comes then", lambda: consumer.commands == [b"a", b"more"])
        with Client(address, group="b") as client, client.feed("outside") as feed:
            assert taken(feed, 1)[0].command == b"b"
