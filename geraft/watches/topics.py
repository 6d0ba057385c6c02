"""Topics, which commands notify and callers wait for: their encoding, and the notifications of one batch of entries.

A topic can be sent to another process if it is text, or a tuple of text, bytes and integers. The second item of such a
tuple is the name of a structure. Any other hashable value works as a topic only within one process.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

KeyStart = str | bytes
"""A key or a prefix, cut to KEY_LENGTH_MAX."""

KEY_LENGTH_MAX = 96
"""Keys and prefixes are compared up to this length."""
REQUEST_BYTES_MAX = 32 * 1024
REQUEST_TOPICS_MAX = 256
"""Maximum encoded size and maximum number of the topics in one request."""
BATCH_TOPICS_MAX = 10_000
"""Maximum number of topics that are recorded for one batch of entries. A batch that notifies more topics counts as
notifying all topics."""
BATCH_KEYS_MAX = 1000
"""Maximum number of changed keys that are recorded for one batch of entries. Each further key counts as a change of
all keys of its topic."""

_ITEM_TYPES = frozenset({str, bytes, int})


@dataclass(frozen=True, slots=True)
class Prefixed:
    """A topic to wait for, limited to keys with a prefix. Notifications without a key match it too."""

    topic: Hashable
    prefix: str | bytes


def split_prefix(topic: Hashable) -> tuple[Hashable, KeyStart | None]:
    """Split a topic that may be Prefixed into the plain topic that commands notify, and the key prefix. The prefix
    is None for all keys."""
    if isinstance(topic, Prefixed):
        return topic.topic, topic.prefix[:KEY_LENGTH_MAX] or None
    return topic, None


def name_in(topic: Hashable) -> str | None:
    """Return the name of the topic's structure; None if it names none."""
    return topic[1] if type(topic) is tuple and len(topic) > 1 and type(topic[1]) is str else None


def _is_plain(topic: Any) -> bool:
    return type(topic) is str or (type(topic) is tuple and _ITEM_TYPES.issuperset(map(type, topic)))


def encode_topics(topics: Iterable[Hashable]) -> bytes:
    """Encode the topics that can be sent to another process. Raises ValueError if they don't fit into a request."""
    import msgpack  # here, as nodes and clients of other apps never need it

    pairs = [pair for pair in map(split_prefix, topics) if _is_plain(pair[0])]
    try:
        encoded: bytes = msgpack.packb(pairs)
    except OverflowError as error:
        raise ValueError(str(error)) from None
    if len(pairs) > REQUEST_TOPICS_MAX or len(encoded) > REQUEST_BYTES_MAX:
        raise ValueError(f"{len(pairs)} topics of {len(encoded)} bytes are too many for one request")
    return encoded


def decode_topics(encoded: bytes) -> tuple[tuple[Hashable, KeyStart | None], ...]:
    """Return the topics of a request with their prefixes. Raises ValueError."""
    import msgpack

    if len(encoded) > REQUEST_BYTES_MAX:
        raise ValueError(f"a request may have {REQUEST_BYTES_MAX} bytes of topics, not {len(encoded)}")
    try:
        pairs = msgpack.unpackb(encoded, use_list=False, max_array_len=REQUEST_TOPICS_MAX, max_map_len=0)
        is_valid = type(pairs) is tuple and all(
            _is_plain(topic) and (prefix is None or (type(prefix) in (str, bytes) and len(prefix) <= KEY_LENGTH_MAX))
            for topic, prefix in pairs
        )
    except ValueError, TypeError, OverflowError:
        is_valid = False
    if not is_valid:
        raise ValueError(f"the request is not a list of up to {REQUEST_TOPICS_MAX} topics")
    return tuple(pairs)


class NotifiedBatch:
    """The notifications from a batch of entries that a node has applied together.

    index: the index of the batch's last entry.
    keys: maps the hash of each notified topic to its changed keys, or to None if any key may have changed. Using hashes
    keeps the memory independent of the length of names, and a hash collision only causes a superfluous poll.
    is_complete: whether all notified topics were recorded.
    """

    __slots__ = ("_keys_count", "index", "is_complete", "keys")

    def __init__(self, index: int) -> None:
        self.index = index
        self.keys: dict[int, list[KeyStart] | None] = {}
        self.is_complete = True
        self._keys_count = 0

    def add(self, topic: Hashable, key: str | bytes | None) -> None:
        keys, hashed = self.keys, hash(topic)
        if len(keys) >= BATCH_TOPICS_MAX:
            self.is_complete = False
        elif key is None or self._keys_count >= BATCH_KEYS_MAX:
            keys[hashed] = None
        elif (changed := keys.setdefault(hashed, [])) is not None:
            changed.append(key[:KEY_LENGTH_MAX])
            self._keys_count += 1


current_batch: ContextVar[NotifiedBatch | None] = ContextVar("geraft_notified_batch", default=None)
"""The NotifiedBatch that currently collects notifications, or None.

A leader's applier sets it while callers in other processes wait. It is a context variable so that each node in a
process collects only the notifications of its own app.
"""
