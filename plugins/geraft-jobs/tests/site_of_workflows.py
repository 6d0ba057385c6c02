"""A Celery app with generated workflows, for test_jobs_like_redis.py. The variable URL names its broker and backend.

As a program, it runs the workflows of a seed and writes their outcomes to outcomes.json:

    python site_of_workflows.py SEED COUNT WORKERS

A workflow is described by nested dicts, so that a task can get one as an argument and replace itself with it.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import sys
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import celery
import geraft_jobs.celery  # noqa: F401  registers the transport
from celery import Celery, chain, chord, group, signals
from celery.result import ResultSet

from geraft.testing.cluster import wait_until

Shape = dict[str, Any]

URL = os.environ["URL"]
NOTES = Path("notes")
ERRORS = {"KeyError": KeyError, "ValueError": ValueError}
WAIT_SECONDS = 400
IS_OLD_CELERY = celery.VERSION[:2] < (5, 7)

app = Celery("workflows", broker=URL, backend=URL)
app.conf.update(
    task_acks_late=True,  # a message stays with the broker until its task has sent all that follows from it
    task_allow_error_cb_on_chord_header=os.environ["HANDLERS_ON_HEADER"] == "True",
    broker_connection_timeout=60,
    broker_connection_retry_on_startup=True,
    result_chord_join_timeout=60,
)


def note(*words: object) -> None:
    with NOTES.open("ab", buffering=0) as file:  # one write, so that the lines of several processes do not mix
        file.write(json.dumps(words).encode() + b"\n")


def notes() -> list[list[Any]]:
    return [json.loads(line) for line in NOTES.read_text().split("\n")[:-1]]


signals.worker_ready.connect(lambda sender, **_: note("ready", sender.hostname), weak=False)
signals.before_task_publish.connect(lambda **_: note("sent"), weak=False)


@signals.task_postrun.connect
def note_end(task: Any, kwargs: dict[str, Any], **_: object) -> None:
    note("ended", task.request.id, kwargs.get("shape", {}).get("name"), task.request.retries)


@app.task(name="work", bind=True, max_retries=2)
def work(self: Any, *given: object, shape: Shape) -> object:
    note("ran", shape["name"], given)
    if self.request.retries:
        # Celery sends a retry before it stores the state RETRY, which could then replace the final state.
        earlier_run = ["ended", self.request.id, shape["name"], self.request.retries - 1]
        wait_until("the earlier run has ended", lambda: earlier_run in notes(), WAIT_SECONDS)
    if self.request.retries < shape.get("retries", 0):
        raise self.retry(countdown=0)
    if "error" in shape:
        raise ERRORS[shape["error"]](shape["name"])
    if "replacement" in shape:
        return self.replace(build(shape["replacement"]))
    return f"{shape['name']}:{zlib.crc32(json.dumps(given).encode()):x}"


@app.task(name="called")
def called(request: Any = None, error: object = None, traceback: object = None, *, name: str) -> None:
    """An error handler that Celery calls directly."""
    note("ran", name, type(error).__name__)


@app.task(name="queued", bind=True)
def queued(self: Any, *_: object, name: str) -> None:
    """An error handler that Celery sends as a task, because it is bound."""
    note("ran", name, None)


def build(shape: Shape) -> Any:
    """Return the signature of a workflow."""
    members = [build(one) for one in shape.get("members", [])]
    if shape["kind"] == "task":
        signature = work.signature(kwargs={"shape": shape}, immutable=shape.get("immutable", False))
    elif shape["kind"] == "chord":
        signature = chord(members, build(shape["body"]))
    else:
        signature = chain(*members) if shape["kind"] == "chain" else group(members)
    if "link" in shape:
        signature.link(build(shape["link"]))
    for handler, name in shape.get("handlers", []):
        signature.link_error(app.signature(handler, kwargs={"name": name}))
    return signature


def ends_with_group(shape: Shape) -> bool:
    if shape["kind"] == "chord":
        return ends_with_group(shape["body"])
    return ends_with_group(shape["members"][-1]) if shape["kind"] == "chain" else shape["kind"] == "group"


def begins_with_chord(shape: Shape) -> bool:
    """Return whether the workflow begins with a chord. Celery turns a group at the start of a chain into one."""
    if shape["kind"] == "chain":
        return shape["members"][0]["kind"] == "group" or begins_with_chord(shape["members"][0])
    return shape["kind"] == "chord"


class Generator:
    """Generates one workflow. The names of its tasks and handlers begin with its number.

    Celery leaves some bodies PENDING for ever, such as that of a chord whose header contains a failed chord. It does so
    in every run, so these workflows are compared too.
    """

    def __init__(self, seed: int, number: int) -> None:
        self._random = random.Random(f"{seed} {number}")
        self._names = (f"{number}.{count}" for count in itertools.count())
        self._failure_rate = self._random.choice([0, 0.1, 0.3])

    def workflow(self) -> Shape:
        return self._shape(self._random.randint(1, 3), ["chain", "group", "chord", "chord"])

    def _happens(self, rate: float) -> bool:
        return self._random.random() < rate

    def _shape(self, depth: int, kinds: list[str]) -> Shape:
        kind = self._random.choice(kinds) if depth else "task"
        shape = self._task(depth) if kind == "task" else {"kind": kind}
        inner = ["task", "task", "task", "chain", "group", "chord"]
        # Celery 5.3 raises an internal error if a chord fails whose body is a chain. Its effects depend on which task
        # of the header has ended last. The members of a chain that follow a group or a chord become such a body too.
        # If a chain in a header ends with a group or a chord, that release may hang on Redis, or pass None as a result.
        in_sequence = ["task"] if IS_OLD_CELERY else inner
        if kind != "task":
            count = self._random.randint(1, 3)
            shape["members"] = [self._shape(depth - 1, in_sequence if kind == "chain" else inner) for _ in range(count)]
        if kind == "chain":
            # After a body that is a group, Celery starts a chord once for each task of that group, also on Redis. The
            # runs share their task ids, so the stored results depend on which run ends last.
            members = shape["members"]
            for number in range(1, len(members)):
                if ends_with_group(members[number - 1]) and begins_with_chord(members[number]):
                    members[number] = self._task(0)
        if kind == "chord":
            shape["body"] = self._shape(depth - 1, in_sequence)
        if self._happens(0.15):
            shape["link"] = self._task(0)
        if self._happens(0.7 if kind == "chord" else 0.2):
            handlers = self._random.choice([["called"], ["queued"], ["called", "queued"]])
            shape["handlers"] = [(handler, next(self._names)) for handler in handlers]
        return shape

    def _task(self, depth: int) -> Shape:
        shape: Shape = {"kind": "task", "name": next(self._names)}
        if self._happens(0.2):
            shape["immutable"] = True
        if self._happens(0.15):
            shape["retries"] = self._random.randint(1, 3)  # the third exceeds max_retries
        if self._happens(self._failure_rate):
            shape["error"] = self._random.choice(sorted(ERRORS))
        elif depth and self._happens(0.15):
            # In Celery 5.3, the results of a group that replaces a header task come in the order of their random ids.
            kinds = ["task"] if IS_OLD_CELERY else ["task", "chain", "group", "chord"]
            shape["replacement"] = self._shape(depth, kinds)
        return shape


def start(shape: Shape) -> Any:
    """Send a workflow, and return its result; None if Celery refuses it, as older releases do with some links."""
    try:
        return build(shape).apply_async()
    except TypeError, AttributeError:
        return None


def is_idle() -> bool:
    """Return whether no task is waiting or running."""
    if URL.startswith("geraft"):
        # Sends can't be counted here: each worker that finds a header complete prepares the body, but only one puts it.
        return not any(app.backend.store.queue("kombu queue celery").sizes())
    # Redis has no record of a message that is on its way to a worker.
    events = Counter(words[0] for words in notes())
    return events["sent"] == events["ended"]


def states_of(result: Any) -> Iterator[object]:
    """Yield the state and the value or error type of all tasks that can be reached from the result."""
    while result is not None:
        if isinstance(result, ResultSet):
            yield [list(states_of(one)) for one in result.results]
        else:
            meta = app.backend.get_task_meta(result.id)
            value = meta["result"]
            yield meta["status"], type(value).__name__ if isinstance(value, Exception) else value
        result = result.parent


def main(seed: int, count: int, workers: int) -> None:
    wait_until("the workers are ready", lambda: len(notes()) == workers, WAIT_SECONDS)
    worker_names = [name for _, name in notes()]
    shapes = [Generator(seed, number).workflow() for number in range(count)]
    results = [start(shape) for shape in shapes]
    wait_until("all tasks have ended", is_idle, WAIT_SECONDS)
    # A failed chord may revoke the tasks of its body. A worker answers the ping after it has handled those broadcasts.
    for name in worker_names:
        assert app.control.ping([name], timeout=WAIT_SECONDS)
    runs = sorted(json.dumps(words[1:]) for words in notes() if words[0] == "ran")
    outcomes = [
        {
            "workflow": shape,
            "states": list(states_of(result)),
            "runs": Counter(run for run in runs if run.startswith(f'["{number}.')),
        }
        for number, (shape, result) in enumerate(zip(shapes, results, strict=True))
    ]
    Path("outcomes.json").write_text(json.dumps(outcomes))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
