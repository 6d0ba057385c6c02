"""Runs tasks at once in the caller, with a cluster in memory: for the tests of applications."""

from __future__ import annotations

from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster
from geraft_jobs.records import Records, TaskCall
from geraft_jobs.running import Runnable, attempt, conclude


class WatchedCluster(MemoryCluster[Structures]):
    """An in-memory cluster with the additional method wait_until_applied(), which Run.get needs to watch for the
    result."""

    def wait_until_applied(self, index: int, timeout_seconds: float = 0.0) -> int:
        return self.index


class Immediate:
    """The state of one `with Tasks.immediately()` block, in which tasks run at once in the caller."""

    def __init__(self) -> None:
        self.records = Records(WatchedCluster(Structures).object())

    def run(self, task: Runnable, call: TaskCall) -> None:
        """Run the call and its retries, and store the outcome."""
        records = self.records
        records.add(task.queue, call, 0)  # refuses what a cluster would refuse
        for failures in range(task.retries + 1):
            copy: TaskCall = {**call, "failures": failures}
            if conclude(records, task.queue, copy, attempt(task, copy), records.store.transact).retry_seconds is None:
                return
