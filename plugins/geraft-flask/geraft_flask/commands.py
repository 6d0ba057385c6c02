"""flask geraft COMMAND: the command line of geraft, for the cluster of the site."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import click
from flask import Flask
from flask.cli import ScriptInfo

from geraft.admin.early_command import EarlyCommand
from geraft.errors import ConfigError
from geraft.sites import BEFORE_OPEN, Site
from geraft.structures import Structures
from geraft_flask.own_databases import databases_in
from geraft_flask.settings import read_settings
from geraft_flask.site_nodes import all_nodes

MEDIA_VERBS = ("export-media", "import-media")
"""Verbs that the command `geraft` lacks, as only a site has uploads."""


def command_for(app: Flask, make: Callable[[], Any], prefix: str) -> click.Command:
    """Return the click command for `flask geraft`. If the extension has a custom prefix, the command is named after
    that prefix."""
    name = prefix.lower()

    def run(arguments: tuple[str, ...]) -> None:
        try:
            settings = read_settings(app.config, prefix)
        except ConfigError as error:  # from a setting that init_app has not seen
            raise click.ClickException(str(error)) from None
        _run(arguments, settings.of_node(make), app.config, prefix)

    return _command(name, run)


def _command(name: str, run: Callable[..., None]) -> click.Command:
    """Return a command that passes all its arguments to `run`, including --help."""
    return click.Command(
        name,
        callback=run,
        params=[click.Argument(["arguments"], nargs=-1, type=click.UNPROCESSED)],
        add_help_option=False,
        context_settings={"ignore_unknown_options": True},
        short_help="Look at the cluster of this site, and keep it in order.",
    )


def _run(arguments: tuple[str, ...], site: Site, config: Mapping[str, Any], prefix: str) -> None:
    from geraft.cli import run_for_site

    name = prefix.lower()
    if arguments and arguments[0] in MEDIA_VERBS:
        from geraft.cli.media import export_media, import_media

        verb = export_media if arguments[0] == "export-media" else import_media
        verb(site, arguments[1:], prog_name=f"flask {name} {arguments[0]}")
    else:
        databases = databases_in(config, site.directory, prefix)
        run_for_site(site, arguments, databases=databases, prog_name=f"flask {name}")


def _run_early(arguments: tuple[str, ...], site: Site) -> None:
    """Run the verb while the site loads, with the settings that the site has made so far."""
    opening = [node for node in list(all_nodes.values()) if node.prefix == "GERAFT"]
    configs = [node.config for node in opening if node.settings().directory == site.directory]
    _run(arguments, site, configs[-1] if configs else {}, "GERAFT")


def _load_and_run(arguments: tuple[str, ...]) -> None:
    """Load the site until it first opens its node, and run the verb. The verb of a plugin gets the whole site."""
    from geraft.cli import is_verb_of_plugin

    context = click.get_current_context()
    early = EarlyCommand("GERAFT_{}", arguments, partial(_run_early, arguments))
    if not is_verb_of_plugin(arguments):
        BEFORE_OPEN.append(early.before_open)
        context.call_on_close(partial(BEFORE_OPEN.remove, early.before_open))
    app = context.ensure_object(ScriptInfo).load_app()
    of_app = app.cli.commands.get("geraft") or command_for(app, Structures, "GERAFT")
    with app.app_context():
        early.finish(lambda: of_app.main(["--", *arguments], context.command_path, obj=context.obj))


command = _command("geraft", _load_and_run)
"""The entry point in the group flask.commands. Flask runs such a command without loading the site first."""
