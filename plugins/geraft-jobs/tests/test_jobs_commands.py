"""`geraft tasks` against a real node, and the context in which `geraft worker` runs tasks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")

from click.testing import CliRunner, Result
from geraft_jobs import Tasks
from geraft_jobs.tasks_command import tasks as command

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

Call = Callable[..., Result]

FLASK_SITE = """
from flask import Flask, current_app, g
from geraft_jobs import task

def create_app():
    return Flask("made")

app = Flask("global")

@task
def look():
    print(current_app.name, g.get("seen"))
    g.seen = True

look.later(), look.later()
"""
DJANGO_SETTINGS = """
INSTALLED_APPS = ["django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
LOGGING = {"version": 1}
"""
DJANGO_SITE = """
from django.contrib.contenttypes.models import ContentType
from django.db import connection
from geraft_jobs import task

@task
def look():
    print(connection.connection)
    connection.ensure_connection()

look.later(), look.later()
"""
PATCHED_SITE = """
import time
from geraft_jobs import task

@task(time_limit_seconds=0.05)
def slow():
    time.sleep(20)  # until the time limit

@task
def beside():
    time.sleep(0.5)  # until after the limit of the other task
    print("not interrupted")

slow.later(), beside.later()
"""


@pytest.fixture
def address() -> str:
    return free_addresses(1)[0]


@pytest.fixture
def store(tmp_path: Path, address: str) -> Iterator[Structures]:
    opened = geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address})
    yield opened
    opened.node.stop()


@pytest.fixture
def call(store: Structures, address: str) -> Call:
    return lambda *arguments: CliRunner().invoke(command, [*arguments, "--seeds", address, "--timeout", "60"])


def test_failed_tasks_of_the_decorator_are_listed_and_requeued(store: Structures, call: Call) -> None:
    tasks = Tasks(store, name="my shop")
    errors = ["second", "first\x1b[2J"]

    @tasks.task(name="send", queue="mails")
    def send(to: str) -> str:
        if errors:
            raise ValueError(errors.pop())
        return to

    first, second = send.later("ann"), send.later("bob")
    send.later("eve", delay_seconds=3600)
    store.queue("no tasks").put(1)
    tasks.worker().run(until_empty=True)
    assert json.loads(call("--json").stdout) == [
        {"kind": "task", "app": "my shop", "queue": "mails", "ready": 0, "delayed": 1, "taken": 0, "failed": 2}
    ]
    listed, shown = call("failed", "--limit", "1"), call("failed", first.id)
    _, row = listed.stdout.splitlines()
    assert row.startswith(first.id) and row.endswith("ValueError: first\\x1b[2J") and "--limit" in listed.stderr
    assert "Traceback" in shown.stdout and "\x1b" not in shown.stdout

    assert call("requeue").exit_code == 2
    wrong = call("requeue", first.id, "other")
    assert (wrong.exit_code, wrong.stderr) == (1, "geraft: there is no failed task with the id other\n")
    assert call("requeue", "--all", "--queue", "other").stdout == "requeued: 0\n"
    assert (call("requeue", first.id).stdout, first.status) == ("requeued: 1\n", "pending")
    tasks.worker().run(until_empty=True)
    assert first.get(60) == "ann"
    assert json.loads(call("forget", "--all", "--json").stdout) == {"forgotten": [second.id]}
    assert json.loads(call("failed", "--json").stdout) == []


@geraft.register_type
@dataclass(frozen=True)
class Order:
    id: int


@pytest.mark.slow  # starts processes
def test_command_requeues_calls_whose_classes_it_lacks(store: Structures, tmp_path: Path) -> None:
    tasks, seen = Tasks(store), []
    bill = tasks.task(name="bill")(lambda order: seen.append(order) or 1 / (len(seen) - 1))
    argument = {Order(1): (Order(2), {3}), 4: 2**70}
    run = bill.later(argument)
    tasks.worker().run(until_empty=True)
    bill.later(Order(5))
    store.queue("tasks default", attempts_max=1).take().give_back()
    environment = {**os.environ, "GERAFT_DIRECTORY": str(tmp_path / "n1")}
    environment.pop("GERAFT_SEEDS", None)
    # Without client_of, a fault can't reach a cluster at the default address.
    start = (
        "from geraft_jobs import tasks_command as module; module.client_of = None;"
        "module.tasks(['requeue', '--all', '--json', '--timeout=60'])"
    )
    done = subprocess.run([sys.executable, "-c", start], env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"requeued": [run.id, "tasks default all"]}
    tasks.worker().run(until_empty=True)
    assert seen == [argument, Order(5), argument]


def test_dead_letters_of_celery_are_listed_and_requeued(store: Structures, call: Call, tmp_path: Path) -> None:
    celery = pytest.importorskip("celery")
    import geraft_jobs.celery  # noqa: F401

    with celery.Celery(broker="geraft://", broker_transport_options={"store": store}, set_as_current=False) as app:
        id = app.send_task("shop.send").id
    queue = store.queue("kombu queue celery", attempts_max=1)
    queue.put(json.dumps({"body": "no task", "properties": {"delivery_tag": "1"}}))
    for message in queue.take_many(2):
        message.give_back(why="deadly")
    place = {"kind": "celery", "app": "kombu", "queue": "celery"}
    failure = {**place, "failed_at": None, "error": "dead letter after 1 attempts: deadly"}
    assert json.loads(call("failed", "--json").stdout) == [
        {"id": id, "task": "shop.send", **failure},
        {"id": "kombu queue celery 2", "task": "", **failure},
    ]
    assert call("requeue", "--all", "--task", "shop.send").stdout == "requeued: 1\n"
    assert json.loads(call("--json").stdout) == [{**place, "ready": 1, "delayed": 0, "taken": 0, "failed": 1}]


def run_worker(directory: Path, address: str, site: str, *arguments: str, patch: str = "", **settings: str) -> Any:
    """Run a worker until it has run the tasks that its module queues."""
    (directory / "shop.py").write_text(site)
    settings |= {"GERAFT_DIRECTORY": str(directory / "n1"), "GERAFT_MEMBERS": f"n1={address}"}
    start = f"{patch}\nfrom geraft_jobs.command import worker; worker()"
    done = subprocess.run(
        [sys.executable, "-c", start, "shop", "--until-empty", *arguments],
        cwd=directory,
        env={**os.environ, **settings},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.slow  # starts processes
@pytest.mark.parametrize(("arguments", "name"), [((), "global"), (("--app", "shop:create_app", "--threads=2"), "made")])
def test_each_task_has_a_new_context_of_flask(
    tmp_path: Path, address: str, arguments: tuple[str, ...], name: str
) -> None:
    pytest.importorskip("flask")
    done = run_worker(tmp_path, address, FLASK_SITE, *arguments)
    assert (done.stdout.count(name), done.stdout.count("None")) == (2, 2), done.stderr


@pytest.mark.slow  # starts processes
def test_worker_sets_django_up_and_closes_its_connections(tmp_path: Path, address: str) -> None:
    pytest.importorskip("django")
    (tmp_path / "settings.py").write_text(DJANGO_SETTINGS)
    done = run_worker(tmp_path, address, DJANGO_SITE, DJANGO_SETTINGS_MODULE="settings")
    assert (done.stdout, done.stderr.count("succeeded in")) == ("None\nNone\n", 2), done.stderr


@pytest.mark.slow  # starts processes
def test_time_limit_interrupts_only_its_own_greenlet(tmp_path: Path, address: str) -> None:
    patch = "from gevent import monkey; monkey.patch_all()"
    done = run_worker(tmp_path, address, PATCHED_SITE, "--threads=2", patch=patch)
    assert (done.stdout, done.stderr.count("exceeded its time limit")) == ("not interrupted\n", 1), done.stderr
