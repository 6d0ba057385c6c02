"""Delays the first calls of a site's starting process until the cluster has a leader and the local node has caught up,
so that the machines may start in any order.

Many sites query while they load, and a web server ends if its site fails to load.

Management commands and task workers wait too. gunicorn does not apply its --timeout to a waiting worker, and SIGTERM
ends that worker's wait. A worker of uvicorn or Celery finishes the wait before it exits.
"""

from __future__ import annotations

from collections.abc import Callable

from geraft.calls.requests import Consistency
from geraft.calls.web_requests import is_in_request
from geraft.client.route import RouteSlot
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, NodeStopped, NothingHappened, WrongCluster
from geraft.node.gunicorn_master import LoadingWorker
from geraft.threads.native import is_exiting, monotonic
from geraft.threads.waiters import sleep

log = Logger(__name__)

ATTEMPT_SECONDS = 2.0
PAUSE_SECONDS = 0.1
REPORT_SECONDS = 15.0


class FirstLeaderWait:
    """Delays the calls of a process until the cluster has a leader, and the machine's node has the leader's data.

    All calls share one deadline. No call waits once it has passed, once a leader has answered, or once the process
    serves requests or exits. The wait raises no error of the cluster: the call that follows it does.
    """

    def __init__(self, timeout_seconds: float, is_serving: Callable[[], bool]) -> None:
        self._timeout_seconds = timeout_seconds
        self._is_serving = is_serving
        self._deadline: float | None = None

    def __call__(self, slot: RouteSlot) -> None:
        self._wait(slot)
        slot.before_first_calls = None

    def _is_starting(self) -> bool:
        return not (is_in_request() or self._is_serving() or is_exiting())

    def _wait(self, slot: RouteSlot) -> None:
        if self._deadline is None:
            self._deadline = monotonic() + self._timeout_seconds
        worker = LoadingWorker()
        report_at = monotonic() + time_limits.call_seconds
        has_reported = False
        while self._is_starting():
            worker.extend_timeout(2 * ATTEMPT_SECONDS)
            obstacle = _obstacle(slot)
            if not obstacle:
                if has_reported:
                    log.warning("the wait for the cluster has ended")
                return
            worker.exit_if_stopped()
            worker.replace_on_failure()
            left_seconds = self._deadline - monotonic()
            if left_seconds <= 0:
                return
            if monotonic() > report_at:
                log.warning("this process waits up to %.0f s for %s", left_seconds, obstacle)
                report_at, has_reported = monotonic() + REPORT_SECONDS, True
            sleep(PAUSE_SECONDS)


def _obstacle(slot: RouteSlot) -> str:
    """Describe what a current read on this machine has to wait for; return "" if no wait is needed or can help."""
    awaited = "the other machines of the site"
    try:
        index = slot.call(lambda route: route.ask_index(Consistency.LINEARIZABLE, 0, ATTEMPT_SECONDS))
        awaited = "the node of this machine to catch up"
        slot.call(lambda route: route.ask_index(Consistency.REACHED, index, ATTEMPT_SECONDS))
    except GeraftError as error:
        if isinstance(error, NothingHappened) and not isinstance(error, NodeStopped | WrongCluster):
            return f"{awaited}: {error}"
    return ""
