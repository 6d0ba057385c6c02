"""NodeMethods: feeds and other methods that RaftNode and OpenedNode have in common."""

from __future__ import annotations

from abc import abstractmethod
from types import TracebackType

from geraft.calls.membership import MembershipMethods
from geraft.feeds.feed import Feed, drop_request
from geraft.feeds.items import FeedPage, FeedRequest, FeedSource
from geraft.threads.per_process import ProcessBound
from geraft.threads.waiters import check_timeout


class NodeMethods(MembershipMethods, ProcessBound):
    """Methods that do the same on a RaftNode and on an OpenedNode."""

    @abstractmethod
    def stop(self, timeout_seconds: float | None = None) -> None:
        """Stop the node, or the use of it."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    # Feeds

    def feed(
        self,
        name: str = "",
        *,
        after: int | None = None,
        new_after: int = 0,
        shared: bool = False,
        timeout_seconds: float | None = None,
        acts: bool = False,
    ) -> Feed:
        """Iterate over all committed and applied commands in order, without end: for item in node.feed("search").

        name: under which the cluster stores the position of the consumer, so that the next one continues there. Without
        a name the feed begins with the next command and stores nothing, as for a cache in memory.
        shared: one position for the whole cluster, for a consumer that may run anywhere. By default each node has its
        own, for example for a search index beside it.
        new_after: a new feed begins after this entry, by default at the first.
        after: begin after this entry and ignore the stored position, for a consumer that stores its position itself.
        timeout_seconds: end after this time without an item; None: never.
        acts: include actions of admins, each as an AdminAct.

        On an OpenedNode the feed continues when another process takes the node over.

        The log is kept for lagging consumers up to Config.feed_log_bytes_max. A consumer that lags by more gets a
        Compacted. See Feed and docs/feeds.md.
        """
        return Feed(
            FeedSource(self.ask_feed, self._has_ended),
            name,
            after=after,
            new_after=new_after,
            shared=shared,
            timeout_seconds=timeout_seconds,
            acts=acts,
        )

    def drop_feed(self, name: str, *, shared: bool = False, timeout_seconds: float = 5.0) -> None:
        """Delete the stored position of an unused feed, for which the log is kept. No error if there is none.

        A remaining consumer gets FeedTaken. Raises NothingHappened errors, and OutcomeUnknown.
        """
        check_timeout(timeout_seconds)
        self.ask_feed(drop_request(name, of_node=not shared, timeout_seconds=timeout_seconds))

    @abstractmethod
    def ask_feed(self, ask: FeedRequest) -> FeedPage:
        """Answer one request of a Feed. For internal use."""

    @abstractmethod
    def _has_ended(self) -> bool:
        """Whether the node was stopped or has failed, which ends its feeds."""
