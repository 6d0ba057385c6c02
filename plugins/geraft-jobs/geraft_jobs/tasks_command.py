"""geraft tasks: shows the queues and the failed tasks of a cluster, and queues failed tasks again."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any

import click

from geraft.admin.command import (
    Failed,
    TextParam,
    Verb,
    VerbGroup,
    client_of,
    cluster_options,
    confirm_choice,
    current_credentials,
    current_site,
    current_site_call,
    for_terminal,
    timeout_option,
)
from geraft.cli.data import ITEMS_SHOWN, structures_of
from geraft.cli.table import render_table
from geraft.client import Client
from geraft.config import Config
from geraft.names import printable
from geraft.node.directory_client import directory_client
from geraft.opening import storage_in
from geraft.sites import read_setting
from geraft.structures import Sizes, Structures
from geraft_jobs.overview import CELERY, DECORATOR, DJANGO, FailedTask, Overview
from geraft_jobs.places import members_of


class TasksGroup(VerbGroup):
    """A click command group that runs the subcommand `queues` if none is given."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        if not args or (args[0].startswith("-") and args[0] not in context.help_option_names):
            args = ["queues", *args]
        return super().parse_args(context, args)


@click.group(cls=TasksGroup)
def tasks() -> None:
    """Show task queues, and queue failed tasks again.

    The command shows the queues and the failed tasks of geraft_jobs.task, django.tasks and Celery.

    Without a command, it shows the queues. Without --seeds, GERAFT_DIRECTORY names the node, as for geraft worker.

    The command recognises task queues by their names. So it may also show the sizes of an unrelated queue with a
    similar name, such as "print queue eu". It lists and changes only dead letters that have the form of a task, or that
    a task worker has refused. If one dead letter has an argument of a registered class, the command treats all dead
    letters of that queue as a single item, which it lists, requeues or forgets as a whole. For django.tasks, the
    command reads all results to find the failed ones.

    Under `manage.py`, --all leaves the django.tasks of other sites alone. Under `flask`, it leaves all django.tasks
    alone, unless --kind or --app selects them. Other tasks do not record their site. So under both commands, --all
    without --app first prints their applications, and asks at a terminal. `forget` refuses instead if several
    applications of one kind are in use, unless --task selects tasks of only one. A Celery application is in use while
    one of its declared queues has a message, and for ten minutes after a worker with remote control has run. An
    application of geraft_jobs.task is in use while the cluster has a record of one of its runs.

    \b
    Example
      geraft tasks
      geraft tasks failed
      geraft tasks requeue --all --task shop.tasks.send_mail
    """


def json_option(verb: Verb) -> Verb:
    return click.option("--json", "as_json", is_flag=True, help="Print JSON.")(verb)


def selection_options(verb: Verb) -> Verb:
    """Decorate a click command with the parameters that select failed tasks: IDS, --kind, --app, --queue and --task.

    Also adds the common options for the cluster, the timeout and JSON output.
    """
    for option in (
        click.option("--task", type=TextParam(), help="Only tasks of this name."),
        click.option("--queue", type=TextParam(), help="Only tasks of this queue."),
        click.option("--app", type=TextParam(), help="Only tasks of this application."),
        click.option("--kind", type=click.Choice([DECORATOR, DJANGO, CELERY]), help="Only tasks of this kind."),
        click.argument("ids", nargs=-1, type=TextParam(), metavar="[ID]..."),
    ):
        verb = option(verb)
    return cluster_options(timeout_option(json_option(verb)))


@tasks.command()
@cluster_options
@timeout_option
@json_option
def queues(as_json: bool, **options: Any) -> None:
    """Show the numbers of ready, delayed, taken and failed tasks of each queue that is in use.

    \b
    Example
      geraft tasks queues --seeds 10.0.0.1:7001
    """
    with _connected(options) as store:
        overview = Overview(store)
        sizes = {place: store.queue(name).sizes() for name, place in overview.queues().items()}
        failures = Counter(one.place for one in overview.failed())
    columns = ("kind", "app", "queue", "ready", "delayed", "taken", "failed")
    rows = [
        (*place, *sizes.get(place, Sizes(0, 0, 0, 0))[:3], failures[place]) for place in sorted({*sizes, *failures})
    ]
    if as_json:
        click.echo(json.dumps([dict(zip(columns, row, strict=True)) for row in rows], indent=2))
    else:
        _print_table(columns, rows)


@tasks.command()
@selection_options
@click.option(
    "--limit", type=click.IntRange(min=0), default=ITEMS_SHOWN, show_default=True, help="Number of tasks; 0 for all."
)
def failed(as_json: bool, limit: int, **options: Any) -> None:
    """List the failed tasks with the last line of their errors, or show the tracebacks of those with these ids.

    For Celery these are the dead letters.

    \b
    Example
      geraft tasks failed --queue mails
    """
    with _connected(options) as store:
        found = list(islice(_selected(store, options), limit + 1 if limit and not options["ids"] else None))
    if not options["ids"] and 0 < limit < len(found):
        found.pop()
        click.echo(f"these are the first {limit} tasks: geraft tasks failed has the option --limit", err=True)
    described = [_describe(one) for one in found]
    if as_json:
        click.echo(json.dumps(described, indent=2))
        return
    columns = ("id", "kind", "app", "queue", "task", "failed_at", "error")
    if not options["ids"]:
        brief = [{**one, "error": one["error"].rstrip().rpartition("\n")[2][:200]} for one in described]
        _print_table(columns, [[one[column] or "-" for column in columns] for one in brief])
        return
    for one in described:
        click.echo("  ".join(printable(one[column] or "-") for column in columns[:-1]))
        for line in for_terminal(one["error"].rstrip().encode()).split("\n"):
            click.echo(f"  {line}")


@tasks.command()
@selection_options
@click.option("--all", "is_all", is_flag=True, help="All failed tasks that the other options select.")
def requeue(**options: Any) -> None:
    """Queue failed tasks again, with their ids, arguments and priorities.

    For django.tasks, requeue takes two writes. If it is interrupted between them, the task is still FAILED: requeue it
    again, and expect that it may run twice.

    \b
    Example
      geraft tasks requeue --all --queue mails
    """
    _change("requeued", lambda one: one.requeue(), options)


@tasks.command()
@selection_options
@click.option("--all", "is_all", is_flag=True, help="All failed tasks that the other options select.")
def forget(**options: Any) -> None:
    """Delete failed tasks, which then can't be queued again.

    \b
    Example
      geraft tasks forget --all --kind celery
    """
    _change("forgotten", lambda one: one.forget(), options, deletes=True)


def _change(
    done: str, change: Callable[[FailedTask], object], options: dict[str, Any], *, deletes: bool = False
) -> None:
    if options["is_all"] == bool(options["ids"]):
        raise click.UsageError("give either the ids of failed tasks or --all")
    with _connected(options) as store:
        # A list, so that a task that fails again meanwhile is not selected twice.
        selected = list(_selected(store, options))
        if options["is_all"]:
            selected = _of_this_site(selected, store, options, deletes=deletes)
        changed = [(one.id, change(one)) for one in selected]
    ids = [id for id, is_changed in changed if is_changed]
    click.echo(json.dumps({done: ids}, indent=2) if options["as_json"] else f"{done}: {len(ids)}")
    if len(ids) < len(changed):
        left = ", ".join(id for id, is_changed in changed if not is_changed)
        raise Failed(
            "these tasks were skipped, because they have changed meanwhile or their arguments were too large to"
            f" keep: {left}"
        )


def _of_this_site(
    selected: list[FailedTask], store: Structures, options: dict[str, Any], *, deletes: bool
) -> list[FailedTask]:
    """Return the tasks that --all means for the site of the command; all of them if the command has no site.

    The cluster records to which site the tasks of django.tasks belong. The applications of other tasks are announced,
    unless the user has named one. Raises Failed if the user declines, and click.UsageError if the command would delete
    tasks of one of several applications.
    """
    call = current_site_call()
    if call is None:
        return selected
    holders = {one.holder for one in selected if one.holder}
    if call.names_in is not None:
        foreign = set(filter(call.names_in(store).is_of_other_site, holders))
    elif call.is_from_environment or options["kind"] or options["app"]:
        foreign = set()
    else:  # a Flask site has no django.tasks
        foreign = holders
    if left := sum(one.holder in foreign for one in selected):
        click.echo(f"geraft: failed tasks of other sites, which --all leaves alone: {left}", err=True)
    selected = [one for one in selected if one.holder not in foreign]
    unclear = [one for one in selected if not one.holder or call.names_in is None]
    if unclear and options["app"] is None:
        counts = Counter(f"{one.place.app!r} ({one.place.kind})" for one in unclear)
        listed = ", ".join(f"{count} of {app}" for app, count in sorted(counts.items()))
        if deletes:
            _check_only_application(unclear, Overview(store).applications() if options["task"] is None else set())
        confirm_choice(f"without --app, --all includes the failed tasks of every application in the cluster: {listed}")
    return selected


def _check_only_application(selected: list[FailedTask], in_use: set[tuple[str, str]]) -> None:
    """Raise click.UsageError unless each selected kind of task has only one application.

    in_use: the kinds and names of further applications that count. The site's own may have no failed task at present.
    """
    applications = in_use | {(one.place.kind, one.place.app) for one in selected}
    for kind in sorted({one.place.kind for one in selected}):
        names = sorted(repr(app) for its_kind, app in applications if its_kind == kind)
        if len(names) > 1:
            raise click.UsageError(
                f"--app is required: the cluster has several applications of the kind {kind}, perhaps of other sites:"
                f" {', '.join(names)}"
            )


def _client(options: dict[str, Any]) -> Client:
    """Return a client for the cluster. The cluster comes from the command options or the site's settings, or else
    from GERAFT_DIRECTORY."""
    directory = read_setting("DIRECTORY", os.environ.get("GERAFT_DIRECTORY"))
    has_seeds = click.get_current_context().get_parameter_source("seeds") is not click.core.ParameterSource.DEFAULT
    if not directory or has_seeds or options["group"] or current_site() is not None:
        return client_of(options["seeds"], options["timeout_seconds"], options["group"])
    storage = storage_in(os.path.abspath(directory))
    if not os.path.exists(storage.path):
        raise Failed(f"GERAFT_DIRECTORY names {directory}, which holds no node: correct it, or give --seeds")
    return directory_client(
        storage,
        tuple(address for _, address in members_of(os.environ.get("GERAFT_MEMBERS", ""))),
        exactly_once=False,
        message_bytes_max=Config().largest_message_bytes,
        tls=current_credentials(),
        timeout_seconds=options["timeout_seconds"],
    )


@contextmanager
def _connected(options: dict[str, Any]) -> Iterator[Structures]:
    with _client(options) as client:
        yield structures_of(client).with_options(timeout_seconds=options["timeout_seconds"])


def _selected(store: Structures, options: dict[str, Any]) -> Iterator[FailedTask]:
    """Yield the failed tasks that the options select. Raises Failed at the end if one of the ids was not among them."""
    ids = set(options["ids"])
    missing = set(ids)
    for one in Overview(store).failed():
        fields = {**one.place._asdict(), "task": one.task}
        if (not ids or one.id in ids) and all(options[name] in (None, value) for name, value in fields.items()):
            missing.discard(one.id)
            yield one
    if missing:
        raise Failed(f"there is no failed task with the id {', '.join(sorted(missing))}")


def _describe(one: FailedTask) -> dict[str, Any]:
    failed_at = one.failed_at and one.failed_at.isoformat(timespec="seconds")
    return {"id": one.id, **one.place._asdict(), "task": one.task, "failed_at": failed_at, "error": one.error}


def _print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    texts = [[printable(str(cell)) for cell in row] for row in rows]
    cells = {name.upper(): [row[number] for row in texts] for number, name in enumerate(columns)}
    for line in render_table(cells, left_aligned=cells):
        click.echo(line.plain.rstrip())
