"""manage.py geraft_export_media: copies uploaded files from the cluster or its backup into a directory."""

import sys
from argparse import ArgumentParser
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import click
from django.core.management.base import BaseCommand, CommandError

from geraft.cli.media import export_media
from geraft_django import conf
from geraft_django.own_databases import databases_of_uploads


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "Write the uploaded files into DIR. It replaces no file, and may be run again. All files are exported as of"
        " one moment, with their modification times and the permissions of your umask. A killed export may leave a"
        " file .geraft-*.temporary behind, but no incomplete file under its real name. --at needs space in the"
        " temporary directory."
    )
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("directory", metavar="DIR")
        parser.add_argument("names", metavar="NAME", nargs="*", default=[], help="A file or directory; by default all.")
        parser.add_argument("--at", metavar="TIME", help="Export the files of this time, such as '10 minutes ago'.")
        parser.add_argument(
            "--stale", action="store_true", help="Export this node's copy without asking a leader. It may lack commits."
        )
        parser.add_argument("--database", help="The database of the files; by default that of the default storage.")

    def handle(self, **options: Any) -> None:
        try:
            arguments = ["--database", options["database"] or databases_of_uploads().choose("uploads", "--database")]
        except click.UsageError as error:
            raise CommandError(error.format_message()) from error
        if options["at"] is not None:
            arguments += ["--at", str(options["at"])]
        if options["stale"]:
            arguments.append("--stale")
        arguments += ["--", options["directory"], *options["names"]]
        try:
            with redirect_stdout(options.get("stdout", sys.stdout)), redirect_stderr(options.get("stderr", sys.stderr)):
                export_media(conf.site_of(conf.read_settings()), arguments, standalone_mode=False)
        except click.ClickException as error:
            raise CommandError(error.format_message()) from error
        except click.Abort:
            raise KeyboardInterrupt from None
