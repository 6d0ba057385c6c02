"""Finds the queues and the failed tasks of geraft_jobs.task, of django.tasks and of Celery, by their names in the
cluster.

It reads their stored data directly, and imports neither Django nor Celery, nor the code of the application. Other
structures may have similar names, so only values that have the form of a task count as failed tasks.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from operator import itemgetter
from time import time
from typing import Any, NamedTuple

from geraft.errors import AnswerLost
from geraft.objects.values import ClassMismatch
from geraft.structures import Structures
from geraft.structures.base.pages import read_pages
from geraft.structures.queueing.task_support import NO_TASK, result_lock
from geraft_jobs.records import FAILED_SUFFIX, NAME, PENDING_SUFFIX, RESULTS_SUFFIX, Records, is_call, is_failure

DECORATOR, DJANGO, CELERY = "task", "django", "celery"
DJANGO_QUEUES, DJANGO_RESULTS = "django tasks ", "django task results "
"""Name prefixes of the queues and result caches of geraft_django.tasks. The alias of the backend follows the prefix."""
CELERY_INFIX, CELERY_BINDINGS = " queue ", " bindings"
CELERY_CONTROL = ".pidbox"
"""The end of the name of the exchange through which Celery's workers receive control commands."""
RUN_ID, DJANGO_ID = re.compile("[0-9a-f]{24}"), re.compile("[0-9a-f]{32}")
UNDECODABLE = AnswerLost, ClassMismatch
"""The errors that a read raises if a value is an instance of an application class, which this process has not
imported."""


class TaskQueue(NamedTuple):
    """A queue of tasks.

    app: the application that the queue belongs to. This is the name of the Tasks object, the alias of the Django
    backend, or the name option of Celery's broker together with its key prefix.
    """

    kind: str
    app: str
    queue: str


class FailedTask(NamedTuple):
    """A task that has failed and will not be retried.

    requeue, forget: functions that queue the task again or delete it. They return False if the task is no longer in the
    failed state.
    holder: for django.tasks, the name of the structure that holds the failure. It shows to which site the task belongs.
    """

    place: TaskQueue
    id: str
    task: str
    failed_at: datetime | None
    error: str
    requeue: Callable[[], object]
    forget: Callable[[], object]
    holder: str = ""


class Overview:
    """The tasks of all applications of a cluster."""

    def __init__(self, store: Structures) -> None:
        self._store = store
        self._kinds: dict[str, str] = {}
        while names := store.names(after=next(reversed(self._kinds), "")):
            self._kinds |= names
        # The data of 0.2.0 has only results.
        self._apps = {one for end in (PENDING_SUFFIX, FAILED_SUFFIX, RESULTS_SUFFIX) for one in self._owners(end)}

    def queues(self) -> dict[str, TaskQueue]:
        """Return the queues of tasks by their names in the cluster. A queue exists only while it is in use."""
        found = {name: self._identify(name) for name, kind in self._kinds.items() if kind == "queue"}
        return {name: place for name, place in found.items() if place is not None}

    def applications(self) -> set[tuple[str, str]]:
        """Return the kind and the name of each application of Celery with a message or a recent worker, and of each
        collection of geraft_jobs.task with records of runs."""
        dicts = (name for name, kind in self._kinds.items() if kind == "dict")
        of_celery = (name.removesuffix(CELERY_BINDINGS) for name in dicts if name.endswith(CELERY_BINDINGS))
        with_runs = {*self._owners(PENDING_SUFFIX), *self._owners(FAILED_SUFFIX)}
        with_runs.update(filter(self._has_results, self._owners(RESULTS_SUFFIX)))
        return {(CELERY, app) for app in of_celery if self._is_in_use(app)} | {(DECORATOR, app) for app in with_runs}

    def failed(self) -> Iterator[FailedTask]:
        for app in self._owners(FAILED_SUFFIX):
            yield from self._failed_runs(Records(self._store, app))
        for name, kind in self._kinds.items():
            if kind == "cache" and name.startswith(DJANGO_RESULTS):
                yield from self._failed_django_tasks(name)
        for name, place in self.queues().items():
            yield from self._dead_letters(name, place)

    def _owners(self, suffix: str) -> list[str]:
        dicts = (name for name, kind in self._kinds.items() if kind == "dict")
        return [name.removesuffix(suffix) for name in dicts if name.endswith(suffix) and self._holds_runs(name)]

    def _holds_runs(self, name: str) -> bool:
        """Return whether the named dict holds runs of tasks, judged by whether its first key has the form of a run
        id."""
        try:
            return _matches(RUN_ID, next(iter(self._store.dict(name)), None))
        except UNDECODABLE:
            return False

    def _has_results(self, app: str) -> bool:
        """Return whether the first value in the dict of the application's results may be the result of a run."""
        try:
            first = next(iter(Records(self._store, app).results.values()), None)
        except UNDECODABLE:
            return True
        return isinstance(first, list) and len(first) == 2 and isinstance(first[1], str)

    def _is_in_use(self, app: str) -> bool:
        """Return whether a binding of the Celery application leads to a queue with messages, or to a recent worker.

        Other bindings prove nothing, because they remain after an application has got another name.
        """
        with suppress(*UNDECODABLE):
            for exchange, table in self._store.dict(app + CELERY_BINDINGS).items():
                if not isinstance(exchange, str) or not isinstance(table, dict):
                    return False
                for binding in table.values():
                    match binding:
                        case [str(), _, str(queue), int(expiry) | float(expiry), bool()]:
                            has_worker = exchange.endswith(CELERY_CONTROL) and expiry > time()
                            if has_worker or app + CELERY_INFIX + queue in self._kinds:
                                return True
                        case _:
                            return False
        return False

    def _identify(self, name: str) -> TaskQueue | None:
        if name.startswith(DJANGO_QUEUES):
            alias, _, queue = name.removeprefix(DJANGO_QUEUES).partition(" ")
            return TaskQueue(DJANGO, alias, queue)
        app, infix, queue = name.partition(CELERY_INFIX)
        if infix:
            return TaskQueue(CELERY, app, queue)
        for app in sorted({NAME, *self._apps}, key=len, reverse=True):
            if name.startswith(f"{app} "):
                return TaskQueue(DECORATOR, app, name.removeprefix(f"{app} "))
        return None

    def _failed_runs(self, records: Records) -> Iterator[FailedTask]:
        for id, failure in records.failed.items():
            if not is_failure(failure):
                continue
            yield FailedTask(
                TaskQueue(DECORATOR, records.name, failure["queue"]),
                id,
                failure["task"],
                datetime.fromtimestamp(failure["at"], UTC),
                failure["error"],
                partial(records.requeue, id),
                partial(records.failed.pop, id, None),
            )

    def _failed_django_tasks(self, results: str) -> Iterator[FailedTask]:
        alias, space, site = results.removeprefix(DJANGO_RESULTS).partition(" ")
        for id, held in read_pages(partial(self._store.cache_page, results), itemgetter(0)):
            if _matches(DJANGO_ID, id) and isinstance(held, dict) and held.get("status") == "FAILED":
                # Results of 0.2.0 lack the name of their queue in the cluster.
                queue = held.get("queue") or f"{DJANGO_QUEUES}{alias} {held['using']['queue_name']}{space}{site}"
                yield FailedTask(
                    self._identify(queue) or TaskQueue(DJANGO, alias, queue),
                    id,
                    held["task"],
                    held["finished_at"],
                    held["errors"][-1][1],
                    partial(self._requeue_django_task, results, queue, id, held),
                    partial(self._forget_django_task, results, id, held),
                    results,
                )

    def _requeue_django_task(self, results_name: str, queue: str, id: str, held: dict[str, Any]) -> bool:
        """Queue a failed Django task again, if its stored result still equals `held`. Return whether it was queued.

        This takes two writes, because transactions do not cover caches: one queues the task, and one resets its status.
        Between the two writes the task is still FAILED, and workers drop the messages of failed tasks. So both writes
        are made under a lock. A worker that finds a FAILED task waits for that lock, and then reads the result again.
        """
        results = self._store.cache(results_name)
        with result_lock(self._store, results_name, id):
            if held.get("lacks_arguments") or not _is_same_failure(results.get(id), held):
                return False
            self._store.queue(queue).put(id, priority=-held["using"]["priority"])
            results.set(id, {**held, "status": "READY", "finished_at": None})
            return True

    def _forget_django_task(self, results_name: str, id: str, held: dict[str, Any]) -> bool:
        results = self._store.cache(results_name)
        with result_lock(self._store, results_name, id):
            return _is_same_failure(results.get(id), held) and results.delete(id)

    def _dead_letters(self, name: str, place: TaskQueue) -> Iterator[FailedTask]:
        queue = self._store.queue(name)
        try:
            letters = list(queue.dead_letters())
        except UNDECODABLE as error:
            if place.kind == DECORATOR and place.app in self._apps:
                why = f"all {queue.sizes().dead} dead letters of the queue, as some can't be decoded here: {error}"
                yield FailedTask(place, f"{name} all", "", None, why, queue.retry_dead, queue.bury_dead)
            return
        for letter in letters:
            found = ("", "") if letter.why == NO_TASK else _id_and_task(place.kind, letter.value)
            if found is not None:
                yield FailedTask(
                    place,
                    found[0] or f"{name} {letter.number}",
                    found[1],
                    None,
                    f"dead letter after {letter.attempts} attempts: {letter.why}",
                    partial(queue.retry_dead, letter.number),
                    partial(queue.bury_dead, letter.number),
                    name if place.kind == DJANGO else "",
                )


def _is_same_failure(now: dict[str, Any] | None, before: dict[str, Any]) -> bool:
    return now is not None and (now["status"], now["finished_at"]) == ("FAILED", before["finished_at"])


def _matches(pattern: re.Pattern[str], value: Any) -> bool:
    return isinstance(value, str) and pattern.fullmatch(value) is not None


def _id_and_task(kind: str, value: Any) -> tuple[str, str] | None:
    """Return the task id and the task name in a message, each "" if it is missing. Return None if the message is not
    a task of this `kind`."""
    if kind == DJANGO:
        return (value, "") if _matches(DJANGO_ID, value) else None
    if kind == DECORATOR:
        return (value["id"], value["task"]) if is_call(value) else None
    try:
        fields = json.loads(value)
        if "body" not in fields or "delivery_tag" not in fields["properties"]:
            return None
        headers = fields.get("headers") or {}  # without id and task in plain kombu, and in Celery's protocol 1
        return str(headers.get("id", "")), str(headers.get("task", ""))
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return None
