"""Maps cache keys to the hash buckets in which the replicated state records their deletion. A node uses that record to
drop an outdated fill: the write of a key that was deleted after the writer had found it missing.

The buckets decide what an entry does, so they may change only with a feature level. See docs/internals/hazards.md, rule
38.
"""

from __future__ import annotations

from zlib import crc32

KEY_BUCKETS = 4096
CACHE_BUCKETS = 1024
"""Whole caches have buckets of their own. Otherwise one key that is often deleted could stop all fills of a cache."""


def bucket_of_key(name: str, key: str) -> int:
    return _stable_hash(f"{name}\0{key}") % KEY_BUCKETS


def bucket_of_cache(name: str) -> int:
    return KEY_BUCKETS + _stable_hash(name) % CACHE_BUCKETS


def _stable_hash(text: str) -> int:
    return crc32(text.encode(errors="surrogatepass"))
