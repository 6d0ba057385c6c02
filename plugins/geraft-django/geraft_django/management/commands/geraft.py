"""manage.py geraft: the command line of geraft, for the cluster in the settings."""

from __future__ import annotations

import sys
from argparse import REMAINDER, ArgumentParser
from traceback import walk_stack
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management import ManagementUtility
from django.core.management.base import BaseCommand

from geraft.admin.early_command import EarlyCommand
from geraft.errors import ConfigError
from geraft.sites import BEFORE_OPEN
from geraft_django import conf

_early: EarlyCommand | None = None
"""The command for which Django has loaded the apps in this process."""


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "Run a command of geraft for the cluster of this site, as in `manage.py geraft status`. The command reaches the"
        " local node through a Unix socket in the data directory, as `flask geraft` and `geraft db` do. So it also"
        " works in a second container with the same volume and the same user. It reaches the other members over TCP."
        " With addresses in --seeds or GERAFT_SEEDS, it uses TCP for the local node too."
    )
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Pass all further arguments to geraft, which has options of its own and ends the process."""
        if _early is not None:
            _early.finish(lambda: _run_and_exit(argv[2:]))
        _run_and_exit(argv[2:])

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("args", nargs=REMAINDER)

    def handle(self, *args: str, **options: Any) -> None:
        """Run for call_command. Raises the errors of the subcommand."""
        _geraft(list(args), standalone_mode=False)


def run_before_first_query() -> None:
    """If Django is loading the apps for `manage.py geraft`, run that command as soon as an app would open the node."""
    global _early
    # sys.argv would not do: it may be that of another program, and manage.py may pass other arguments.
    calls = (frame for frame, _ in walk_stack(sys._getframe()) if frame.f_code is ManagementUtility.execute.__code__)
    argv: list[str] = next((frame.f_locals["self"].argv for frame in calls), [])
    if argv[1:2] == ["geraft"] and _early is None:
        from geraft.cli import is_verb_of_plugin

        if not is_verb_of_plugin(argv[2:]):
            _early = EarlyCommand(conf.SETTING_FORMAT, argv[2:], lambda _: _run_and_exit(argv[2:]))
            BEFORE_OPEN.append(_early.before_open)


def _run_and_exit(arguments: list[str]) -> None:
    try:
        _geraft(arguments, standalone_mode=True)
    except (ImproperlyConfigured, ConfigError) as error:
        sys.exit(f"manage.py geraft: {error}")


def _geraft(arguments: list[str], *, standalone_mode: bool) -> None:
    from geraft.cli import run_for_site
    from geraft_django.opened import names_in
    from geraft_django.own_databases import databases_of_models

    run_for_site(
        conf.site_of(conf.read_settings()),
        arguments,
        databases=databases_of_models(),
        names_in=names_in,
        prog_name="manage.py geraft",
        standalone_mode=standalone_mode,
    )
