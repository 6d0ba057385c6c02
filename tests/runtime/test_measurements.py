"""Measurements of a node: none before the first request, then each batch once."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from runtime_parts import QUICK, Journal, TamedStorage, lone_node, wait_until, wait_until_log_is_idle

from geraft import RaftNode
from geraft.errors import CommandTooLarge, OutcomeUnknown
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.reports.measurements import (
    BOUNDS_SECONDS,
    Durations,
    LatencyHistogram,
    decode_measurements,
    encode_measurements,
)
from geraft.testing.idle import wait_until_idle
from geraft.threads import waiters


@pytest.fixture(autouse=True)
def nobody_has_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiters, "call_failures", None)


@pytest.fixture
def node() -> Iterator[RaftNode]:
    with lone_node(Journal(), TamedStorage(), config=QUICK) as node:
        node.wait_for_leader(20)
        yield node


def longest(durations: Durations) -> float:
    """Upper bound of the highest bucket that is not empty."""
    ends = [*BOUNDS_SECONDS, float("inf")]
    return max((end for end, count in zip(ends, durations.counts, strict=True) if count), default=0.0)


def test_durations_are_counted_in_the_bucket_of_their_upper_bound() -> None:
    latency = LatencyHistogram()
    for seconds in (0.00005, 0.0001, 0.0002, 10.0, 99.0):
        latency.note(seconds)
    counts = latency.durations.counts
    assert (counts[0], counts[1], counts[-2], counts[-1], sum(counts)) == (2, 1, 1, 1, 5)
    assert latency.durations.sum_seconds == pytest.approx(109.00035)


def test_nothing_is_measured_before_the_first_request(node: RaftNode) -> None:
    node.apply(b"x", 20)
    assert node._runtime.parts.driver.timings is None and waiters.call_failures is None
    first = node.measurements()
    assert sum(first.commit.counts) == sum(first.log_write.counts) == 0
    assert first.committed_entries >= 3 and first.elections["no_leader"] >= 1 and first.leader_changes >= 1


def test_delay_of_a_batch_is_measured_at_the_slow_step(node: RaftNode) -> None:
    node.apply(b"x", 20)
    wait_until_log_is_idle(node)
    node.measurements()
    for _ in range(5):
        node.apply(b"x", 20)
    wait_until_idle(node)
    found = node.measurements()
    assert sum(found.apply.counts) >= 5
    assert decode_measurements(pb.MeasureRep.FromString(encode_measurements(found).SerializeToString())) == found
    assert sum(found.commit.counts) == 5 and sum(found.log_write.counts) >= 5
    parts = node._runtime.parts
    parts.app.on_write = lambda command, index: time.sleep(0.3)  # type: ignore[attr-defined]
    node.apply(b"slow app", 20)
    wait_until(lambda: longest(node.measurements().apply) >= 0.5)
    node.read(b"", timeout_seconds=20)
    assert sum(node.measurements().read_confirm.counts) == 1


def test_failed_calls_are_counted_by_error(node: RaftNode) -> None:
    node.measurements()
    gate = node._runtime.parts.storage.write_gate  # type: ignore[attr-defined]
    gate.close()
    with pytest.raises(OutcomeUnknown):
        node.apply(b"x", 0.2)
    gate.open()
    assert node.measurements().failed_calls == {"OutcomeUnknown": 1}
    node.tune(command_bytes_max=10)
    with pytest.raises(CommandTooLarge):
        node.apply(b"x" * 11, 20)  # rejected at once, without waiting
    node._runtime.failed(OSError("injected failure"))
    node.stop()  # fails all waiting calls; here there are none
    assert waiters.call_failures == {"OutcomeUnknown": 1}
