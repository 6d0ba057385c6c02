"""Feed: what a consumer goes through."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Iterator
from types import TracebackType
from typing import Self

from geraft.calls.requests import check_index
from geraft.common.logs import Logger
from geraft.errors import FeedTaken, NothingHappened, OutcomeUnknown
from geraft.feeds.items import Ask, Compacted, FeedItem, Page, Source
from geraft.names import check_id
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, check_timeout

log = Logger(__name__)

PAGE_BYTES = 1024 * 1024
"""So much of commands is fetched at a time."""
POLL_SECONDS = 1.0
"""What a node may take to answer that there is nothing new. Then it is asked again, unless the feed was closed."""
SAVE_SECONDS = 1.0
"""How often the position is written at most."""
RETRY_SECONDS = 0.05
RETRY_SECONDS_MAX = 1.0
"""Between two attempts to ask a node that can't answer now: from, doubling, to."""


class Feed(Iterator[FeedItem | Compacted]):
    """Every command that was committed and applied, in order, and for ever on: the node's `feed` makes it.

        for item in node.feed("search"):
            index.add(item)

    Who asks for the next item has dealt with those before: from there the feed goes on after a crash, of the consumer
    or of the node, at another leader, or in another process. Its position is written once a second, so what was dealt
    with last may come again: each item comes at least once, in order. `acknowledge` writes the position at once.

    One consumer at a time: who opens a feed takes it over, and the one before gets FeedTaken within a second of work.
    It waits for more, and ends within a second after the node was stopped, or `close` called from whatever thread.
    Nobody waits for it: neither the app nor the cluster. For one thread or greenlet at a time.

    A feed without a name begins with what is applied after it was made. Nobody keeps its position, nor the log for it.
    """

    def __init__(
        self,
        source: Source,
        name: str,
        *,
        after: int | None = None,
        new_after: int = 0,
        shared: bool = False,
        timeout_seconds: float | None = None,
        acts: bool = False,
    ) -> None:
        """source: who is asked. The rest is as in RaftNode.feed."""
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
        self._read_upto = 0  # what was fetched
        self._given: FeedItem | Compacted | None = None  # last, and not dealt with yet
        self._done_upto = 0  # what was dealt with
        self._saved_at = 0.0
        self._worth_saving = False  # as something was dealt with since, and not only passed
        if not name:
            self._reader = 1
            self._read_upto = self._done_upto = source.ask(Ask()).upto if after is None else after

    def __repr__(self) -> str:
        return f"<Feed {self.name!r} after {self._done_upto}>"

    @property
    def position(self) -> int:
        """Everything up to this entry has been dealt with."""
        return self._done_upto

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> FeedItem | Compacted:
        self._deal_with_given()
        if self._closed or (not self._page and not self._fetch()):
            raise StopIteration
        self._given = item = self._page.popleft()
        return item

    def batches(self, items_max: int = 1000) -> Iterator[list[FeedItem | Compacted]]:
        """What is there, at most so many items at a time: for who writes them in one transaction.

        Who asks for the next list has dealt with the one before. A Compacted comes alone.
        """
        page = self._page
        while True:
            self._deal_with_given()
            if self._closed or (not page and not self._fetch()):
                return
            if len(page) <= items_max:
                batch = [*page]
                page.clear()
            else:
                batch = [page.popleft() for _ in range(items_max)]
            self._given = batch[-1]
            yield batch

    def acknowledge(self, timeout_seconds: float = 5.0) -> None:
        """Write down at once that all that was given so far is dealt with; blocks until that is committed.

        Raises FeedTaken, NothingHappened errors, and OutcomeUnknown: then the last items may come again.
        """
        self._deal_with_given()
        if self._reader and self._worth_saving:
            self._save(timeout_seconds)

    def close(self) -> None:
        """End it, also for who waits in it, and write down what was dealt with. Blocks for a second at most."""
        if self._closed:
            return
        self._closed = True
        if self._reader and self._worth_saving and not self._source.is_over():
            try:
                self._save(SAVE_SECONDS)
            except Exception:
                pass  # what was dealt with last comes again

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    # Fetching

    def _deal_with_given(self) -> None:
        given = self._given
        if given is None:
            return
        self._given = None
        self._worth_saving = bool(self.name)
        if isinstance(given, Compacted):
            self._read_upto = max(self._read_upto, given.index)  # the consumer may have read a newer snapshot
        self._done_upto = self._read_upto if not self._page else given.index

    def _fetch(self) -> bool:
        """Wait for the next page; False if the feed has ended."""
        seconds = self._timeout_seconds
        deadline = None if seconds is None else monotonic() + seconds
        pause_seconds = RETRY_SECONDS
        while not (self._closed or self._source.is_over()):
            left_seconds = POLL_SECONDS if deadline is None else deadline - monotonic()
            if left_seconds < 0:
                return False
            try:
                if not self._reader:
                    self._open()
                    if seconds is not None:  # from now on something may come
                        deadline, left_seconds = monotonic() + seconds, seconds
                page = self._source.ask(self._next_ask(left_seconds))
            except (NothingHappened, OutcomeUnknown) as error:
                if not self._reader and deadline is not None and monotonic() > deadline:
                    raise  # nobody has told yet whether there is something
                Waiter().wait(min(pause_seconds, left_seconds))
                if pause_seconds < RETRY_SECONDS_MAX <= 2 * pause_seconds:
                    log.warning("the feed %s waits, as nobody can be asked: %s", self.name, error)
                pause_seconds = min(2 * pause_seconds, RETRY_SECONDS_MAX)
                continue
            pause_seconds = RETRY_SECONDS
            if self._take(page):
                return True
        return False

    def _next_ask(self, left_seconds: float) -> Ask:
        wait_seconds = min(POLL_SECONDS, max(left_seconds, 0.0))
        mark = None
        if self._worth_saving:
            due_seconds = self._saved_at + SAVE_SECONDS - monotonic()
            if due_seconds <= 0:
                mark = self._mark()
                self._saved_at = monotonic()  # tried; without a leader not more often either
            else:
                wait_seconds = min(wait_seconds, due_seconds)  # then it is written, though nothing new has come
        return Ask(mark, self._of_node, self._read_upto, PAGE_BYTES, wait_seconds, acts=self._acts)

    def _take(self, page: Page) -> bool:
        """Whether there is something for the consumer."""
        if page.generation > self._generation >= 0:
            raise FeedTaken(f"the cluster of the feed {self.name!r} was made anew: open it again, and begin anew")
        self._generation = page.generation
        if page.mark is not None:
            self._worth_saving = False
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
        """Take the feed over, and learn how far it is."""
        anew = self._after is not None
        reader = secrets.randbits(63) + 1
        begins_after = self._new_after if self._after is None else self._after
        mark = pb.FeedMark(name=self.name, reader=reader, index=begins_after, opens=True, anew=anew)
        answer = self._source.ask(Ask(mark, self._of_node)).mark
        assert answer is not None, "a mark is answered with how it stands"
        self._reader = reader
        self._read_upto = self._done_upto = answer.index

    def _save(self, timeout_seconds: float) -> None:
        self._source.ask(Ask(self._mark(), self._of_node, wait_seconds=timeout_seconds))
        self._saved_at = monotonic()
        self._worth_saving = False


def dropping(name: str, *, of_node: bool, timeout_seconds: float, store_id: str = "") -> Ask:
    """What has a node forget the feed, for which it keeps the log."""
    mark = pb.FeedMark(name=check_id(name, "the name of a feed"), store_id=store_id)
    return Ask(mark, of_node, wait_seconds=timeout_seconds)
