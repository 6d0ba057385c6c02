"""Reading of many keys of the key-value store in pages that are limited in keys and bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from geraft.kv.commands import Readable, decode_page, list_pairs

if TYPE_CHECKING:
    from geraft.calls.requests import Consistency

PAGE_KEYS = 1000
PAGE_BYTES = 1024 * 1024


class PairPage(NamedTuple):
    """One page of keys with their values, and the key after which the next page begins. That key is None on the last
    page."""

    pairs: list[tuple[str, bytes]]
    next: str | None


def read_page(
    read: Callable[[bytes], bytes], prefix: str = "", after: str | None = None, limit: int = PAGE_KEYS
) -> PairPage:
    """Return one page of the keys with the prefix that follow `after`, with their values.

    read: a function that sends a query to the store, such as Client.read.
    limit: the maximum number of keys. The page has fewer keys if their values are large.
    """
    pairs, is_more = decode_page(read(list_pairs(prefix, limit, after, bytes_max=PAGE_BYTES)))
    return PairPage(pairs, pairs[-1][0] if is_more else None)


def read_pairs(
    cluster: Readable,
    prefix: str = "",
    *,
    after: str | None = None,
    limit: int = 0,
    consistency: Consistency | Literal["linearizable", "lease", "stale"] | None = None,
    **options: Any,
) -> Iterator[tuple[str, bytes]]:
    """Iterate over all key-value pairs whose keys start with `prefix`, in sorted order. This works for any number of
    keys.

        for key, value in read_pairs(client, "users/"): ...

    A key that exists during the whole iteration is returned exactly once. Keys that are added or deleted meanwhile may
    or may not be returned.

    cluster: a node or client.
    after: the key after which the iteration begins.
    limit: the maximum number of keys; 0 for all.
    consistency, options: keyword arguments of Client.read(), which apply to each query.
    """
    if consistency is not None:
        options["consistency"] = consistency
    read = partial(cluster.read, **options)
    count = 0
    while True:
        pairs, next = read_page(read, prefix, after, min(limit - count, PAGE_KEYS) if limit else PAGE_KEYS)
        yield from pairs
        count += len(pairs)
        if next is None or count == limit:
            return
        after = next
