"""CacheReader: reads a site's cache from the copies in this process (kept_values.py) if they are current, and otherwise
with a query to the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakValueDictionary

from geraft.frameworks.kept_values import Found, KeptValues
from geraft.storage.lease_file import LeaseFileReader
from geraft.structures import Structures
from geraft.structures.base.handle import call_store, checked_ttl
from geraft.structures.base.own_code import is_built_in
from geraft.structures.collections.cache_answer import CacheAnswer

TEXT = frozenset({str})
"""The type of the keys that this module handles. Keys of other types may equal each other, as 1 and True do."""


class CacheReader:
    """The reads of one cache, with the call options of `store`. Safe in any thread."""

    def __init__(self, store: Structures, name: str) -> None:
        self._store = store
        self._name = name
        # It loads the client, which a check of settings does not need.
        from geraft.node.sole_voter_reader import SoleVoterReader, lease_path_of

        kind = type(store)
        has_look_up = is_built_in(kind.cache_get.function)
        self._link = link = store._geraft_link_or_none() if has_look_up else None
        self._kept: KeptValues | None = None
        if link is not None and not link.reads_stale and (path := lease_path_of(node := link._shared.cluster)):
            reader = LeaseFileReader(path) if link.reads_under_lease else SoleVoterReader(node)
            # The values are freed with their last reader.
            lease_file, by_name = link.kept.setdefault(type(reader).__name__, (reader, WeakValueDictionary()))
            self._kept = by_name.setdefault(name, KeptValues(lease_file))

    def read_kept(self, keys: Sequence[Any]) -> Found | None:
        """Read the keys through the kept values, with at most one question. Return None if that is not possible now."""
        kept = self._kept
        if kept is None or not TEXT.issuperset(map(type, keys)) or (lease := kept.lease_file.read()) is None:
            return None
        found = kept.find(keys, lease)
        return kept.ask(keys, lease, self._ask) if found is None else found

    def keep_written(self, items: dict[Any, Any], ttl_seconds: float | None, write: Callable[[], object]) -> None:
        """Call `write`, which sets the items. Keep the value of a single item; several could displace each other."""
        if self._kept is not None and len(items) == 1:
            ((key, value),) = items.items()
            if type(key) in TEXT:
                self._kept.set(key, value, checked_ttl(ttl_seconds), write)
                return
        write()

    def look_up(self, keys: Sequence[Any]) -> tuple[dict[Any, Any], int] | None:
        """Return the values of the keys that exist, and the count of deletions; None if that is not possible now."""
        if (found := self.read_kept(keys)) is not None:
            return found[:2]
        if self._link is None or not TEXT.issuperset(map(type, keys)):
            return None
        answer = self._ask(keys, None)
        return answer.values, answer.deletion_count

    def _ask(self, keys: Sequence[str], since: Sequence[int] | None) -> CacheAnswer:
        return CacheAnswer._make(call_store(self._store._geraft_cache_look_up, self._name, list(keys), since))
