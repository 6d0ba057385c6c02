"""Takes the defaults of command-line options, such as the data directory and the members, from the settings of a Django
or Flask site. The settings come from the framework, or from the environment variables GERAFT_*.

The variables never name the site's class, and the site's code may hold further settings. So a verb that writes to the
directory checks what it assumes: see is_site_from_environment() and check_members().
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import Failed, SiteCall

if TYPE_CHECKING:
    from geraft.sites import Site

VERBS_OF_SITES = (
    *("status", "cluster-info", "monitor", "config", "access"),
    *("add-server", "remove-server", "promote", "demote", "change-membership", "transfer"),
    *("backup", "verify-backup", "restore", "recover", "data", "db", "feed", "log"),
)
"""The verbs that take a site's settings from the environment. `doctor` and `secret` also prepare new clusters."""
TARGETS = ("--seeds", "--group", "--data-dir", "--backup", "place")
"""The options and arguments with which a command line names a cluster, a node or a backup in place of the site's."""


def use_site_variables(context: click.Context, name: str, verb: click.Command | None, arguments: list[str]) -> None:
    """Let the verb run for the site in GERAFT_DIRECTORY, unless the command line names another target."""
    if os.environ.get("GERAFT_SEEDS") or name not in VERBS_OF_SITES or not _needs_target(verb, arguments, context):
        return
    site = _site_in_environment()
    # The role "spawn" may be set in the site's code, so the variable does not decide this.
    if name in ("restore", "recover", "log") or (name == "db" and _has_node_process(site)):
        wait_until_unused_node_ends(site)
    context.obj = SiteCall(site, has_other_seeds=False, is_from_environment=True)
    context.default_map = option_defaults(site)
    context.with_resource(default_variables(site.seeds(), site.tls_dir))


def _needs_target(verb: click.Command | None, arguments: Sequence[str], parent: click.Context) -> bool:
    """Return whether the arguments run the verb, not its help, without any of TARGETS or its environment variable."""
    if verb is None:
        return False
    context = click.Context(verb, parent, resilient_parsing=True)
    values, rest, typed = verb.make_parser(context).parse_args(list(arguments))
    if any("--help" in one.opts for one in typed):
        return False
    if isinstance(verb, click.Group):
        return bool(rest) and _needs_target(verb.get_command(context, rest[0]), rest[1:], context)
    targets = [one for one in verb.params if one.opts[0] in TARGETS or (verb.name, one.opts[0]) == ("backup", "--node")]
    return not any(isinstance(values.get(one.name or ""), str) or one.resolve_envvar_value(context) for one in targets)


def _site_in_environment() -> Site:
    """Return the site that the variables describe, with the default class. Raises ConfigError."""
    from geraft.settings.reader import read_site_settings
    from geraft.structures import Structures

    return read_site_settings({}).of_node(Structures)


def check_members(node_id: str, stored_ids: Collection[str], holder: str) -> None:
    """Raise Failed if the data has other members than this node, which runs alone according to the variables.

    holder: the backup or directory that has `stored_ids`, for the message.
    """
    if set(stored_ids) - {node_id}:
        raise Failed(
            f"{holder} belongs to a cluster of {', '.join(sorted(stored_ids))}, but without GERAFT_MEMBERS {node_id}"
            " would run alone: set that variable to the site's list of members, as in ID=HOST:PORT,..."
        )


def option_defaults(site: Site) -> dict[str, dict[str, Any]]:
    """Return the site's class, directory, id, members and backup as a default_map of click."""
    defaults: dict[str, dict[str, Any]] = {
        "restore": {"factory": lambda: site.app},
        "verify-backup": {"factory": lambda: site.app},
        "replay": {"factory": lambda: site.app},
        "doctor": {"members": site.members} if site.members else {},
    }
    if site.directory:

        def voters() -> dict[str, str] | None:
            return site.first_members(click.get_current_context().params["node_id"])

        defaults["restore"] |= {"data_dir": site.directory, "node_id": site.node_id, "voters": voters}
        defaults["replay"]["place"] = defaults["doctor"]["directory"] = site.directory
        defaults |= {"recover": {"data_dir": site.directory}, "log": {"dump": {"place": site.directory}}}
    key_file = site.backup_key_file if site.backup is None else site.backup.key_file
    key = {"key_file": key_file} if key_file else {}
    source = {} if site.backup is None else {"source": site.backup.url}
    defaults |= {"backup": key, "db": {"export": key}}
    defaults["restore"] |= source | key
    defaults["verify-backup"] |= source | key
    return defaults


@contextmanager
def default_variables(seeds: Iterable[str], tls_dir: str) -> Iterator[None]:
    """Set GERAFT_SEEDS and GERAFT_TLS_DIR within the block, unless they are set already."""
    defaults = {"GERAFT_SEEDS": ",".join(seeds), "GERAFT_TLS_DIR": tls_dir}
    set_here = {name: value for name, value in defaults.items() if value and name not in os.environ}
    os.environ.update(set_here)
    try:
        yield
    finally:
        for name in set_here:
            del os.environ[name]


def _has_node_process(site: Site) -> bool:
    """Return whether a process of the role "spawn" runs the node. Without users, it would end during the command."""
    from geraft.node.candidates import read_candidates
    from geraft.opening import storage_in

    return any(one.is_running and one.launch for one in read_candidates(storage_in(site.directory)))


def wait_until_unused_node_ends(site: Site) -> None:
    """Block while the node process of a site that has just stopped still holds the directory."""
    from geraft.node.spawning import wait_until_unused_process_ends
    from geraft.opening import storage_in

    wait_until_unused_process_ends(storage_in(site.directory))
