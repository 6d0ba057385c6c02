"""geraft worker: runs the tasks of an application."""

from __future__ import annotations

import importlib
import logging
import os
import sys

import click

from geraft.errors import ConfigError
from geraft_jobs.tasks import Tasks, tasks


@click.command()
@click.argument("modules", nargs=-1, required=True, metavar="MODULE...")
@click.option("--queue", "queues", multiple=True, help="Run the tasks of this queue only; may be given several times.")
@click.option("--threads", type=click.IntRange(1, 1000), default=1, show_default=True, help="Tasks at a time.")
@click.option("--until-empty", is_flag=True, help="End when no task is ready.")
def worker(modules: tuple[str, ...], queues: tuple[str, ...], threads: int, until_empty: bool) -> None:
    """Run the tasks that these modules define with geraft_jobs.task, until SIGTERM or Ctrl-C.

    Start as many workers as you like, on any machine. GERAFT_DIRECTORY names the directory of the node on this machine,
    unless the modules call geraft_jobs.use.

    \b
    Example
      GERAFT_DIRECTORY=/srv/shop/n1 geraft worker shop.tasks
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    sys.path.insert(0, os.getcwd())  # as for python -m
    found: list[Tasks] = [tasks]
    for name in modules:
        try:
            module = importlib.import_module(name)
        except ImportError as error:
            raise click.UsageError(f"{name!r} can't be imported: {error}") from error
        found += [one for one in vars(module).values() if isinstance(one, Tasks) and one not in found]
    used = [one for one in found if one.known]
    if len(used) != 1:
        raise ConfigError(
            f"{', '.join(modules)} must define tasks, by the decorator of one geraft_jobs.Tasks or geraft_jobs.task"
        )
    used[0].worker(queues, threads=threads).run(until_empty=until_empty)
