"""LocalRoute: carries calls to the runtime of a node in this process."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft import tracing
from geraft.calls.outage_log import OutageLog
from geraft.calls.requests import (
    ANSWER_GRACE_SECONDS,
    AdminRequest,
    Call,
    CallKind,
    Consistency,
    InlineRead,
    SessionWrite,
    check_message_size,
)
from geraft.calls.timeouts import timeout_error
from geraft.client.client import Client
from geraft.client.route import Route
from geraft.client.write_batches import collect_answers
from geraft.errors import (
    DiskFull,
    GeraftError,
    NodeForked,
    NodeStopped,
    NoLeader,
    NothingHappened,
    OutcomeUnknown,
    ReadTimeout,
    Rejected,
)
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.runtime.loop.callers import LeaderRequest
from geraft.runtime.node_runtime import NodeRuntime
from geraft.runtime.reports.measurements import Measurements
from geraft.runtime.reports.status import ClusterInfo, NodeStatus
from geraft.threads.native import monotonic
from geraft.transport.clients.audit_log import describe_admin_request

CALLED_BY_APP = (
    "the app called its own node while it applies a command or handles a snapshot: the call would wait for itself, or"
    " read a state that is only partly changed. Make the call before sending the command, or in a receiver of"
    " geraft.signals.committed"
)


class LocalRoute(Route):
    """Puts each call into the inbox of the node, and waits for the answer.

    The node itself waits for a leader and forwards the call if necessary.

    make_client: returns a client of the node's cluster.
    """

    has_written = False
    """Whether a write was submitted since a reader of this attribute has reset it."""

    def __init__(self, runtime: NodeRuntime, make_client: Callable[[], Client]) -> None:
        self._runtime = runtime
        self._make_client = make_client
        self._life = runtime.life
        self._put = runtime.put
        self._applier = runtime.parts.applier
        self._inline_reads = runtime.local_reads
        self._tuner = runtime.tuner

    @property
    def command_bytes_max(self) -> int:
        return self._tuner.config.largest_command_bytes

    @property
    def outage_log(self) -> OutageLog:
        return self._runtime.parts.calls.outage_log

    def check(self) -> None:
        if self._applier.inside:
            raise Rejected(CALLED_BY_APP)
        self._life.check()

    def check_message(self, message: bytes) -> None:
        check_message_size(message, self._tuner.config.largest_command_bytes)
        if self._applier.inside:
            raise Rejected(CALLED_BY_APP)

    # Writes

    def write(self, kind: CallKind, command: bytes, timeout_seconds: float, wait_for_leader: bool) -> Any:
        if len(command) > self._tuner.config.largest_command_bytes or self._applier.inside:
            self.check_message(command)
        if kind is not CallKind.COMMIT:
            self._inline_reads.check_app_can_run(None, only_as_leader=True)
        self.has_written = True
        call = Call(kind, command, deadline=monotonic() + timeout_seconds, wait_for_leader=wait_for_leader)
        if tracing.tracer is not None:
            return self._trace(call, timeout_seconds)
        self._put(call)
        if kind is CallKind.APPLY and self._inline_reads.blocks_leader:
            raise OutcomeUnknown(
                "the write is queued, but can't be answered while its caller blocks the gevent hub: do not repeat it,"
                " and install a signal handler with gevent.signal_handler"
            )
        return call.result(timeout_seconds, self._write_timed_out)

    def write_many(self, batches: list[list[bytes]], timeout_seconds: float) -> list[Any]:
        self.check()
        deadline = monotonic() + timeout_seconds
        answers: list[Any] = []
        for batch in batches:
            answers += self.attempt_all([Call(CallKind.APPLY, command, deadline=deadline) for command in batch])
        return answers

    def attempt(self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float) -> Any:
        if kind is not CallKind.LEASE:
            self._inline_reads.check_app_can_run(None, only_as_leader=True)
        self.has_written = True
        call = Call(kind, command, deadline=deadline, session=session)
        seconds = max(deadline - monotonic(), 0.0)
        if tracing.tracer is not None:
            return self._trace(call, seconds)
        self._put(call)
        return call.result(seconds, self._write_timed_out)

    def submit_at_home(self, call: Call) -> None:
        self._put(call)

    def attempt_all(self, calls: list[Call]) -> list[Any]:
        self._inline_reads.check_app_can_run(None, only_as_leader=True)
        self.has_written = True
        return tracing.follow_all(calls, partial(self._send_all, calls))

    def _send_all(self, calls: list[Call]) -> list[Any]:
        for number, call in enumerate(calls):
            try:
                self._put(call)
            except NodeStopped as stopped:
                return collect_answers(calls[:number], self._write_timed_out) + [stopped] * (len(calls) - number)
        return collect_answers(calls, self._write_timed_out)

    def may_retry(self, error: BaseException) -> bool:
        # While this node runs, NodeStopped came from another one: the leader, or the owner before a takeover.
        return (
            isinstance(error, NothingHappened) and not isinstance(error, NodeForked | DiskFull) and self._life.runs_here
        )

    def _trace(self, call: Call, timeout_seconds: float) -> Any:
        """Submit a write and trace it."""
        with tracing.follow(call):
            self._put(call)
            return call.result(timeout_seconds, self._write_timed_out)

    def _write_timed_out(self) -> BaseException:
        return timeout_error(OutcomeUnknown, "no answer", f"; the write may still happen ({self._explanation()})")

    # Reads

    def read(
        self,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        timeout_seconds: float,
        wait_for_leader: bool = True,
    ) -> bytes:
        if len(request) > self._tuner.config.largest_command_bytes or self._applier.inside:
            self.check_message(request)
        local_reads = self._inline_reads
        if (answer := local_reads.read_now(request, consistency, min_index)) is not None:
            return answer
        local_reads.check_app_can_run(request, only_as_leader=consistency is Consistency.LEADER)
        call = (InlineRead if local_reads.can_answer(Consistency.STALE) else Call)(
            CallKind.READ,
            request,
            deadline=monotonic() + timeout_seconds,
            wait_for_leader=wait_for_leader,
            consistency=consistency,
            min_index=min_index,
        )
        (local_reads.submit if type(call) is InlineRead else self._put)(call)
        answer = call.result(timeout_seconds, partial(self._read_timed_out, min_index))
        return local_reads.read(request) if answer is None else answer

    def read_everywhere(self, request: bytes, timeout_seconds: float) -> dict[str, bytes | GeraftError]:
        self.check()
        with self._make_client() as client:  # not kept: a node would hold a connection to each member for one call
            return client.read_everywhere(request, timeout_seconds)

    def ask_index(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        self.check()
        deadline = monotonic() + timeout_seconds
        call = Call(CallKind.INDEX, b"", deadline=deadline, consistency=consistency, min_index=min_index)
        self._put(call)
        applied: int = call.result(timeout_seconds, partial(self._read_timed_out, min_index))
        return applied

    def _read_timed_out(self, min_index: int) -> BaseException:
        what = (
            f"{self._runtime.spec.id} has not applied entry {min_index}" if min_index else "the read was not answered"
        )
        return timeout_error(ReadTimeout, what, f" ({self._explanation()})")

    def ask_feed(self, ask: FeedRequest) -> FeedPage:
        self.check()
        return self._runtime.feeds.answer(ask)

    # The node and its cluster

    def leaderless_seconds(self) -> float:
        return self._runtime.parts.raft_signals.leaderless_seconds() if self._life.runs_here else 0.0

    def status(self, timeout_seconds: float, makes_read: bool = False) -> NodeStatus:
        self._life.check()
        return self._runtime.report.status(makes_read=makes_read)

    def measurements(self, timeout_seconds: float) -> Measurements:
        self._life.check()
        return self._runtime.report.measurements()

    def cluster_info(self, timeout_seconds: float) -> ClusterInfo:
        self._life.check()
        return self._runtime.report.cluster_info()

    def wait_for_leader(self, timeout_seconds: float) -> str:
        wanted = LeaderRequest(monotonic() + timeout_seconds)
        self._put(wanted)
        leader_id: str = wanted.result(timeout_seconds, lambda: NoLeader(self._runtime.report.why_no_leader()))
        return leader_id

    def take_snapshot(self, timeout_seconds: float) -> int:
        self.check()
        index: int = self._runtime.parts.snapshot_manager.request().result(
            timeout_seconds,
            lambda: OutcomeUnknown(f"the snapshot took longer than {timeout_seconds} s, and may still be made"),
        )
        return index

    def administer(self, admin_request: AdminRequest) -> None:
        self._put(admin_request)
        seconds = max(admin_request.deadline - monotonic(), 0.0) + 3 * ANSWER_GRACE_SECONDS
        admin_request.result(seconds, admin_request.timed_out)
        self.record(describe_admin_request(admin_request))

    def record(self, did: str) -> None:
        """Write an admin action of this program to the audit log. Does nothing without TLS, because there is no
        audit log then.

        did: a description of the action.
        """
        spec = self._runtime.spec
        if spec.tls is not None:
            self._runtime.services.record_admin_act(f"member {spec.id}", did)

    def _explanation(self) -> str:
        try:
            return self.status(0.0).explanation
        except Exception as error:
            return str(error)
