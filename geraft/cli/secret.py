"""geraft secret: prints a new secret for a cluster."""

from __future__ import annotations

import click

from geraft.security.secret import new_secret


@click.command()
def secret() -> None:
    """Print a new secret. Set it as GERAFT_SECRET for every node and client of one cluster.

    The secret encrypts all connections. Every process that has it is a member or an admin of the cluster.

    \b
    Example: a secret for this shell, and for the nodes that it starts
      export GERAFT_SECRET=$(geraft secret)
    """
    click.echo(new_secret())
