"""flask geraft COMMAND: the command line of geraft, for the cluster of the site."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click
from flask import Flask

from geraft.errors import ConfigError
from geraft_flask.settings import read_settings


def command_for(app: Flask, make: Callable[[], Any], prefix: str) -> click.Command:
    """Return the click command for `flask geraft`. If the extension has a custom prefix, the command is named after
    that prefix."""
    name = prefix.lower()

    @click.command(
        name,
        add_help_option=False,
        context_settings={"ignore_unknown_options": True},
        short_help="Look at the cluster of this site, and keep it in order.",
    )
    @click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
    def run(arguments: tuple[str, ...]) -> None:
        from geraft.cli import run_for_site

        try:
            settings = read_settings(app.config, prefix)
        except ConfigError as error:  # from a setting that was changed after init_app
            raise click.ClickException(str(error)) from None
        if arguments[:1] == ("export-media",):  # only a site has uploads, so the command `geraft` lacks this verb
            from geraft.cli.media import export_media

            export_media(settings.of_node(make), arguments[1:], prog_name=f"flask {name} export-media")
        else:
            run_for_site(settings.of_node(make), arguments, prog_name=f"flask {name}")

    return run
