"""Verbs that change the members and the leader of a running cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import (
    AddressParam,
    Failed,
    NodeIdParam,
    client_of,
    cluster_options,
    group_option,
    make_timeout_option,
)
from geraft.errors import GeraftError

if TYPE_CHECKING:
    from geraft.client import Client


def _timeout_option[Verb: Callable[..., Any]](verb: Verb) -> Verb:
    return make_timeout_option(
        30.0, "Time limit. A new voter has to catch up first, which takes longer with more data."
    )(verb)


def _print_members(client: Client) -> None:
    info = client.cluster_info()
    learners = {member.id for member in info.learners}
    for member in info.members:
        role = "learner" if member.id in learners else "leader" if member.id == info.leader_id else "voter"
        click.echo(f"{member.id}  {member.address}  {role}")


@click.command("add-server")
@click.argument("node_id", type=NodeIdParam(), metavar="NAME")
@click.argument("address", type=AddressParam(), metavar="HOST:PORT")
@click.option("--learner", is_flag=True, help="Add it as a learner, which gets the log and does not vote.")
@cluster_options
@_timeout_option
def add_server(
    node_id: str, address: str, learner: bool, seeds: tuple[str, ...], group: str, timeout_seconds: float
) -> None:
    """Add a member and print all members.

    The node must already run at the address, started with --join. (Such a node also requests its admission by itself.)
    The node begins as a learner and becomes a voter once it has caught up. Adding a member again makes a learner a
    voter.

    \b
    Example
      geraft add-server n4 10.0.0.4:7001 --seeds 10.0.0.1:7001
    """
    with client_of(seeds, timeout_seconds, group) as client:
        client.add_server(node_id, address, learner=learner, timeout_seconds=timeout_seconds)
        _print_members(client)


@click.command("remove-server")
@click.argument("node_id", type=NodeIdParam(), metavar="NAME")
@cluster_options
@_timeout_option
def remove_server(node_id: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Remove a member and print the others. A leader transfers leadership first.

    \b
    Example
      geraft remove-server n4 --seeds 10.0.0.1:7001
    """
    with client_of(seeds, timeout_seconds, group) as client:
        client.remove_server(node_id, timeout_seconds=timeout_seconds)
        _print_members(client)


@click.command()
@click.argument("node_id", type=NodeIdParam(), metavar="NAME")
@cluster_options
@_timeout_option
def promote(node_id: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Make a learner a voter once it has caught up, and print all members.

    A learner asks for its vote by itself in only two cases: it has not finished joining, or it ran with --learner or
    learner=True and was restarted without that setting.

    \b
    Example
      geraft promote n4 --seeds 10.0.0.1:7001
    """
    with client_of(seeds, timeout_seconds, group) as client:
        client.promote(node_id, timeout_seconds=timeout_seconds)
        _print_members(client)


@click.command()
@click.argument("node_id", type=NodeIdParam(), metavar="NAME")
@cluster_options
@_timeout_option
def demote(node_id: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Make a voter a learner, and print all members.

    The node stays a learner when it restarts, even with --join, until you run geraft promote. If you replace its data
    directory by an empty one, it counts as a new member, and becomes a voter by default.

    \b
    Example
      geraft demote n4 --seeds 10.0.0.1:7001
    """
    with client_of(seeds, timeout_seconds, group) as client:
        client.demote(node_id, timeout_seconds=timeout_seconds)
        _print_members(client)


@click.command("change-membership")
@click.option("--voters", required=True, metavar="NAME[=HOST:PORT],...", help="All voters. New ones need an address.")
@click.option("--learners", default="", metavar="NAME[=HOST:PORT],...", help="All learners. New ones need an address.")
@cluster_options
@_timeout_option
def change_membership(voters: str, learners: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Replace the list of members in one step, and print it. Members that are not listed are removed.

    \b
    Example: replace n2 and n3 by n4 and n5
      geraft change-membership --voters n1,n4=10.0.0.4:7001,n5=10.0.0.5:7001 --seeds 10.0.0.1:7001
    """
    with client_of(seeds, timeout_seconds, group) as client:
        client.change_membership(
            voters=_parse_members(voters),
            learners=_parse_members(learners) if learners else {},
            timeout_seconds=timeout_seconds,
        )
        _print_members(client)


def _parse_members(text: str) -> dict[str, str]:
    """Parse "n1,n2=host:port" into addresses by id, "" for a member without one."""
    members: dict[str, str] = {}
    for part in filter(None, map(str.strip, text.split(","))):
        member, equals, address = part.partition("=")
        if not member or (equals and not address):
            raise click.UsageError(f"{part!r} is neither NAME nor NAME=HOST:PORT")
        if member in members:
            raise click.UsageError(f"{member!r} is named twice")
        members[member] = str(AddressParam().convert(address, None, None)) if address else ""
    return members


@click.command()
@click.argument("target", metavar="[NAME]", default="")
@click.option("--from", "leader_id", default="", metavar="NAME", help="Do nothing unless this node is the leader.")
@cluster_options
@_timeout_option
def transfer(target: str, leader_id: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Transfer leadership to a voter, by default the one with the longest log, and print the new leader.

    \b
    Example
      geraft transfer n2 --seeds 10.0.0.1:7001
    \b
    Example: before a restart of n1
      geraft transfer --from n1 --seeds 10.0.0.1:7001
    """
    with client_of(seeds, timeout_seconds, group) as client:
        if leader_id and wait_for_leader(client, timeout_seconds) != leader_id:
            click.echo(f"{leader_id} is not the leader: nothing to do")
            return
        client.transfer_leadership(target, timeout_seconds=timeout_seconds)
        click.echo(f"{wait_for_leader(client, timeout_seconds)} leads")


@click.command("timeout-now")
@click.argument("address", type=AddressParam(), metavar="HOST:PORT")
@group_option
@_timeout_option
def timeout_now(address: str, group: str, timeout_seconds: float) -> None:
    """Transfer leadership to the node at this address, and print the new leader.

    The present leader first brings the node up to date and then asks it to start an election.

    \b
    Example
      geraft timeout-now 10.0.0.2:7001
    """
    with client_of((address,), timeout_seconds, group) as client:
        status = client.status(address)
        if status.leader_id != status.id:
            client.transfer_leadership(status.id, timeout_seconds=timeout_seconds)
        click.echo(f"{wait_for_leader(client, timeout_seconds)} leads")


def wait_for_leader(client: Client, timeout_seconds: float) -> str:
    """Return the id of the leader as soon as one is known. Raises Failed after the timeout."""
    import time

    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            leader_id = client.cluster_info().leader_id
        except GeraftError:
            leader_id = ""
        if leader_id:
            return leader_id
        if time.monotonic() > deadline:
            raise Failed("leadership was transferred, but no leader is known yet")
        time.sleep(0.05)
