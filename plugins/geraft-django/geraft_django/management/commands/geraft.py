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
from geraft_django import conf, during_tests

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


def management_arguments() -> list[str]:
    """Return the management command in which the caller runs, followed by its arguments; [] if there is none."""
    # sys.argv would not do: it may be that of another program, and manage.py may pass other arguments.
    calls = (frame for frame, _ in walk_stack(sys._getframe()) if frame.f_code is ManagementUtility.execute.__code__)
    return next((frame.f_locals["self"].argv[1:] for frame in calls), [])


def run_before_first_query(arguments: list[str]) -> None:
    """If Django is loading the apps for `manage.py geraft`, run that command as soon as an app would open the node.

    arguments: the result of management_arguments().
    """
    global _early
    if arguments[:1] == ["geraft"] and _early is None:
        from geraft.cli import is_verb_of_plugin

        if not is_verb_of_plugin(arguments[1:]):
            _early = EarlyCommand(conf.SETTING_FORMAT, arguments[1:], lambda _: _run_and_exit(arguments[1:]))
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

    site = conf.site_of(conf.read_settings())
    during_tests.refuse_site_directory(site.directory)
    run_for_site(
        site,
        arguments,
        databases=databases_of_models(),
        names_in=names_in,
        prog_name="manage.py geraft",
        standalone_mode=standalone_mode,
    )
