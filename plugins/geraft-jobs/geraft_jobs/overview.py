"""Finds the queues and the failed tasks of the decorator, of django.tasks and of Celery, by their names in the cluster.

It reads what those store, and imports neither Django nor Celery, nor the code of the application.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

from geraft.errors import NothingHappened, OutcomeUnknown
from geraft.structures import Structures
from geraft.structures.pages import read_pages
from geraft_jobs.records import FAILED_SUFFIX, NAME, PENDING_SUFFIX, RESULTS_SUFFIX, Records

DECORATOR, DJANGO, CELERY = "task", "django", "celery"
DJANGO_QUEUES, DJANGO_RESULTS = "django tasks ", "django task results "
"""Prefixes of names in geraft_django.tasks. The alias of the backend follows."""
CELERY_INFIX = " queue "


class TaskQueue(NamedTuple):
    """A queue of tasks. app: the name of the Tasks, the alias of Django's backend, or Celery's name with its prefix."""

    kind: str
    app: str
    queue: str


class FailedTask(NamedTuple):
    """A task that has failed for good. requeue and forget return False if it is no longer in that state."""

    place: TaskQueue
    id: str
    task: str
    failed_at: datetime | None
    error: str
    requeue: Callable[[], object]
    forget: Callable[[], object]


class Overview:
    """The tasks of all applications of a cluster."""

    def __init__(self, store: Structures) -> None:
        self._store = store
        self._kinds: dict[str, str] = {}
        while names := store.names(after=next(reversed(self._kinds), "")):
            self._kinds |= names
        self._apps = sorted({NAME, *self._owners(PENDING_SUFFIX), *self._owners(FAILED_SUFFIX)}, key=len, reverse=True)
        self._apps_with_results = sorted(self._owners(RESULTS_SUFFIX), key=len, reverse=True)

    def queues(self) -> dict[str, TaskQueue]:
        """Return the queues of tasks by their names in the cluster. A queue exists only while it is in use."""
        found = {name: self._identify(name) for name, kind in self._kinds.items() if kind == "queue"}
        return {name: place for name, place in found.items() if place is not None}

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
        return [name.removesuffix(suffix) for name in dicts if name.endswith(suffix)]

    def _identify(self, name: str) -> TaskQueue | None:
        if name.startswith(DJANGO_QUEUES):
            alias, _, queue = name.removeprefix(DJANGO_QUEUES).partition(" ")
            return TaskQueue(DJANGO, alias, queue)
        app, infix, queue = name.partition(CELERY_INFIX)
        if infix:
            return TaskQueue(CELERY, app, queue)
        for app in (*self._apps, *self._apps_with_results):  # processes of 0.2.0 write only results
            if name.startswith(f"{app} "):
                return TaskQueue(DECORATOR, app, name.removeprefix(f"{app} "))
        return None

    def _failed_runs(self, records: Records) -> Iterator[FailedTask]:
        for id, failure in records.failed.items():
            yield FailedTask(
                TaskQueue(DECORATOR, records.name, failure["queue"]),
                id,
                failure["call"]["task"],
                datetime.fromtimestamp(failure["at"], UTC),
                failure["error"],
                partial(records.requeue, id),
                partial(records.failed.pop, id, None),
            )

    def _failed_django_tasks(self, results: str) -> Iterator[FailedTask]:
        alias, space, site = results.removeprefix(DJANGO_RESULTS).partition(" ")
        for id, held in read_pages(partial(self._store.cache_page, results), itemgetter(0)):
            if held["status"] == "FAILED":
                # Results of 0.2.0 lack the name of their queue in the cluster.
                queue = held.get("queue") or f"{DJANGO_QUEUES}{alias} {held['using']['queue_name']}{space}{site}"
                yield FailedTask(
                    self._identify(queue) or TaskQueue(DJANGO, alias, queue),
                    id,
                    held["task"],
                    held["finished_at"],
                    held["errors"][-1][1],
                    partial(self._requeue_django_task, results, queue, id),
                    partial(self._store.cache(results).delete, id),
                )

    def _requeue_django_task(self, results_name: str, queue: str, id: str) -> bool:
        """Queue the task again. This takes two writes, as transactions do not cover caches."""
        results = self._store.cache(results_name)
        held = results.get(id)
        if held is None or held["status"] != "FAILED" or held.get("lacks_arguments"):
            return False
        results.set(id, {**held, "status": "READY", "finished_at": None})
        try:
            self._store.queue(queue).put(id, priority=-held["using"]["priority"])
        except (NothingHappened, OutcomeUnknown) as error:
            raise OutcomeUnknown(f"task {id} is READY, but may be in no queue: enqueue it anew. {error}") from error
        return True

    def _dead_letters(self, name: str, place: TaskQueue) -> Iterator[FailedTask]:
        queue = self._store.queue(name)
        for letter in queue.dead_letters():
            id, task = _id_and_task(place.kind, letter.value)
            yield FailedTask(
                place,
                id or f"{name} {letter.number}",
                task,
                None,
                f"dead letter after {letter.attempts} attempts: {letter.why}",
                partial(queue.retry_dead, letter.number),
                partial(queue.bury_dead, letter.number),
            )


def _id_and_task(kind: str, value: Any) -> tuple[str, str]:
    """Return the id and the name of the task in a message; "" for what it lacks."""
    if kind == DJANGO:
        return str(value), ""
    try:
        fields = json.loads(value)["headers"] if kind == CELERY else value
        return str(fields["id"]), str(fields["task"])
    except (ValueError, TypeError, KeyError):  # a message of kombu that is no task, or one of Celery's protocol 1
        return "", ""
