"""What was committed and applied, in order: the feeds that search indexes, caches and audits are fed from.

items   what a feed gives: FeedItem, Compacted; and how nodes are asked for it
feed    Feed, which a consumer goes through
marks   how far the consumers are, in the replicated state
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.feeds.feed import Feed
    from geraft.feeds.items import AdminAct, Compacted, FeedItem

__all__ = ["AdminAct", "Compacted", "Feed", "FeedItem"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazily

    __getattr__, __dir__ = lazily(
        globals(),
        {"geraft.feeds.feed": ["Feed"], "geraft.feeds.items": ["AdminAct", "Compacted", "FeedItem"]},
    )
