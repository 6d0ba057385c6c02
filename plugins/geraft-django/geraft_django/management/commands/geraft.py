"""manage.py geraft: the command line of geraft, for the cluster in the settings."""

from __future__ import annotations

import sys
from argparse import REMAINDER, ArgumentParser
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand

from geraft.errors import ConfigError
from geraft_django import conf


class Command(BaseCommand):  # type: ignore[misc]
    help = "Look at the cluster of this site and run it: manage.py geraft status, backup, monitor, transfer ..."
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Pass all further arguments to geraft, which has options of its own and ends the process."""
        try:
            _geraft(argv[2:], standalone_mode=True)
        except (ImproperlyConfigured, ConfigError) as error:
            sys.exit(f"manage.py geraft: {error}")

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("args", nargs=REMAINDER)

    def handle(self, *args: str, **options: Any) -> None:
        """Run for call_command. Raises the errors of the subcommand."""
        _geraft(list(args), standalone_mode=False)


def _geraft(arguments: list[str], *, standalone_mode: bool) -> None:
    from geraft.cli import run_for_site

    site = conf.site_of(conf.read_settings())
    run_for_site(site, arguments, prog_name="manage.py geraft", standalone_mode=standalone_mode)
