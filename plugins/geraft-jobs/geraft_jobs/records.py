"""The data that the cluster stores about the tasks of geraft_jobs.task, and the transactions that change it.

    NAME QUEUE           a queue of calls
    NAME:pending-runs    PENDING or CANCELLED by id, for each run whose call is in a queue
    NAME results         [value, ""] or [None, traceback] by id; [CANCELLED, text] for a cancelled run
    NAME:failed-runs     a Failure by id, so that the call can be queued again
    NAME:queued-slots    the latest scheduled times (slots) for which each task has been queued

Calls and results that 0.2.0 has stored have the same format, and no records in the other dicts. Its workers also left
the PENDING marks of later callers behind, so a result takes precedence over PENDING, and PENDING expires. The names of
the other dicts have no space after NAME, so they can't collide with the name of a queue.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Literal, NotRequired, TypedDict

import msgpack

from geraft.errors import NothingHappened, OutcomeUnknown, WrongKind
from geraft.objects.values import Undecoded, pack
from geraft.structures import Dict, Queue, Structures, Transaction
from geraft.structures.queueing.task_support import SPARE_ATTEMPTS

NAME = "tasks"
RESULT_SECONDS = 24 * 3600.0
LEASE_SECONDS = 30.0
DEATHS_MAX = 3
"""Number of workers that may die while running a task before the task counts as failed."""
ATTEMPTS_MAX = DEATHS_MAX + SPARE_ATTEMPTS
PENDING_SECONDS = 7 * 24 * 3600.0
"""How long the status of a waiting run is kept, counted from the run's earliest start time."""
FAILED_SECONDS = 7 * 24 * 3600.0
FAILED_MAX = 10_000
FAILED_ERROR_CHARACTERS = 4000
"""Maximum number of characters of a traceback that the list of failed runs keeps. The end of the traceback is kept."""
SLOTS_MAX = 100
"""Number of recent scheduled times (slots) that are recorded for each task, so that none is queued twice."""

PENDING, CANCELLED = "pending", "cancelled"
CANCELLED_TEXT = "the task was cancelled"
PENDING_SUFFIX, RESULTS_SUFFIX, FAILED_SUFFIX = ":pending-runs", " results", ":failed-runs"

Status = Literal["pending", "succeeded", "failed", "cancelled", "unknown"]


class TaskCall(TypedDict):
    """The queue message for one call of a task.

    failures: how often the function has raised an exception.
    priority: the priority with which retries are queued. Calls that 0.2.0 has stored lack this field.
    """

    id: str
    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    failures: int
    priority: NotRequired[float]


class Failure(TypedDict):
    """The record of a failed run.

    call: the serialized TaskCall. It is stored as bytes, because `geraft tasks` and other workers may lack the classes
    of its arguments.
    """

    queue: str
    task: str
    call: bytes
    error: str
    at: float


def is_call(value: Any) -> bool:
    """Return whether a message has the form of a TaskCall."""
    is_whole = _has_fields(value, id=str, task=str, args=list, kwargs=dict, failures=int)
    return is_whole and isinstance(value.get("priority", 0), int | float)


def is_failure(value: Any) -> bool:
    return _has_fields(value, queue=str, task=str, call=bytes, error=str, at=float)


def _has_fields(value: Any, **kinds: type) -> bool:
    return isinstance(value, dict) and all(isinstance(value.get(name), kind) for name, kind in kinds.items())


def new_call(task: str, args: Iterable[Any], kwargs: dict[str, Any], priority: float = 0) -> TaskCall:
    id = os.urandom(12).hex()
    return {"id": id, "task": task, "args": list(args), "kwargs": kwargs, "failures": 0, "priority": priority}


class Records:
    """The queues and dicts in which the cluster stores the tasks of one application. The arguments are the same as
    for Tasks."""

    def __init__(
        self,
        store: Structures,
        name: str = NAME,
        result_seconds: float = RESULT_SECONDS,
        lease_seconds: float = LEASE_SECONDS,
        failed_max: int = FAILED_MAX,
    ) -> None:
        self.store = store
        self.name = name
        self._result_seconds = result_seconds
        self._lease_seconds = lease_seconds
        self._failed_max = failed_max
        self.pending: Dict[str, str] = store.dict(name + PENDING_SUFFIX)
        self.results: Dict[str, list[Any]] = store.dict(name + RESULTS_SUFFIX)
        self.failed: Dict[str, Failure] = store.dict(name + FAILED_SUFFIX)

    def queue(self, name: str) -> Queue[Any]:
        return self.store.queue(f"{self.name} {name}", attempts_max=ATTEMPTS_MAX, lease_seconds=self._lease_seconds)

    # For callers

    def add(self, queue: str, call: TaskCall, delay_seconds: float) -> None:
        """Queue the call, in one log entry."""
        self.store.transact(lambda transaction: self._put(transaction, queue, call, delay_seconds))

    def add_for_slot(self, queue: str, call: TaskCall, slot: float) -> None:
        """Queue the call of a scheduled task, unless it has already been queued for this time. Idempotent.

        slot: the scheduled time of the run.
        """

        def change(transaction: Transaction) -> None:
            slots = transaction.dict(f"{self.name}:queued-slots")
            queued = slots.get(call["task"], [])
            if slot not in queued:
                slots[call["task"]] = [*queued, slot][-SLOTS_MAX:]
                self._put(transaction, queue, call, 0)

        self.store.transact(change)

    def status(self, id: str) -> Status:
        mark = self.pending.get(id)  # read first: the entry that removes the mark stores the result
        result = _result_in(self.results, id)
        if result is None:
            return "unknown" if mark is None else "cancelled" if mark == CANCELLED else "pending"
        value, error = result
        return "succeeded" if not error else "cancelled" if value == CANCELLED else "failed"

    def is_marked_cancelled(self, id: str) -> bool:
        """Return whether the nearest node has the run marked as CANCELLED; False if the node does not answer within a
        second.
        """
        nearest = self.store.with_options(consistency="stale", timeout_seconds=1)
        try:
            return bool(nearest.dict(self.pending.name).get(id) == CANCELLED)
        except NothingHappened, OutcomeUnknown:
            return False

    def cancel(self, id: str) -> bool:
        """Mark a pending run as cancelled; return whether it is cancelled now."""

        def change(transaction: Transaction) -> bool:
            pending = transaction.dict(self.pending.name)
            if pending.get(id) != PENDING or _result_in(transaction.dict(self.results.name), id):
                return False
            pending[id] = CANCELLED  # until a worker drops the call, however late
            self._set_result(transaction, id, CANCELLED, CANCELLED_TEXT)
            return True

        return self.store.transact(change) or self.status(id) == "cancelled"

    def requeue(self, id: str) -> bool:
        """Queue a failed run again, with all its retries; return whether it was in the list of failed runs."""

        def change(transaction: Transaction) -> bool:
            failure = transaction.dict(self.failed.name).pop(id, None)
            if failure is None:
                return False
            if _result_in(results := transaction.dict(self.results.name), id):
                del results[id]
            # This process may lack the registered classes of the arguments.
            call: TaskCall = msgpack.unpackb(failure["call"], strict_map_key=False, ext_hook=Undecoded)
            self._put(transaction, failure["queue"], {**call, "failures": 0}, 0)
            return True

        return self.store.transact(change)

    # For workers. A transaction is applied together with the acknowledgement of the call.

    def reason_to_skip(self, id: str) -> str:
        """Return why the call must not run, or ""."""
        mark = self.pending.get(id)
        if mark is None:
            return "has already ended" if _result_in(self.results, id) else ""
        return "was cancelled" if mark == CANCELLED else ""

    def end(self, transaction: Transaction, id: str) -> None:
        transaction.dict(self.pending.name).pop(id, None)

    def succeed(self, transaction: Transaction, id: str, value: Any) -> None:
        self.end(transaction, id)
        self._set_result(transaction, id, value, "")

    def succeed_late(self, id: str, value: Any) -> None:
        """Store the result of a call whose lease has ended, unless a result is already stored. Other workers then skip
        the call.
        """

        def change(transaction: Transaction) -> None:
            if not _result_in(transaction.dict(self.results.name), id):
                self.succeed(transaction, id, value)

        self.store.transact(change)

    def fail(self, transaction: Transaction, id: str, error: str) -> None:
        self.end(transaction, id)
        self._set_result(transaction, id, None, error)

    def list_as_failed(self, transaction: Transaction, queue: str, call: TaskCall, error: str) -> None:
        self.end(transaction, call["id"])
        if self._failed_max:
            error = error[-FAILED_ERROR_CHARACTERS:]
            failure = Failure(queue=queue, task=call["task"], call=pack(call), error=error, at=time.time())
            transaction.dict(self.failed.name).set(call["id"], failure, ttl_seconds=FAILED_SECONDS)

    def retry(self, transaction: Transaction, queue: str, call: TaskCall, delay_seconds: float) -> bool:
        """Queue the next attempt; return False if the run has been cancelled."""
        if transaction.dict(self.pending.name).get(call["id"]) == CANCELLED:
            self.end(transaction, call["id"])
            return False
        self._put(transaction, queue, {**call, "failures": call["failures"] + 1}, delay_seconds)
        return True

    def trim_failed(self) -> None:
        """Delete the oldest failed runs beyond failed_max."""
        excess = len(self.failed) - self._failed_max
        if excess > 0:
            for id in list(islice(self.failed, min(excess, 10))):  # few, as the next task waits
                self.failed.pop(id, None)

    def _put(self, transaction: Transaction, queue: str, call: TaskCall, delay_seconds: float) -> None:
        transaction.dict(self.pending.name).set(call["id"], PENDING, ttl_seconds=delay_seconds + PENDING_SECONDS)
        transaction.put(f"{self.name} {queue}", call, priority=call.get("priority", 0), delay_seconds=delay_seconds)

    def _set_result(self, transaction: Transaction, id: str, value: Any, error: str) -> None:
        if self._result_seconds:
            seconds = None if self._result_seconds == math.inf else float(self._result_seconds)
            transaction.dict(self.results.name).set(id, [value, error], ttl_seconds=seconds)


def _result_in(results: Mapping[str, list[Any]], id: str) -> list[Any] | None:
    try:
        return results.get(id)
    except WrongKind:  # an application that keeps no results may have a queue "results"
        return None
