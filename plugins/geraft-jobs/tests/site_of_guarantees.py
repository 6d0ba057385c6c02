"""One task, in each way of docs/sites/tasks.md, for the sites and workers of test_jobs_guarantees.py. WAY selects the
way."""

from __future__ import annotations

import json
import os
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

WAY = os.environ["WAY"]
DIRECTORY = os.environ["GERAFT_DIRECTORY"]
LEASE_SECONDS = float(os.environ["LEASE_SECONDS"])


def carry_out(name: str, how: str) -> str:
    """Append the id of this process to the file NAME.runs, act as `how` says, and return the name."""
    runs = Path(f"{name}.runs")
    is_first = not runs.exists()
    with runs.open("a") as file:
        file.write(f"{os.getpid()}\n")
    if how == "raise" or (how == "retry" and is_first):
        raise ValueError(name)
    if how == "exit" and is_first:
        sys.exit(3)
    while how == "hold" and not Path(f"{name}.go").exists():
        time.sleep(0.05)  # until the test lets the task end
    Path(f"{name}.ended").touch()
    return name


if WAY == "later":
    from geraft_jobs import TaskFailed, Tasks

    tasks = Tasks(lease_seconds=LEASE_SECONDS)
    act = tasks.task(retries=2, name="act")(carry_out)

    def send(name: str, how: str, delay_seconds: float) -> str:
        return act.later(name, how, delay_seconds=delay_seconds).id

    def outcome(id: str) -> Any:
        run = act.run(id)
        try:
            return run.get() if run.is_done else None
        except TaskFailed as error:
            return "failed: " + str(error).splitlines()[-1].partition(":")[0]

elif WAY == "django":
    import django
    from django.tasks import task

    django.setup()

    @task
    def act(name: str, how: str) -> str:
        return carry_out(name, how)

    def send(name: str, how: str, delay_seconds: float) -> str:
        run_after = datetime.now(UTC) + timedelta(seconds=delay_seconds) if delay_seconds else None
        return act.using(run_after=run_after).enqueue(name, how).id

    def outcome(id: str) -> Any:
        result = act.get_result(id)
        if result.status == "FAILED":
            return f"failed: {result.errors[-1].exception_class.__name__}"
        return result.return_value if result.is_finished else None

else:
    import geraft_jobs.celery  # noqa: F401
    from celery import Celery

    app = Celery("site", broker=f"geraft://{DIRECTORY}", backend=f"geraft://{DIRECTORY}")
    app.conf.update(
        broker_connection_retry_on_startup=True,
        broker_transport_options={"name": WAY, "lease_seconds": LEASE_SECONDS},
        result_backend_transport_options={"name": WAY},
    )
    if WAY == "celery_late":
        app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)

    @app.task(bind=True, name="act")
    def act(self: Any, name: str, how: str) -> str:
        try:
            return carry_out(name, how)
        except ValueError:
            if how == "retry":
                raise self.retry(countdown=0) from None
            raise

    def send(name: str, how: str, delay_seconds: float) -> str:
        return act.apply_async((name, how), countdown=delay_seconds or None).id

    def outcome(id: str) -> Any:
        result = act.AsyncResult(id)
        if not result.ready():
            return None
        return result.result if result.successful() else f"failed: {type(result.result).__name__}"


def serve() -> None:
    """Be the site: read a call of `send` or `outcome` from each line, and print the answer as JSON."""
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps({"send": send, "outcome": outcome}[function](*arguments)), flush=True)
