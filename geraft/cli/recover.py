"""geraft recover: continues with the store of one node after a cluster has lost its quorum for good."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from geraft.admin.command import Failed, MembersParam, current_site
from geraft.cli.log_stores import find_store
from geraft.cli.progress import progress_bar
from geraft.errors import RecoveryRefused

if TYPE_CHECKING:
    from geraft.recovery import Holding
    from geraft.storage.base import RaftStorage

ACCEPT = "--yes-i-accept-that-acknowledged-writes-may-be-lost"


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    required=True,
    help="Data directory of the node to continue with. The node must be stopped.",
)
@click.option(
    "--voters",
    type=MembersParam(),
    default=None,
    help="Voters of the new cluster, including this node. The others start with empty stores.  [default: this node]",
)
@click.option(ACCEPT, "accepted", is_flag=True, help="Change the store. Without this flag, only show its state.")
@click.option("--accept-damage", is_flag=True, help="Continue although a part of the state can't be read.")
def recover(data_dir: Path, voters: dict[str, str] | None, accepted: bool, accept_damage: bool) -> None:
    """Continue with the store of one node after a cluster has lost most of its voters for good. This is the last
    resort.

    Writes that this node does not have are lost, including acknowledged ones. First run the command without the long
    flag on every node that is left, and choose the one with the newest last log entry. Compare terms first, then
    indexes.

    The command first reads the snapshot, the pages of the databases and the log. If they do not give the whole state,
    it fails and changes nothing. For a node with --snapshots, first copy its snapshots into DIR/snapshots, so that they
    can be verified.

    The store becomes the beginning of a new cluster with a new id. Other nodes of the old cluster can't join it with
    their data: they have to start with empty stores. The recovered node stops if it finds the old cluster running,
    unless another node has joined it.

    The command detects the kind of the store, and changes the store in one atomic step. After an
    interruption, run it without the flag to see whether the store was recovered.

    \b
    Example: look first, then recover
      geraft recover --data-dir n1
      geraft recover --data-dir n1 --yes-i-accept-that-acknowledged-writes-may-be-lost
    """
    from geraft.recovery import inspect
    from geraft.recovery import recover as recover_store

    kind, storage = find_store(data_dir)
    before = inspect(storage)
    click.echo(f"{data_dir} has this state of cluster {before.identity.cluster_id}:")
    _print(before)
    for warning in _verify(storage, accept_damage):
        click.echo(f"Warning: {warning}.")
    click.echo(
        "The store does not record which of its entries were committed. All of them will count as committed. Entries\n"
        "that only other members had are LOST, INCLUDING ACKNOWLEDGED WRITES."
    )
    if not accepted:
        raise Failed(
            "this was only a check, so nothing was changed. To recover, permanently shut down all other nodes of this"
            f" cluster, then repeat the command with {ACCEPT}"
        )
    after = recover_store(storage, voters=voters, accept_damage=True)  # the pages have just been read
    click.echo(f"It now is the beginning of cluster {after.identity.cluster_id}:")
    _print(after)
    if current_site() is not None:
        click.echo(
            "Next steps:\n"
            "  1. Move the directories of the other machines away. They belong to the old cluster and are rejected.\n"
            "  2. Start the site on this machine, then on the others, which join with empty directories."
        )
        return
    node_id = after.identity.node_id
    address = after.configuration.members[node_id].address
    options = "" if kind == "sqlite" else f" --storage {kind}"
    click.echo(
        "Next steps:\n"
        f"  1. Start it, without --bootstrap: geraft serve --id {node_id} --listen {address} --data-dir {data_dir}"
        f"{options}\n"
        "  2. Move the data directories of the other nodes away. They belong to the old cluster and are rejected.\n"
        "  3. Start the other nodes with new directories:"
        f" geraft serve --id NAME --listen HOST:PORT --data-dir DIR --join {address}\n"
        "Add the other options that the nodes had before, especially --app."
    )


def _verify(storage: RaftStorage, accept_damage: bool) -> list[str]:
    """Read the state, and return the warnings about it. Raises Failed."""
    from geraft.recovery import verify

    try:
        with progress_bar("verifying the state"):
            return verify(storage)
    except RecoveryRefused as error:
        if accept_damage:
            return [f"{error}. IT REMAINS DAMAGED after a recovery"]
        raise Failed(
            f"{error}. Nothing was changed. Put the files back, recover another node, or restore a backup. To save"
            " the readable part, recover a copy of this directory with --accept-damage"
        ) from error


def _print(holding: Holding) -> None:
    members = ", ".join(f"{id} at {member.address}" for id, member in sorted(holding.configuration.members.items()))
    click.echo(
        f"  node         {holding.identity.node_id}\n"
        f"  last entry   term {holding.last_entry.term}, index {holding.last_entry.index}\n"
        f"  latest term  {holding.term}\n"
        f"  members      {members} (entry {holding.configuration_index})"
    )
