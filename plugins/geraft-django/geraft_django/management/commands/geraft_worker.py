"""manage.py geraft_worker: runs the tasks that wait in the cluster."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError


class Command(BaseCommand):  # type: ignore[misc]
    help = "Run the tasks of django.tasks one after the other, until it is ended. Start as many as you like."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="The key of the backend in TASKS.")
        parser.add_argument(
            "--queue",
            action="append",
            help='Run the tasks of this queue, by default of the queue "default". Of several queues, each is served'
            " only while the earlier ones are empty.",
        )
        parser.add_argument("--take-turns", action="store_true", help="Serve the queues in turns, not in their order.")
        parser.add_argument("--until-empty", action="store_true", help="End when no task is ready.")

    def handle(
        self, *, backend: str, queue: str | list[str] | None, take_turns: bool, until_empty: bool, **_: Any
    ) -> None:
        try:
            from django.tasks import task_backends

            from geraft_django.tasks import GeraftTasks
        except ImportError as error:
            raise CommandError(f"tasks need Django 6: {error}") from error

        tasks = task_backends[backend]
        if not isinstance(tasks, GeraftTasks):
            raise CommandError(f"the BACKEND of TASKS[{backend!r}] must be geraft_django.tasks.GeraftTasks")
        names = [queue] if isinstance(queue, str) else queue or ["default"]  # call_command passes a single name
        tasks.worker(*names, take_turns=take_turns).run(until_empty=until_empty)
