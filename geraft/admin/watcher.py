"""Watcher: asks all members for their status once a second while there are viewers."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from geraft.admin.picture import ClusterSample, Figures, events_between, leader_of, picture_of
from geraft.admin.survey import query_status, survey_members
from geraft.calls.readiness_read import read_seconds_max
from geraft.common.logs import Logger
from geraft.common.time_limits import DefaultSeconds, time_limits
from geraft.doctor.faults import confirm_faults, faults_in
from geraft.errors import GeraftError, ReadTimeout
from geraft.threads.forked_greenlets import daemon_thread

if TYPE_CHECKING:
    from geraft.client import Client

log = Logger(__name__)

INTERVAL_SECONDS = 1.0
ANSWER_SECONDS = DefaultSeconds(1.0)
"""Default time limit for the answer of a member. It stands for time_limits.client_monitor_seconds."""
GRACE_SECONDS = 0.2
"""Time that the poller waits beyond the time limit of an answer.

If a member did not answer the previous poll, the poller waits only this time for it.
"""
IDLE_SECONDS = 15.0
"""Time without a viewer's request after which polling stops."""
POINTS = 180
"""Number of points kept for each plot, which covers three minutes."""
EVENTS = 200


class ClusterEvent(NamedTuple):
    """An event in the cluster.

    number: its sequence number. at: Unix time. kind: good, bad or plain.
    """

    number: int
    at: float
    kind: str
    message: str


class NumberedPicture(NamedTuple):
    """A cluster summary from picture_of(), with its sequence number."""

    number: int
    picture: Figures


class StatusPoller:
    """Polls members and keeps the last answer of each, so that a slow member does not delay the display of the
    others."""

    def __init__(self, query_status: Callable[[str], dict[str, Any]], patience_seconds: float) -> None:
        """Create the poller.

        query_status: a function that returns the NodeStatus fields of the node at an address, or the address and an
        error.
        patience_seconds: the longest time that poll() waits for an answer.
        """
        self._ask = query_status
        self._patience_seconds = patience_seconds
        self._threads = ThreadPoolExecutor(max_workers=32, thread_name_prefix="geraft watcher")
        self._asked: dict[str, Future[dict[str, Any]]] = {}
        self._last: dict[str, dict[str, Any]] = {}

    def poll(self, address: str, *, waits_only_once: bool = False) -> dict[str, Any]:
        """Request the status of the node at the address. Return the answer, or the previous answer if this one is late.

        Blocks for at most patience_seconds, or for GRACE_SECONDS if the previous answer was late or missing. Threads
        may call this at the same time with different addresses.

        waits_only_once: whether only the first request to an address gets patience_seconds.
        """
        last = self._last.get(address)
        asked = self._asked.get(address)
        was_fine = asked is None and (last is None or ("error" not in last and not waits_only_once))
        if asked is None:
            asked = self._asked[address] = self._threads.submit(self._ask, address)
        try:
            last = asked.result(self._patience_seconds if was_fine else GRACE_SECONDS)
        except TimeoutError:  # the request keeps running
            last = last or {"address": address, "error": "no answer yet"}
        else:
            del self._asked[address]
        self._last[address] = last
        return dict(last)

    def close(self) -> None:
        """Stop waiting for answers."""
        self._threads.shutdown(wait=False, cancel_futures=True)


class Watcher:
    """Polls one cluster on behalf of all viewers, and collects status summaries, plot data and events.

    It sends no requests while there is no viewer.
    """

    def __init__(
        self,
        client: Callable[[], Client],
        *,
        interval_seconds: float = INTERVAL_SECONDS,
        answer_seconds: float = ANSWER_SECONDS,
        earlier: Callable[[], Iterable[tuple[float, str, str]]] = tuple,
        summarize: Callable[[ClusterSample, ClusterSample | None], Figures] = picture_of,
    ) -> None:
        """Create the watcher.

        client: a function that returns the Client with which to poll the members.
        earlier: a function that returns (time, kind, message) of the events that this process has logged, the oldest
        first. These events fill the periods in which nothing was polled, because there was no viewer.
        summarize: picture_of, or a function that adds to its result.
        """
        self._client = client
        self._interval_seconds = interval_seconds
        self._answer_seconds = (
            time_limits.client_monitor_seconds if answer_seconds is ANSWER_SECONDS else answer_seconds
        )
        self._changed = threading.Condition()
        self._sample: ClusterSample | None = None
        self._latest = NumberedPicture(0, {})
        self._wanted_until = 0.0
        self._running = False
        self._closed = False
        self.events: deque[ClusterEvent] = deque(maxlen=EVENTS)
        self.points: dict[str, deque[list[float | None]]] = {}
        """Points of the plots by member id, the oldest first. point_of describes a point."""
        self.addresses: frozenset[str] = frozenset()
        self._ids: dict[str, str] = {}
        self._earlier = earlier
        self._summarize = summarize
        self._polled_until = 0.0  # in Unix time

    def next(self, after: int = 0, timeout_seconds: float = 10.0) -> NumberedPicture:
        """Block until there is a cluster summary with a number above `after`, and return it.

        Starts polling if it has stopped. On timeout, returns the latest summary, or raises ReadTimeout if there is none
        at all.
        """
        deadline = time.monotonic() + timeout_seconds
        with self._changed:
            self._wanted_until = time.monotonic() + IDLE_SECONDS
            if not self._running and not self._closed:
                self._running = True
                self._add_earlier_events()
                daemon_thread(self._run, name="geraft watcher").start()
                after = max(after, self._latest.number)  # the last picture is outdated
            while self._latest.number <= after and not self._closed:
                left = deadline - time.monotonic()
                if left <= 0:
                    break
                self._changed.wait(left)
            if not self._latest.picture:
                raise ReadTimeout("no member could be asked for its status: see the log of this process")
            return self._latest

    @property
    def closed(self) -> bool:
        return self._closed

    @property
    def newest_if_fresh(self) -> int:
        """Return the value to pass to next() as `after` in order to get a recent cluster summary.

        With this value, next() returns the latest summary at once if it is recent, and otherwise waits for a new one.
        """
        sample, number = self._sample, self._latest.number
        return (
            number - 1 if sample is not None and time.monotonic() - sample.at < 2 * self._interval_seconds else number
        )

    def events_after(self, number: int) -> list[ClusterEvent]:
        return [event for event in list(self.events) if event.number > number]

    def add_event(self, kind: str, message: str) -> None:
        """Add an event."""
        with self._changed:
            self._add(time.time(), kind, message)

    def _add(self, at: float, kind: str, message: str) -> None:
        number = self.events[-1].number + 1 if self.events else 1
        self.events.append(ClusterEvent(number, at, kind, message))

    def _add_earlier_events(self) -> None:
        """Add the events that occurred while there was no viewer. Call this with the lock held."""
        for at, kind, message in list(self._earlier()):
            if at > self._polled_until:
                self._add(at, kind, message)

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def _run(self) -> None:
        patience_seconds = max(self._interval_seconds, time_limits.client_monitor_seconds) + GRACE_SECONDS
        answers = StatusPoller(self._ask, patience_seconds)
        # A failing read takes seconds, which must not delay the other fields of the status.
        reads = StatusPoller(self._ask_readiness, patience_seconds + read_seconds_max())
        try:
            while True:
                began = time.monotonic()
                self._record(self._take_sample(partial(_poll_member, answers, reads)))
                with self._changed:
                    if self._closed or time.monotonic() > self._wanted_until:
                        self._running = False
                        self._polled_until = time.time()
                        self._sample = None  # rates over a gap would be wrong
                        return
                time.sleep(max(began + self._interval_seconds - time.monotonic(), 0.05))
        except Exception:
            if not self._closed:
                log.exception("stopped watching the members after an error")
            with self._changed:
                self._running = False
                self._changed.notify_all()
        finally:
            answers.close()
            reads.close()

    def _ask(self, address: str) -> dict[str, Any]:
        client = self._client()
        began = time.monotonic()
        node = query_status(client, address, self._answer_seconds)
        node["answer_seconds"] = time.monotonic() - began
        if "error" not in node:
            try:
                node["measured"] = client.measurements(address, self._answer_seconds)
            except GeraftError:
                node["measured"] = None  # the node has just stopped
        return node

    def _ask_readiness(self, address: str) -> dict[str, Any]:
        return query_status(self._client(), address, self._answer_seconds, makes_read=True)

    def _take_sample(self, poll: Callable[[str], dict[str, Any]]) -> ClusterSample:
        began = time.monotonic()

        def survey() -> list[dict[str, Any]]:
            nonlocal began
            began = time.monotonic()
            return survey_members(poll, {*self.addresses, *self._client().servers})

        faults = faults_in(nodes := survey())
        if not set(faults) <= set(self._sample.faults if self._sample is not None else ()):
            nodes, faults = confirm_faults(nodes, survey)
        self._ids |= {node["address"]: node["id"] for node in nodes if node["id"]}
        for node in nodes:  # the others report the id of a member that does not answer, unless none answers
            node["id"] = node["id"] or self._ids.get(node["address"], "")
        leader = leader_of(nodes)
        if leader is not None:  # leave out removed members
            members = {leader["id"], *(peer["id"] for peer in leader["peers"])}
            nodes = [node for node in nodes if node["id"] in members]
        self.addresses = frozenset(node["address"] for node in nodes)
        return ClusterSample(began, nodes, faults)

    def _record(self, sample: ClusterSample) -> None:
        before, self._sample = self._sample, sample
        picture = self._summarize(sample, before)
        if before is not None:
            for kind, message in events_between(sample, before):
                self.add_event(kind, message)
        with self._changed:
            points = {member["id"]: point_of(member) for member in picture["members"]}
            for id, point in points.items():
                self.points.setdefault(id, deque(maxlen=POINTS)).append(point)
            for id in self.points.keys() - points.keys():
                del self.points[id]
            self._latest = NumberedPicture(self._latest.number + 1, picture)
            self._changed.notify_all()


def _poll_member(answers: StatusPoller, reads: StatusPoller, address: str) -> dict[str, Any]:
    """Return the status of a member. The member is ready only if its last current read has succeeded."""
    node = answers.poll(address)
    if "error" in node or node["not_ready_reason"]:
        return node
    read = reads.poll(address, waits_only_once=True)
    if read.get("not_ready_reason") and read["run_id"] == node["run_id"]:
        node["not_ready_reason"] = read["not_ready_reason"]
        node["explanation"] += f"; is not ready: {read['not_ready_reason']}"
    return node


def point_of(member: Figures) -> list[float | None]:
    """Return a member's data point for the plots.

    It is [commits per second, median log write latency in ms, median commit latency in ms, lag in entries].
    """
    latencies = member.get("latency_ms") or {}
    medians = [(latencies.get(name) or {}).get("p50") for name in ("log_write", "commit")]
    return [member.get("commits_per_second"), *medians, member["lag_entries"]]
