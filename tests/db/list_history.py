"""A checker of transactions that read lists and append unique values to them, after Elle (Kingsbury and Alvaro, 2020).

A list shows the order of its appends, and a read shows the appends before it. Together they give the dependencies
between transactions. A history is strictly serializable if these dependencies and real time form no cycle.

A cache keeps only the last value of a key, so its histories go to cache_history.py instead.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Any, NamedTuple

Edges = list[tuple[object, object]]


class Read(NamedTuple):
    """values: the list as it was read. own_count: how many values the transaction had appended to it by then."""

    key: int
    values: list[str]
    began: float = 0.0
    own_count: int = 0


@dataclass
class Transaction:
    """outcome: "committed", "rolled back" without an error, "failed", or "unknown". Times are time.monotonic()."""

    id: str
    began: float
    ended: float = math.inf
    outcome: str = "unknown"
    appends: list[tuple[int, str]] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    overlaps: bool = False
    """Whether it may take the lease with overlap=True, and so may have read anything if it fails."""

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Transaction:
        return cls(**{**fields, "reads": [Read(*read) for read in fields["reads"]]})

    @property
    def writes(self) -> bool:
        return bool(self.appends)

    def appended_to(self, key: int) -> list[str]:
        return [value for other, value in self.appends if other == key]


class Checker:
    """lists: the content of the database after all transactions."""

    def __init__(self, history: Sequence[Transaction], lists: Mapping[int, list[str]]) -> None:
        self._history, self._lists = history, defaultdict(list, lists)
        self._writers = {value: one for one in history for _, value in one.appends}
        present = {value for values in lists.values() for value in values}
        self._committed = {
            one.id
            for one in history
            if one.outcome == "committed" or (one.outcome == "unknown" and any(v in present for _, v in one.appends))
        }
        self._valid = {one.id: one for one in history if one.id in self._committed or one.outcome == "rolled back"}
        """The transactions whose reads have a place in the serial order."""

    def violations(self, *, is_read_committed: bool = False) -> list[str]:
        """Return what the isolation level forbids. Each text begins with its kind and a colon."""
        found = [*self._check_lists(), *self._check_reads()]
        # Dependencies have a meaning only if all reads agree with the lists.
        return found or [*self._check_cycles(is_read_committed), *(self._check_age() if is_read_committed else ())]

    def _check_lists(self) -> Iterator[str]:
        for key, values in self._lists.items():
            for value, count in Counter(values).items():
                if count > 1:
                    yield f"duplicated append: {value} in list {key}"
                if value not in self._writers or self._writers[value].id not in self._committed:
                    yield f"uncommitted append: {value} in list {key}"
        for id in self._committed:
            for key, value in self._valid[id].appends:
                if value not in self._lists[key]:
                    yield f"lost append: {value} in list {key}"

    def _check_reads(self) -> Iterator[str]:
        for one in self._history:
            if one.id in self._valid or not one.overlaps:
                yield from (f"{kind}: {one.id} has {read}" for read in one.reads if (kind := self._fault_of(one, read)))

    def _fault_of(self, reader: Transaction, read: Read) -> str:
        seen = _before_own_appends(read)
        if read.values[len(seen) :] != reader.appended_to(read.key)[: read.own_count]:
            return "own append not read"
        if any(value not in self._writers or self._writers[value].id not in self._committed for value in seen):
            return "aborted read"
        if seen != self._lists[read.key][: len(seen)]:
            return "incompatible order"
        if seen and seen[-1] != self._writers[seen[-1]].appended_to(read.key)[-1]:
            return "intermediate read"
        return ""

    def _valid_reads(self) -> Iterator[tuple[Transaction, Read, list[Transaction], list[Transaction]]]:
        """Yield each read with its transaction, the writers that it has seen, and the later writers of its list."""
        for one in self._valid.values():
            for read in one.reads:
                writers, count = [self._writers[v] for v in self._lists[read.key]], len(_before_own_appends(read))
                yield one, read, writers[:count], writers[count:]

    def _check_age(self) -> Iterator[str]:
        for reader, read, _, later in self._valid_reads():
            if missed := [one.id for one in later if one.outcome == "committed" and one.ended < read.began]:
                yield f"stale read: {reader.id} has {read} after the commits of {missed}"

    def _check_cycles(self, is_read_committed: bool) -> Iterator[str]:
        """Add one kind of edges after the other, so that a cycle gets the name of Adya's weakest anomaly."""
        reads, writers = list(self._valid_reads()), self._writers
        write_write: Edges = [(writers[a].id, writers[b].id) for one in self._lists.values() for a, b in pairwise(one)]
        write_read: Edges = [(seen[-1].id, reader.id) for reader, _, seen, _ in reads if seen]
        read_write: Edges = [(reader.id, later[0].id) for reader, _, _, later in reads if later]
        kinds = {"G0": write_write, "G1c": write_read, "G2": read_write, "real time": self._real_time_edges()}
        if is_read_committed:
            del kinds["G2"]
        predecessors = defaultdict(set)
        for kind, edges in kinds.items():
            for earlier, later in edges:
                if earlier != later:
                    predecessors[later].add(earlier)
            try:
                TopologicalSorter(predecessors).prepare()
            except CycleError as error:
                yield f"{kind}: the cycle {[node for node in error.args[1] if node in self._valid]}"
                return

    def _real_time_edges(self) -> Edges:
        """Connect the transactions through a chain of their end times, which needs far fewer edges than all pairs."""
        answered = [one for one in self._valid.values() if one.outcome != "unknown"]
        ends = sorted({one.ended for one in answered})
        edges: Edges = [*pairwise(ends), *((one.id, one.ended) for one in answered)]
        for one in self._valid.values():
            if count := bisect_left(ends, one.began):
                edges.append((ends[count - 1], one.id))
        return edges


def _before_own_appends(read: Read) -> list[str]:
    return read.values[: max(len(read.values) - read.own_count, 0)]
