"""KeptValues: in-process copies of the values that this process has read from a replicated cache, or has just set.
While the node's read lease shows that they are current, a read needs no request to the node.

docs/internals/hazards.md, rule 37, has the argument.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from sys import getsizeof
from time import time as wall_clock
from typing import Any, NamedTuple

from geraft.objects.values import pack, unpack
from geraft.storage.lease_file import LeaseFileReader, LeaseRecord
from geraft.structures.collections.cache_answer import CacheAnswer
from geraft.threads.native import native_lock

KEPT_BYTES_MAX = 16 * 1024 * 1024
"""The memory that a process uses for the kept values of one cache."""
ITEM_BYTES_MAX = KEPT_BYTES_MAX // 16
"""A larger item is not kept, so that it does not displace many others."""
ITEM_OVERHEAD_BYTES = 320
"""The memory of an item beside the bytes of its key and value."""

Ask = Callable[[Sequence[str], Sequence[int] | None], CacheAnswer]
"""A function that makes a lease read of keys, and of the changes since a position."""
Found = tuple[dict[str, Any], int, float]
"""The values of the keys that exist, the count of deletions, and the seconds until the first of these keys expires.

Only a miss needs the count, so it may be 0 if all keys exist.
"""


class _Item(NamedTuple):
    """A kept value. Its field `packed` is None for a key that is missing."""

    packed: bytes | None
    deadline_seconds: float
    size_bytes: int


class _Validity(NamedTuple):
    """What the last answer has shown for all kept items.

    run, last_index: the items are current while the lease has this run, and names no later entry.
    asked_at_seconds: the time of the question on this machine's wall clock.

    The other fields are those of the CacheAnswer.
    """

    run: int
    last_index: int
    asked_at_seconds: float
    now_seconds: float
    position: Sequence[int]
    deletion_count: int


class _OwnSet(NamedTuple):
    """The last set of this process. Its value is current while the lease has this run and exactly this read index."""

    run: int
    read_index: int
    key: str
    value: bytes | int
    ttl_seconds: float
    sent_at_seconds: float


class KeptValues:
    """The kept items of one cache. Safe in any thread, greenlet or signal handler, as no method waits for another."""

    def __init__(self, lease_file: LeaseFileReader) -> None:
        self.lease_file = lease_file
        self._items: OrderedDict[str, _Item] = OrderedDict()
        self.size_bytes = 0
        self._validity: _Validity | None = None
        """None while the items are being changed, and after an interrupt of that change."""
        self._changing = native_lock()
        self._own_set: _OwnSet | None = None
        self._last_seen: LeaseRecord | _OwnSet | None = None
        """A run, and a read index that its log has reached. To read the lease again would slow down each set."""

    def find(self, keys: Sequence[str], lease: LeaseRecord) -> Found | None:
        """Answer a read from the kept items; None unless all keys are kept and current.

        lease: the node's lease, which the caller has read after the read began.
        """
        self._last_seen = lease
        validity = self._validity
        if validity is None or lease.run != validity.run or lease.read_index > validity.last_index:
            return self._find_own(keys, lease)
        values = {}
        deadline_seconds = math.inf
        for key in keys:
            item = self._items.get(key)
            if item is None:
                return self._find_own(keys, lease)
            if item.packed is not None:
                values[key] = unpack(item.packed)
            if item.deadline_seconds < deadline_seconds:
                deadline_seconds = item.deadline_seconds
        left_seconds = deadline_seconds - validity.now_seconds - abs(wall_clock() - validity.asked_at_seconds)
        if left_seconds <= 0 or self._validity is not validity:
            return None
        self.lease_file.count_read()
        return values, validity.deletion_count, left_seconds

    def _find_own(self, keys: Sequence[str], lease: LeaseRecord) -> Found | None:
        own = self._own_set
        if own is None or lease.read_index != own.read_index or lease.run != own.run or list(keys) != [own.key]:
            return None
        left_seconds = own.ttl_seconds - abs(wall_clock() - own.sent_at_seconds)
        if left_seconds <= 0:
            return None
        self.lease_file.count_read()
        return {own.key: own.value}, 0, left_seconds

    def set(self, key: str, value: Any, ttl_seconds: float, write: Callable[[], object]) -> None:
        """Call `write`, which sets this key alone, and keep the value for as long as the log has no other new entry.

        ttl_seconds: 0 for no limit.
        """
        before, sent_at_seconds = self._last_seen, wall_clock()
        write()
        # Sites store these two types. They are immutable, so the write need not pay for a copy.
        if before is not None and type(value) in (bytes, int) and getsizeof(value) <= ITEM_BYTES_MAX:
            own = _OwnSet(before.run, before.read_index + 1, key, value, ttl_seconds or math.inf, sent_at_seconds)
            self._own_set = self._last_seen = own

    def ask(self, keys: Sequence[str], lease: LeaseRecord, ask: Ask) -> Found:
        """Read the keys with one question, keep their values, and drop the items that have changed."""
        since = self._position(lease.run)
        asked_at_seconds = wall_clock()
        answer = ask(keys, since)
        last_index = lease.commit_index
        if answer.passed is not None and answer.passed[0] == lease.run:
            last_index = answer.passed[1]
        validity = _Validity(
            lease.run, last_index, asked_at_seconds, answer.now_seconds, answer.position, answer.deletion_count
        )
        if self._changing.acquire(blocking=False):
            try:
                if self._position(lease.run) == since:  # otherwise the items are those of another caller's answer
                    self._validity = None
                    self._drop(answer.changed_keys)
                    for key in keys:
                        self._keep(key, answer)
                    self._validity = validity
            finally:
                self._changing.release()
        left_seconds = min(answer.deadlines.values(), default=math.inf) - answer.now_seconds
        return answer.values, answer.deletion_count, max(left_seconds, 0.0)

    def _position(self, run: int) -> Sequence[int] | None:
        """Return the position of the kept items; None if they are useless in this run of the node."""
        validity = self._validity
        return validity.position if validity is not None and validity.run == run else None

    def _drop(self, keys: list[str] | None) -> None:
        """Drop the items of these keys, or all items for None."""
        if keys is None:
            self._items.clear()
            self.size_bytes = 0
        for key in keys or ():
            if (item := self._items.pop(key, None)) is not None:
                self.size_bytes -= item.size_bytes

    def _keep(self, key: str, answer: CacheAnswer) -> None:
        self._drop([key])
        packed = pack(answer.values[key]) if key in answer.values else None
        size_bytes = ITEM_OVERHEAD_BYTES + len(key) + len(packed or b"")
        is_overdue = packed is None and key in answer.deadlines  # by the node's wall clock, which may be set back
        if is_overdue or size_bytes > ITEM_BYTES_MAX:
            return
        self._items[key] = _Item(packed, answer.deadlines.get(key, math.inf), size_bytes)
        self.size_bytes += size_bytes
        while self.size_bytes > KEPT_BYTES_MAX:
            _, oldest = self._items.popitem(last=False)
            self.size_bytes -= oldest.size_bytes
