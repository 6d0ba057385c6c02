"""geraft worker: runs the tasks of an application."""

from __future__ import annotations

import importlib
import logging
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import ModuleType

import click

from geraft.admin.command import AppFactoryParam, describe_user_error
from geraft.errors import ConfigError, GeraftError
from geraft_jobs.frameworks import application_context, flask_app_in, flask_app_of, set_up_django
from geraft_jobs.running import log
from geraft_jobs.tasks import Tasks, tasks


@click.command()
@click.argument("modules", nargs=-1, required=True, metavar="MODULE...")
@click.option("--queue", "queues", multiple=True, help="Run the tasks of this queue only; may be given several times.")
@click.option("--take-turns", is_flag=True, help="Serve the named queues in turns, not the earlier ones first.")
@click.option("--threads", type=click.IntRange(1, 1000), default=1, show_default=True, help="Tasks at a time.")
@click.option(
    "--time-limit",
    "time_limit_seconds",
    type=click.FloatRange(min=0, min_open=True),
    metavar="SECONDS",
    help="Time limit of the tasks that have none of their own.",
)
@click.option("--app", metavar="MODULE:NAME", help="App of Flask, or its factory, in whose context the tasks run.")
@click.option("--until-empty", is_flag=True, help="End when no task is ready. Schedules do not run.")
def worker(
    modules: tuple[str, ...],
    queues: tuple[str, ...],
    take_turns: bool,
    threads: int,
    time_limit_seconds: float | None,
    app: str | None,
    until_empty: bool,
) -> None:
    """Run background tasks until SIGTERM or Ctrl-C. The given modules define the tasks with geraft_jobs.task.

    Start as many workers as you like, on any machine. GERAFT_DIRECTORY names the directory of the node on this machine,
    unless the modules call geraft_jobs.use. Django is set up if DJANGO_SETTINGS_MODULE is set.

    Without --queue, the worker serves all queues of the modules' tasks in turns. Of several named queues, each is
    served only while the earlier ones are empty. At SIGTERM the worker finishes its running tasks first.

    Tasks run in the context of a Flask app: that of --app, else that of `flask geraft worker`, else the only app among
    the globals of the modules.

    \b
    Example
      GERAFT_DIRECTORY=/srv/shop/n1 geraft worker shop.tasks
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    sys.path.insert(0, os.getcwd())  # as for python -m
    with _usage_errors("Django can't be set up"):
        set_up_django()
    flask_app = None
    if app is not None:
        named = AppFactoryParam().convert(app, None, click.get_current_context())
        with _usage_errors(f"{app!r} can't make an app"):
            flask_app = flask_app_of(named)
    imported = [_import(name) for name in modules]
    log.disabled = False  # logging.config disables existing loggers by default
    context = partial(application_context, flask_app or flask_app_in(imported))
    turns = take_turns or None  # by default, only queues that are not named take turns
    with context():  # the store may be that of the current app
        made = _tasks_of(imported).worker(
            queues,
            threads=threads,
            take_turns=turns,
            time_limit_seconds=time_limit_seconds,
            context=context,
        )
    made.run(until_empty=until_empty)


def _import(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise click.UsageError(f"{name!r} can't be imported: {error}") from error


def _tasks_of(modules: Sequence[ModuleType]) -> Tasks:
    """Return the only Tasks object on which tasks are defined. Raises ConfigError."""
    found = {one for module in modules for one in vars(module).values() if issubclass(type(one), Tasks)}
    used: list[Tasks] = [one for one in {tasks, *found} if one.known]
    if len(used) != 1:
        names = ", ".join(module.__name__ for module in modules)
        raise ConfigError(
            f"{names} must define tasks, all with geraft_jobs.task or all with the same geraft_jobs.Tasks object"
        )
    return used[0]


@contextmanager
def _usage_errors(what: str) -> Iterator[None]:
    try:
        yield
    except GeraftError:
        raise
    except Exception as error:  # from the user's code
        raise click.UsageError(f"{what}: {describe_user_error(error)}") from error
