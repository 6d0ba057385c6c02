"""NodeFeeds: what a node does for the consumers of feeds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

from geraft.calls.requests import Call, CallKind, SessionWrite
from geraft.errors import FeedTaken, NothingHappened, OutcomeUnknown, SnapshotFailed, StorageError
from geraft.feeds.items import Ask, Compacted, Page
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.node_components import Parts
from geraft.runtime.status import FeedStatus
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter

MARK_SECONDS = 5.0
"""What opening a feed may take at a time: the consumer asks again."""
SAVE_SECONDS = 0.5
"""What writing a position may hold up the entries behind it."""
LOOK_SECONDS = 0.02
"""How often to look for entries that are applied, and not on our own disk yet."""


class NodeFeeds:
    """Answers who reads feeds: on his thread, or greenlet, as the disk and the cluster may take their time.

    put: hands a call to the node. check: raises NodeStopped unless the node runs.
    """

    def __init__(self, parts: Parts, put: Callable[[Waiter], None], check: Callable[[], None]) -> None:
        self._parts = parts
        self._put = put
        self._check = check

    def answer(self, ask: Ask) -> Page:
        """What feeds.items.Source promises of ask_feed. A position that can't be written now holds up no entries."""
        self._check()
        applier = self._parts.applier
        if not ask.bytes_max:
            return Page((), applier.done_index, mark=self._write(ask, ask.wait_seconds or MARK_SECONDS))
        mark = None
        if ask.mark is not None:
            try:
                mark = self._write(ask, SAVE_SECONDS)
            except FeedTaken:
                raise
            except (NothingHappened, OutcomeUnknown):
                pass  # it is asked for again
        page = self._parts.judge.visible(self._read(ask), ask.client)
        return page._replace(mark=mark, generation=applier.sessions.time.generation)

    def _write(self, ask: Ask, timeout_seconds: float) -> pb.FeedMark | None:
        if ask.mark is None:
            return None
        mark = pb.FeedMark()
        mark.CopyFrom(ask.mark)
        if ask.of_node:
            mark.store_id = self._parts.identity.store_id
        deadline = monotonic() + timeout_seconds
        call = Call(CallKind.MARK_FEED, mark.SerializeToString(), deadline=deadline, session=SessionWrite(0, 0, 0))
        self._put(call)
        sentence = f"the mark of the feed {mark.name!r} was not written within {timeout_seconds} s; it may still be"
        return pb.FeedMark.FromString(call.result(timeout_seconds, lambda: OutcomeUnknown(sentence)))

    def _read(self, ask: Ask) -> Page:
        """Wait until there is something, but no longer than the consumer wants to."""
        applier = self._parts.applier
        deadline = monotonic() + ask.wait_seconds
        after = ask.after
        while True:
            news = applier.recent.waiter()  # before the look, or what comes just after it would be missed
            try:
                page = self._look(after, ask.bytes_max, ask.acts)
                if page.items:
                    return page
                if page.compacted is not None:
                    return page._replace(compacted=Compacted(page.compacted.index, self._read_snapshot))
                left_seconds = deadline - monotonic()
                if left_seconds <= 0:
                    return page
                if page.upto == after:
                    is_late = applier.applied_index > after
                    news.wait(min(left_seconds, LOOK_SECONDS) if is_late else left_seconds)
                after = page.upto
            finally:
                applier.recent.leave(news)
            self._check()

    def _look(self, after: int, bytes_max: int, acts: bool) -> Page:
        try:
            return self._parts.applied_log.read(after, bytes_max, acts=acts)
        except StorageError:
            self._check()  # a store that is closed raises, too
            raise

    def _read_snapshot(self) -> tuple[int, Iterator[bytes]]:
        """The newest one that can be read: its index, and its bytes."""
        manager = self._parts.snapshot_manager
        stack = ExitStack()
        newest = manager.newest
        try:
            if newest is None:
                raise KeyError
            snapshot, chunks = stack.enter_context(manager.reading(newest.last_entry))
        except KeyError:
            raise SnapshotFailed("the snapshot gives way to a newer one just now: ask again") from None

        def read() -> Iterator[bytes]:
            with stack:
                yield from chunks

        return snapshot.index, read()


def feed_statuses(parts: Parts) -> tuple[FeedStatus, ...]:
    """All feeds that the node knows of. Any thread."""
    raft, identity = parts.raft, parts.identity
    nodes = {store_id: id for id, store_id in raft.store_ids.copy().items()}
    nodes |= {member.store_id: member.id for member in raft.configuration.members.values()}
    nodes |= {identity.store_id: identity.node_id, "": ""}
    applied_index = parts.applier.applied_index
    return tuple(
        FeedStatus(
            name=mark.name,
            node_id=nodes.get(mark.store_id, ""),
            store_id=mark.store_id,
            index=mark.index,
            lag_entries=max(applied_index - mark.index, 0),
        )
        for mark in parts.applier.sessions.feeds.records
    )
