"""Feeds: all committed and applied commands in log order, for search indexes, caches and audits.

items  FeedItem and Compacted, which a feed returns; FeedRequest and FeedPage, which it exchanges with nodes
feed   Feed, the iterator that a consumer uses
marks  FeedMarks: the positions of the consumers, in the replicated state

Nodes serve feeds in runtime/reads/feeds.py, and keep the log for them in runtime/reads/feed_retention.py.
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.feeds.feed import Feed
    from geraft.feeds.items import AdminAct, Compacted, FeedItem

__all__ = ["AdminAct", "Compacted", "Feed", "FeedItem"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(
        globals(),
        {"geraft.feeds.feed": ["Feed"], "geraft.feeds.items": ["AdminAct", "Compacted", "FeedItem"]},
    )
