"""Feed: an iterator over all committed and applied commands."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Iterator
from itertools import islice
from types import TracebackType
from typing import Self

from geraft.calls.requests import check_index
from geraft.common.logs import Logger
from geraft.common.time_limits import CALL_SECONDS, call_limit
from geraft.errors import FeedTaken, NodeForked, NothingHappened, OutcomeUnknown
from geraft.feeds.items import Compacted, FeedItem, FeedPage, FeedRequest, FeedSource
from geraft.names import check_id
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, check_timeout

log = Logger(__name__)

PAGE_BYTES = 1024 * 1024
"""How many bytes of commands are fetched at a time."""
POLL_SECONDS = 1.0
"""How long a node may wait for new entries before it answers. Then it is asked again, unless the feed was closed."""
SAVE_SECONDS = 1.0
"""Minimum time between two writes of the position."""
RETRY_SECONDS = 0.05
RETRY_SECONDS_MAX = 1.0
"""Shortest and longest pause between two attempts while no node answers. The pause doubles with each attempt."""


class Feed(Iterator[FeedItem | Compacted]):
    """An endless iterator over all committed and applied commands, in order. Created by the `feed` method of a node or
    client.

        for item in node.feed("search"):
            index.add(item)

    When you ask for the next item, the earlier items count as processed. The cluster stores this position, and the feed
    resumes there after a crash of your program or the node, after a change of leader, or in another process. The
    position is saved only once a second, so a resumed feed may repeat the last items. Items arrive in order, and at
    least once. Call acknowledge() to save the position immediately.

    A write appears only once in a feed, even if a client has retried it with exactly_once.

    Only one consumer can read a feed at a time. When a second consumer opens the same feed, it replaces the first. The
    previous consumer gets FeedTaken within a second, if it keeps iterating. The iteration ends within a second after
    the node was stopped, or `close` was called in any thread. A slow consumer delays neither the state machine nor the
    cluster. Use a Feed in one thread or greenlet at a time.

    A feed without a name starts with the commands applied after its creation. The cluster does not store its position,
    and keeps no log entries for it.

    If a node's data is deleted, the feeds that belong to that node start again from the beginning. The feed of a Client
    omits commands for keys that the client may not read.
    """

    def __init__(
        self,
        source: FeedSource,
        name: str,
        *,
        after: int | None = None,
        new_after: int = 0,
        shared: bool = False,
        timeout_seconds: float | None = None,
        acts: bool = False,
    ) -> None:
        """Create a feed that gets its items from `source`, a node or client. See RaftNode.feed() for the other
        arguments."""
        self._acts = acts
        self.name = check_id(name, "the name of a feed") if name else ""
        check_index(new_after if after is None else after, "after")
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
        self._source = source
        self._after = after
        self._new_after = new_after
        self._of_node = not shared
        self._timeout_seconds = timeout_seconds
        self._reader = 0  # until it is open
        self._generation = -1  # of the cluster, once it is known
        self._closed = False
        self._page: deque[FeedItem | Compacted] = deque()
        self._read_upto = 0  # fetched from the node
        self._given: FeedItem | Compacted | None = None  # the last item or the last of a batch, not confirmed yet
        self._done_upto = 0  # confirmed by the consumer
        self._saved_at = 0.0
        self._has_unsaved_position = False  # an item was processed since the last write
        if not name:
            self._reader = 1
            self._read_upto = self._done_upto = source.ask(FeedRequest()).upto if after is None else after

    def __repr__(self) -> str:
        return f"<Feed {self.name!r} after {self._done_upto}>"

    @property
    def position(self) -> int:
        """The log index up to which the consumer has processed all entries."""
        return self._done_upto

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> FeedItem | Compacted:
        self._mark_given_done()
        if self._closed or (not self._page and not self._fetch()):
            raise StopIteration
        # Signal handlers run after a call. There is no call up to the return, so a handler that raises loses no item.
        item = self._page[0]
        del self._page[0]
        self._given = item
        return item

    def batches(self, items_max: int = 1000) -> Iterator[list[FeedItem | Compacted]]:
        """Iterate over the available items in lists of at most items_max items. For example, you can then write each
        list in one transaction.

        When you ask for the next list, the previous list counts as processed. A Compacted item, which reports missed
        entries, is always the only item in its list.
        """
        page = self._page
        while True:
            self._mark_given_done()
            if self._closed or (not page and not self._fetch()):
                return
            size = len(page)
            batch = [*islice(page, items_max)]
            try:
                for _ in batch:
                    del page[0]
                self._given = batch[-1]
            except BaseException:  # raised by a signal handler: the consumer did not get the items
                page.extendleft(reversed(batch[: size - len(page)]))
                raise
            yield batch

    def acknowledge(self, timeout_seconds: float = CALL_SECONDS) -> None:
        """Mark all items returned so far as processed, and block until the cluster has saved the feed's position.

        Raises FeedTaken, OutcomeUnknown and NothingHappened errors. After an error the last items may be delivered
        again.
        """
        self._mark_given_done()
        if self._reader and self._has_unsaved_position:
            self._save(call_limit(timeout_seconds))

    def close(self) -> None:
        """End the iteration, and store the feed's position. Blocks for at most a second.

        A thread that is waiting for the next item stops waiting.
        """
        if self._closed:
            return
        self._closed = True
        if self._reader and self._has_unsaved_position and not self._source.is_over():
            try:
                self._save(SAVE_SECONDS)
            except Exception:
                pass  # the last items will be repeated

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    # Fetching

    def _mark_given_done(self) -> None:
        given = self._given
        if given is None:
            return
        self._given = None
        self._has_unsaved_position = bool(self.name)
        if isinstance(given, Compacted):
            self._read_upto = max(self._read_upto, given.index)  # the consumer may have read a newer snapshot
        self._done_upto = self._read_upto if not self._page else given.index

    def _fetch(self) -> bool:
        """Wait for the next page; return False if the feed has ended."""
        seconds = self._timeout_seconds
        deadline = None if seconds is None else monotonic() + seconds
        pause_seconds = RETRY_SECONDS
        has_asked = False
        while not (self._closed or self._source.is_over()):
            left_seconds = POLL_SECONDS if deadline is None else max(deadline - monotonic(), 0.0)
            if has_asked and not left_seconds:  # only a node can tell that there is no item
                return False
            has_asked = True
            try:
                if not self._reader:
                    self._open()
                    if seconds is not None:  # items can arrive from now on
                        deadline, left_seconds = monotonic() + seconds, seconds
                page = self._source.ask(self._next_ask(left_seconds))
            except NodeForked:
                raise  # a NothingHappened that would recur at each attempt
            except (NothingHappened, OutcomeUnknown) as error:
                if not self._reader and deadline is not None and monotonic() > deadline:
                    raise  # no node has answered yet whether there are items
                Waiter().wait(min(pause_seconds, left_seconds))
                if pause_seconds < RETRY_SECONDS_MAX <= 2 * pause_seconds:
                    log.warning("the feed %s waits, as no node answers: %s", self.name, error)
                pause_seconds = min(2 * pause_seconds, RETRY_SECONDS_MAX)
                continue
            pause_seconds = RETRY_SECONDS
            if self._take(page):
                return True
        return False

    def _next_ask(self, left_seconds: float) -> FeedRequest:
        wait_seconds = min(POLL_SECONDS, left_seconds)
        mark = None
        if self._has_unsaved_position:
            due_seconds = self._saved_at + SAVE_SECONDS - monotonic()
            if due_seconds <= 0:
                mark = self._mark()
                self._saved_at = monotonic()  # set before the attempt, as without a leader it may fail
            else:
                wait_seconds = min(wait_seconds, due_seconds)  # wake up to write the position, even without new items
        return FeedRequest(mark, self._of_node, self._read_upto, PAGE_BYTES, wait_seconds, acts=self._acts)

    def _take(self, page: FeedPage) -> bool:
        """Process a page; return whether it has items for the consumer."""
        if page.generation > self._generation >= 0:
            raise FeedTaken(
                f"the cluster of the feed {self.name!r} was recovered or restored: open the feed again, which starts"
                " from the beginning"
            )
        self._generation = page.generation
        if page.mark is not None:
            self._has_unsaved_position = False
        if page.compacted is not None:
            self._read_upto = page.compacted.index
            self._page.append(page.compacted)
            return True
        self._read_upto = max(self._read_upto, page.upto)
        if not page.items:
            self._done_upto = self._read_upto
        self._page.extend(page.items)
        return bool(page.items)

    # The position

    def _mark(self) -> pb.FeedMark:
        return pb.FeedMark(name=self.name, reader=self._reader, index=self._done_upto)

    def _open(self) -> None:
        """Take the feed over, and read its position."""
        resets_position = self._after is not None
        reader = secrets.randbits(63) + 1
        begins_after = self._new_after if self._after is None else self._after
        mark = pb.FeedMark(name=self.name, reader=reader, index=begins_after, opens=True, anew=resets_position)
        answer = self._source.ask(FeedRequest(mark, self._of_node)).mark
        assert answer is not None, "a mark is answered with how it stands"
        self._reader = reader
        self._read_upto = self._done_upto = answer.index

    def _save(self, timeout_seconds: float) -> None:
        self._source.ask(FeedRequest(self._mark(), self._of_node, wait_seconds=timeout_seconds))
        self._saved_at = monotonic()
        self._has_unsaved_position = False


def drop_request(name: str, *, of_node: bool, timeout_seconds: float, store_id: str = "") -> FeedRequest:
    """Return the request that deletes a feed, so that the node no longer keeps the log for it."""
    mark = pb.FeedMark(name=check_id(name, "the name of a feed"), store_id=store_id)
    return FeedRequest(mark, of_node, wait_seconds=timeout_seconds)
