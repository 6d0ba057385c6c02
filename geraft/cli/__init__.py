"""Internal. The command line `geraft`. SECTIONS lists its verbs; the module of a verb is loaded when the verb is
called.

serve           runs a node of the key-value store or of an app
status, monitor, config, membership     status, settings and members of running nodes
monitoring      the interactive display of `geraft monitor`
table           renders the tables of status and monitor
doctor          prints what geraft.doctor finds
secret          prints a new secret
access, certs   rules for clients, certificates and tokens
backup, restore, backup_files   backups of a running cluster, and new clusters from them
history, earlier_database       the state of an earlier moment, for restore and db export --at
saved_log       fetches the segments of a continuous backup for them
log_comparison  compares these segments with the log of a node, for restore --log
two_histories   names the states that can be restored if these files contradict each other
restore_directory               moves a restored node into its data directory
verify          `geraft verify-backup`, the rehearsal of a restore
progress        progress bars on a terminal
times           the times that --at reads, and that commands print
log, replay, recover            the log store of a stopped node
log_stores      finds and creates the log store of a directory, also that of a plugin
data, kv, feed  data of a cluster
db              import, export and deletion of databases
unnamed_replacement             the checks of `db import --replace` without --name
site_defaults   the settings of a site as defaults of the verbs
stored_class    finds the class of a snapshot, for advice on --app
media           the import and export of a site's uploads, for the Django and Flask plugins
demo, bench, check_app, simulate, chaos     trials and tests
plugins         packages that add something to geraft

The building blocks of verbs, and all other code that plugins use too, are in geraft.admin.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import LazyVerbGroup, SiteCall

if TYPE_CHECKING:
    from geraft.admin.site_databases import SiteDatabases
    from geraft.sites import Site
    from geraft.web import SiteNames

SECTIONS = {
    "Run a node": {
        "serve": ("serve", "Run a node of the key-value store or of your app."),
        "secret": ("secret", "Print a new secret for a cluster."),
        "certs": ("certs", "Create certificates for members and clients."),
        "doctor": ("doctor", "Find problems of a machine or a cluster."),
    },
    "Look at a cluster": {
        "status": ("status", "Show the state of each node."),
        "cluster-info": ("status", "Show the leader and the members."),
        "monitor": ("monitor", "Watch a cluster live."),
    },
    "Change a cluster": {
        "add-server": ("membership", "Add a member."),
        "remove-server": ("membership", "Remove a member."),
        "promote": ("membership", "Make a learner a voter."),
        "demote": ("membership", "Make a voter a learner."),
        "change-membership": ("membership", "Replace the list of members in one step."),
        "transfer": ("membership", "Transfer leadership to another voter."),
        "timeout-now": ("membership", "Make a node the leader."),
        "config": ("config", "Show and change settings of running nodes."),
        "access": ("access", "Restrict clients to some keys."),
    },
    "Back up and restore": {
        "backup": ("backup", "Write the state of a running cluster to a file."),
        "restore": ("restore", "Create a node of a new cluster from a backup."),
        "verify-backup": ("verify.command", "Rehearse the restore of a backup, and verify its files."),
        "snapshot": ("backup", "Create a snapshot on a node now."),
        "recover": ("recover", "Continue with one store after the quorum was lost."),
    },
    "Data": {
        "data": ("data", "Show the structures of a cluster."),
        "db": ("db", "Import and export databases as SQLite files."),
        "kv": ("kv", "Read and write the key-value store."),
        "feed": ("feed", "Follow applied commands, and manage feeds."),
        "log": ("log", "Show the log store of a stopped node."),
        "replay": ("replay", "Replay the log of a stopped node up to any entry."),
    },
    "Develop and test": {
        "demo": ("demo", "Kill the leader under load, and check that no write is lost."),
        "bench": ("bench", "Measure reads and writes of a local cluster."),
        "check-app": ("check_app", "Check that an app is deterministic."),
        "simulate": ("simulate", "Simulate clusters under random faults."),
        "chaos": ("chaos", "Check a real cluster under random faults."),
        "plugins": ("plugins", "List installed plugins and their errors."),
        "new-plugin": ("plugins", "Create a package for a new plugin."),
    },
}
"""The verbs as `geraft --help` groups them, each with its module and its summary."""
VERBS = {name: verb for section in SECTIONS.values() for name, verb in section.items()}
COMMON_HELP = """A command that contacts a running cluster needs the address of at least one member, in --seeds or in
GERAFT_SEEDS. It learns the addresses of the other members from that member. If the cluster has a secret, provide it in
GERAFT_SECRET, or name its file in GERAFT_SECRET_FILE. If GERAFT_DIRECTORY is set, most commands act on that site
(docs/operations/set-up.md).

In scripts, use --json. Its format is stable, while the layout of tables may change between releases. A command that
fails prints one line to stderr, and exits with status 1. If the command line itself is invalid, the status is 2."""
COMPLETION_HELP = """To complete commands and options with the Tab key in zsh, add the following line to `~/.zshrc`,
after `compinit`. For bash or fish, write bash_source or fish_source, and use the startup file of that shell.

\b
eval "$(_GERAFT_COMPLETE=zsh_source geraft)"
"""


class SiteVerbGroup(LazyVerbGroup):
    """A group whose verbs take the variables of a site if GERAFT_DIRECTORY is set."""

    def resolve_command(
        self, context: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, verb, rest = super().resolve_command(context, args)
        if not name or context.obj is not None or context.resilient_parsing:
            return name, verb, rest
        if any(variable.startswith("GERAFT_") for variable in os.environ):
            from geraft.settings.misspelt import warn_of_misspelt_variables

            warn_of_misspelt_variables()
        if os.environ.get("GERAFT_DIRECTORY"):
            from geraft.cli.site_defaults import use_site_variables

            use_site_variables(context, name, verb, rest)
        return name, verb, rest

    def format_epilog(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        for title, text in (("Common options", COMMON_HELP), ("Shell completion", COMPLETION_HELP)):
            with formatter.section(title):
                formatter.write_text(text)


@click.group(
    cls=SiteVerbGroup,
    sections={
        title: {name: (f"geraft.cli.{module}", summary) for name, (module, summary) in verbs.items()}
        for title, verbs in SECTIONS.items()
    },
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(package_name="geraft")
def main() -> None:
    """Run, inspect and change clusters of geraft, a Raft toolkit for Python.

    \b
    Example: kill a leader while 64 clients write, and check that no write is lost
      geraft demo
    """


def run_for(seeds: Iterable[str], arguments: Sequence[str], *, tls_dir: str = "", **options: Any) -> None:
    """Run the command `geraft` with these defaults for --seeds and --tls-dir, for a framework that configures the
    nodes.

    The environment variables GERAFT_SEEDS and GERAFT_TLS_DIR take precedence.

    options: arguments of click.Command.main, such as prog_name and standalone_mode.
    """
    from geraft.cli.site_defaults import default_variables

    with default_variables(seeds, tls_dir):
        main(list(arguments), **options)


def run_for_site(
    site: Site,
    arguments: Sequence[str],
    *,
    databases: SiteDatabases | None = None,
    names_in: Callable[[Any], SiteNames] | None = None,
    **options: Any,
) -> None:
    """Run the command `geraft` with the class, directory, id, members and credentials of a web site as its defaults.

    databases, names_in: the data of the cluster that belongs to the site, as in SiteCall.
    options: arguments of click.Command.main, such as prog_name and standalone_mode.

    Raises ConfigError if the directory holds a store that a site can't open.
    """
    from geraft.cli.site_defaults import option_defaults, wait_until_unused_node_ends

    if site.role == "spawn" and site.directory and set(arguments[:1]) & {"restore", "recover", "log", "replay"}:
        wait_until_unused_node_ends(site)  # these verbs need a stopped node
    call = SiteCall(site, has_other_seeds="GERAFT_SEEDS" in os.environ, databases=databases, names_in=names_in)
    run_for(site.seeds(), arguments, tls_dir=str(site.tls_dir), obj=call, default_map=option_defaults(site), **options)


def is_verb_of_plugin(arguments: Sequence[str]) -> bool:
    """Return whether the arguments begin with the verb of a plugin, which may run a site's code, as `worker` does."""
    from geraft.plugins import VERBS as ADDED_VERBS
    from geraft.plugins import names

    return bool(arguments) and arguments[0] not in VERBS and arguments[0] in names(ADDED_VERBS)
