"""geraft access: rules for which keys a client may read and write."""

from __future__ import annotations

import json

import click

from geraft.admin.command import TextParam, VerbGroup, client_of, cluster_options, one_line, timeout_option


@click.group(cls=VerbGroup)
def access() -> None:
    """Restrict clients to some keys.

    A client with a rule may access only the keys in that rule. A client without its own rule falls under the rule for
    *. If there is no such rule either, only the client's role restricts it. Rules apply to the key-value store and to
    the names of structures. Admins need no rule.

    \b
    Example
      geraft access set web --write orders/ --read prices/
      geraft access set '*' --read prices/
      geraft access list
    """


@access.command("set")
@click.argument("client", type=TextParam())
@click.option("--read", type=TextParam(), multiple=True, metavar="PREFIX", help="Allow reading these keys.")
@click.option(
    "--write",
    type=TextParam(),
    multiple=True,
    metavar="PREFIX",
    help="Allow reading and writing these keys.",
)
@cluster_options
@timeout_option
def set_(
    client: str,
    read: tuple[str, ...],
    write: tuple[str, ...],
    seeds: tuple[str, ...],
    group: str,
    timeout_seconds: float,
) -> None:
    """Set the rule of CLIENT, replacing an earlier one.

    CLIENT is the name in a certificate or of a token; * stands for all clients without a rule. The options can be
    repeated. Without any option, the client may access no keys. The prefix "" stands for all keys.

    \b
    Example
      geraft access set web --write orders/ --read prices/
    """
    with client_of(seeds, timeout_seconds, group) as admin:
        admin.set_access(client, read=read, write=write)
    click.echo(f"{one_line(client)} has a rule")


@access.command()
@click.argument("client", type=TextParam())
@cluster_options
@timeout_option
def drop(client: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Remove the rule of CLIENT.

    The rule for * then applies to the client. Without such a rule, only the client's role restricts it.

    \b
    Example
      geraft access drop web
    """
    with client_of(seeds, timeout_seconds, group) as admin:
        admin.drop_access(client)
    click.echo(f"{one_line(client)} has no rule of its own")


@access.command("list")
@cluster_options
@timeout_option
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON per rule.")
def list_(seeds: tuple[str, ...], group: str, timeout_seconds: float, as_json: bool) -> None:
    """Print all rules.

    \b
    Example
      geraft access list --json | jq -r .client
    """
    with client_of(seeds, timeout_seconds, group) as admin:
        rules = admin.access()
    for rule in rules:
        click.echo(json.dumps(rule._asdict()) if as_json else one_line(rule))
