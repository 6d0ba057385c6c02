"""geraft secret: prints a new secret for a cluster."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import click

from geraft.admin.command import current_credentials, current_site, print_secret
from geraft.errors import ConfigError
from geraft.security.secret import new_secret

WAIT_SECONDS = 30.0
"""Longest wait for a node that is starting or stopping."""


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False),
    default=None,
    help="Data directory of a node, running or stopped. The secret then names its cluster.",
)
def secret(data_dir: str | None) -> None:
    """Print a new secret. Set it as GERAFT_SECRET for every node and client of one cluster.

    The secret encrypts all connections. Every process that has it is a member or an admin of the cluster. If the
    output goes to a file, the command makes that file readable only by its owner.

    With the directory of a node, or as the command of a site that has one, the secret names the cluster of that node.
    Empty nodes with such a secret join that cluster or wait, and never found another one. The command does not change
    the directory. If the directory holds no member of a cluster, the secret names none.

    Releases before 0.4.0 did not record the identity of the cluster. For their directories, the secret ends in
    _of_existing. An empty node with that secret never founds a cluster either. It joins the cluster of the machines in
    its member list, whichever cluster that is.

    \b
    Example: a secret for this shell, and for the nodes that it starts
      export GERAFT_SECRET=$(geraft secret)
    """
    site = current_site()
    directory = data_dir or (site.directory if site is not None else "")
    if identity := _identity_in(directory) if directory else "":
        click.echo(f"this secret names the cluster of {directory}: nodes with it never found a new cluster", err=True)
    elif data_dir:
        click.echo(f"{directory} holds no member of a cluster, so this secret can found a new one", err=True)
    print_secret(new_secret(identity))


def _identity_in(directory: str) -> str:
    """Return the identity of the cluster of the directory's node; UNNAMED if it is unknown; "" without a cluster."""
    from geraft.core.founding import UNNAMED
    from geraft.node.directory_client import ask_node_of
    from geraft.opening import storage_in
    from geraft.storage.identity_file import read_identity

    try:
        storage = storage_in(directory)
    except ConfigError:  # the store of a plugin
        return UNNAMED
    if not (path := Path(storage.path)).exists():
        return ""
    try:
        tls = current_credentials()
    except ConfigError:  # the shell may have just emptied the secret's file; the node's Unix socket needs none
        tls = None
    if (info := ask_node_of(storage, lambda client, _: client.cluster_info(), tls, WAIT_SECONDS)) is not None:
        return info.identity or (UNNAMED if info.term else "")
    if read_identity(storage.path) is None:  # a store of 0.2.0 or earlier, which holds no birth
        return UNNAMED
    with tempfile.TemporaryDirectory() as copy:  # opening a store locks it, writes to it, and may migrate it
        if path.is_dir():
            shutil.copytree(path, Path(copy, path.name), ignore=shutil.ignore_patterns("*.sock"))
        for file in filter(Path.is_file, (path, Path(f"{path}-wal"))):
            shutil.copyfile(file, Path(copy, file.name))
        storage = storage_in(copy)
        configurations = storage.open().configurations
        storage.close()
    if not configurations:
        return ""
    return birth.identity if (birth := configurations[-1][1].birth) else UNNAMED
