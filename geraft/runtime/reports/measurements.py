"""Latencies, counts and trace spans of a node.

Latencies are measured per batch, and only once measurements have been requested for the first time.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from itertools import accumulate

from geraft.pb import geraft_pb2 as pb
from geraft.threads import waiters
from geraft.threads.native import monotonic

BOUNDS_SECONDS = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025),
    *(0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
"""Upper bounds of the buckets of a histogram. One more bucket counts longer durations."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Durations:
    """A histogram of durations.

    counts: the number of durations in each bucket of BOUNDS_SECONDS, followed by the number of longer durations.
    """

    counts: tuple[int, ...]
    sum_seconds: float

    @property
    def up_to(self) -> list[tuple[float, int]]:
        """Cumulative counts: the number of durations up to each of BOUNDS_SECONDS, and then the total."""
        return list(zip([*BOUNDS_SECONDS, math.inf], accumulate(self.counts), strict=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """Latencies and event counts of a node.

    The node begins to record latencies when its measurements are first requested. The counters cover the whole time
    since the node started.

    commit: time from the proposal of a batch to its commit, on the leader.
    apply: time from the commit until the app has applied the batch.
    log_write: duration of one write to the log store, including its sync.
    read_confirm: time until a majority has confirmed a group of reads.
    queues: number of waiting items in each internal queue: "node_loop", "log_writer", "applier" and "signals".
    elections: number of elections in which the node was a candidate, by reason: leader_silent, leader_gone (the
    leader's process ended), no_leader, `undecided` (the previous election had no winner) and handed_over.
    leader_changes: how often the node learned of another leader.
    committed_entries: number of entries whose commit the node has learned of.
    failed_calls: number of failed calls of all nodes and clients of this process, by the name of the error.
    """

    commit: Durations
    apply: Durations
    log_write: Durations
    read_confirm: Durations
    queues: Mapping[str, int]
    elections: Mapping[str, int]
    leader_changes: int
    committed_entries: int
    failed_calls: Mapping[str, int]


def encode_measurements(measured: Measurements) -> pb.MeasureRep:
    """Convert the measurements to their protobuf record, whose fields have the same names."""
    values = {each.name: getattr(measured, each.name) for each in fields(measured)}
    for name, value in values.items():
        if isinstance(value, Durations):
            values[name] = pb.Durations(counts=value.counts, sum_seconds=value.sum_seconds)
    return pb.MeasureRep(**values)


def decode_measurements(record: pb.MeasureRep) -> Measurements:
    """Convert a protobuf record to Measurements. Adjusts the number of buckets, as another release may have more."""
    values = {each.name: getattr(record, each.name) for each in fields(Measurements)}
    for name, value in values.items():
        if isinstance(value, pb.Durations):
            counts = [*value.counts[: len(BOUNDS_SECONDS) + 1]]
            counts += [0] * (len(BOUNDS_SECONDS) + 1 - len(counts))
            values[name] = Durations(counts=tuple(counts), sum_seconds=value.sum_seconds)
        elif not isinstance(value, int):
            values[name] = dict(value)
    return Measurements(**values)


class LatencyHistogram:
    """Counts durations. One thread writes, any thread reads."""

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS_SECONDS) + 1)
        self._sum_seconds = 0.0

    def note(self, seconds: float) -> None:
        self._counts[bisect_left(BOUNDS_SECONDS, seconds)] += 1
        self._sum_seconds += seconds

    @property
    def durations(self) -> Durations:
        return Durations(counts=tuple(self._counts), sum_seconds=self._sum_seconds)


class BatchLatency(LatencyHistogram):
    """Measures the duration of each batch, from `begin` until `reach` is called with its last index or a higher one."""

    def __init__(self) -> None:
        super().__init__()
        self._began: deque[tuple[int, float]] = deque()

    def begin(self, last_index: int) -> None:
        self._began.append((last_index, monotonic()))

    def reach(self, index: int) -> None:
        began = self._began
        if began and began[0][0] <= index:
            now = monotonic()
            while began and began[0][0] <= index:
                self.note(now - began.popleft()[1])

    def forget(self) -> None:
        """Discard the measurements in progress, because their batches will never complete."""
        self._began.clear()


class Timings:
    """The latency histograms of one node.

    reads: the start times of the reads that no quorum has confirmed yet, by token.
    """

    def __init__(self) -> None:
        self.commit = BatchLatency()
        self.apply = BatchLatency()
        self.log_write = LatencyHistogram()
        self.read_confirm = LatencyHistogram()
        self.reads: dict[int, float] = {}

    def read_confirmed(self, token: int) -> None:
        began = self.reads.pop(token, None)
        if began is not None:
            self.read_confirm.note(monotonic() - began)


def failed_calls() -> dict[str, int]:
    """Failed calls of this process since this function was first called, by the name of the error."""
    if waiters.call_failures is None:
        waiters.call_failures = Counter()
    return dict(waiters.call_failures)


class TraceSpans:
    """Trace spans for one phase of traced writes, such as committing or applying, in log order.

    One thread begins the spans, and one thread ends them.

    record: a callback that reports a finished span by sending the signal write_traced.
    """

    def __init__(self, name: str, record: Callable[..., None]) -> None:
        self._name = name
        self._record = record
        self._under_way: deque[tuple[int, bytes, float]] = deque()

    def begin(self, last_index: int, context: bytes) -> None:
        self._under_way.append((last_index, context, monotonic()))

    def reach(self, index: int) -> None:
        """End the spans of all batches up to the index. Costs nothing while no write is traced."""
        under_way = self._under_way
        while under_way and under_way[0][0] <= index:
            last_index, context, began = under_way.popleft()
            self.record_span(last_index, context, began)

    def forget(self) -> None:
        """Discard the spans in progress, because this node will not complete the phase that they measure."""
        self._under_way.clear()

    def record_span(self, index: int, context: bytes, began: float) -> None:
        """Record a span from `began` (by monotonic()) until now."""
        ended = time.time()
        began = ended - (monotonic() - began)
        self._record(step=self._name, index=index, context=context, began=began, ended=ended)
