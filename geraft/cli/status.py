"""geraft status shows the state of all nodes, reachable or not. geraft cluster-info shows the leader and the
members."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any

import click

from geraft.admin.command import (
    Failed,
    client_of,
    cluster_options,
    current_site,
    make_timeout_option,
    one_line,
    timeout_option,
)
from geraft.admin.picture import databases_of, error_of, leader_of, newest_of
from geraft.admin.survey import query_status, query_status_and_readiness, survey_members
from geraft.common.versions import describe_cluster_level, describe_releases
from geraft.doctor.clocks import summarize_clocks
from geraft.doctor.faults import Fault, NamedBackup, confirm_faults, describe_apps, describe_backup, faults_in
from geraft.doctor.survival import survival_of
from geraft.errors import ConfigError
from geraft.node.opener import backup_id_of
from geraft.runtime.reports.status import counted

COLUMNS = {
    "id": "id",
    "address": "address",
    "role": "role",
    "term": "term",
    "leader_id": "leader",
    "commit_index": "committed",
    "last_applied": "applied",
    "last_log_index": "last",
    "explanation": "state",
}
"""Fields of NodeStatus in the table, with their headings."""


@click.command()
@cluster_options
@make_timeout_option(2.0, "Time limit for the answer of each node.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON with all fields.")
@click.option(
    "--check", is_flag=True, help="Exit with 1 unless there is one cluster that accepts writes, without faults."
)
@click.option(
    "--must-survive",
    is_flag=True,
    help="Like --check, and also fail unless the cluster survives the loss of a machine.",
)
def status(
    seeds: tuple[str, ...], group: str, timeout_seconds: float, as_json: bool, check: bool, must_survive: bool
) -> None:
    """Show the state of the nodes at the seeds and of all members that they list, reachable or not.

    The column "state" describes problems in words. "term" rises with each election, and "leader" is the member that the
    node regards as the leader. The other columns are indexes of the node's Raft log: "committed" is the last entry that
    it knows to be stored on a majority, "applied" is the last entry in its copy of the data, and "last" is the end of
    its log.

    The line below the table states whether the cluster survives the loss of a machine now.

    Exits with 1 if no node answers. With --check, each node makes a current read, as for a readiness probe. The check
    fails unless the leader and a majority of the voters are ready. It also fails for two clusters, two leaders, a
    running member without its vote, a listed machine that is no member, different states, apps that declare different
    names, a nearly full disk, a disk without room to catch up after an absence, a site with different SECRET_KEYs, a
    continuous backup that fails or is more than a minute behind, and a machine that could not continue that backup. It
    asks twice before it fails, except for different states.

    Listed machines are those in the member list of a running member or of the site. With three or more voters, the
    check accepts listed learners, and removed members in the original list. It also accepts a learner in a list of two.
    It never accepts a learner that waits for its vote.

    The check recognises a site by its setting SITE, or else by Django's ROOT_URLCONF or the name of the Flask
    application. It does not see the SECRET_KEY of shells, of management commands, or of processes with the role attach.

    \b
    Example
      geraft status --seeds 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
      geraft status --json | jq .nodes[].role
      geraft status --check --timeout 1 > /dev/null || echo "no writes"
      geraft status --check --must-survive > /dev/null || echo "repair the cluster"
    """
    check = check or must_survive
    if check:
        nodes, faults = examine(seeds, timeout_seconds, group, must_survive=must_survive)
    else:
        nodes, faults = collect_statuses(seeds, timeout_seconds, group), []
    if as_json:
        click.echo(json.dumps({"nodes": nodes}, indent=2))
    else:
        _print_table(nodes)
        if any("error" not in node for node in nodes):
            click.echo(one_line(survival_of(nodes, leader_of(nodes))))
        if apps := describe_apps(nodes):
            click.echo(one_line(f"app: {apps}"))
        if how := describe_encryption(nodes):
            click.echo(how)
        if clocks := summarize_clocks(nodes):
            click.echo(clocks)
        if level := describe_cluster_level(nodes):
            click.echo(level)
        if mixed := describe_releases({node["id"]: node["release"] for node in nodes if "error" not in node}):
            click.echo(f"the nodes run different releases of geraft: {mixed}")
        for line in describe_read_leases(nodes):
            click.echo(one_line(line))
        for database in databases_of(nodes):
            click.echo(describe_database(database))
        if backup := describe_backup(newest_of(nodes)):
            click.echo(one_line(f"continuous backup: {backup}"))
    if all("error" in node for node in nodes):
        raise Failed(explain_silence(nodes))
    if check and not any(map(_leads_a_quorum, nodes)):
        followed = {node["leader_id"] for node in nodes if "error" not in node and not node["not_ready_reason"]}
        for node in nodes:
            if "error" in node and node["id"] and node["id"] in followed:
                raise Failed(one_line(f"this command can't reach {node['id']}, which others follow: {node['error']}"))
        raise Failed("no leader has a quorum: the cluster accepts no writes")
    if faults:
        advice = dict.fromkeys(fault.advice for fault in faults)
        raise Failed(one_line(f"{'; '.join(map(str, faults))}. What to do: {'; '.join(advice)}"))
    if check and (difference := max(node.get("state_difference", "") for node in nodes)):
        raise Failed(difference)
    if must_survive and not (survival := survival_of(nodes, leader_of(nodes))).survives:
        raise Failed(one_line(survival))


def _leads_a_quorum(node: dict[str, Any]) -> bool:
    """Whether the node is the leader and connected to enough voters for a majority."""
    if node.get("role") != "leader":
        return False
    voters = [peer for peer in node["peers"] if peer["voter"]]
    return bool(2 * (1 + sum(peer["connected"] for peer in voters)) > 1 + len(voters))


def describe_encryption(nodes: list[dict[str, Any]]) -> str:
    """Describe which connections between the nodes are encrypted; "" without connections."""
    plain, encrypted = [], 0
    for node in nodes:
        for peer in node.get("peers", ()):
            if peer["connected"] and peer["carrier"].endswith("over TLS"):
                encrypted += 1
            elif peer["connected"]:
                plain.append(f"{node['id']} to {peer['id']}")
    if not plain:
        return "connections between nodes are encrypted" if encrypted else ""
    return f"not encrypted: {', '.join(plain) if encrypted else 'connections between nodes'}"


def describe_read_leases(nodes: list[dict[str, Any]]) -> Iterator[str]:
    """Yield a line for each member that has had lease reads, or that the leader lists as a holder or as refused."""
    leader = leader_of(nodes)
    peers = {peer["id"]: peer for peer in leader["peers"]} if leader else {}
    for node in nodes:
        peer = peers.get(node["id"], {})
        local_count = node.get("lease_reads_local", 0)
        count = local_count + node.get("lease_reads_asked", 0)
        if refused_seconds := peer.get("read_lease_refused_seconds"):
            state = f"refused for {math.ceil(refused_seconds)} s more, because the node has held writes up"
        elif node.get("has_read_lease") or peer.get("has_read_lease"):
            state = "held"
        elif count:
            state = "not held"
        else:
            continue
        share = f"; {local_count:,} of {count:,} lease reads were local ({local_count / count:.0%})" if count else ""
        yield f"read lease of {node['id']}: {state}{share}"


def describe_database(database: dict[str, Any]) -> str:
    """Describe a database by its DatabaseStatus fields, in one line for a terminal."""
    from rich.filesize import decimal

    facts = [decimal(database["size_bytes"]), counted(database["commits"], "commit")]
    facts.append(f"write lease held by {database['holder']}" if database["holder"] else "write lease free")
    facts.append(counted(database["waiting_writers"], "waiting writer"))
    return one_line(f"database {database['name']}: {', '.join(facts)}")


def explain_silence(nodes: list[dict[str, Any]]) -> str:
    """Explain why no node returned its status."""
    if all("unknown_group" in node for node in nodes):
        return one_line("; ".join(node["error"] for node in nodes[:3]))
    if refused := [node["error"] for node in nodes if "refused" in node]:
        return one_line(f"no node returned its status: {refused[0]}")
    return "no node answers. Does a node run there? --seeds names others"


def collect_statuses(seeds: tuple[str, ...], timeout_seconds: float, group: str = "") -> list[dict[str, Any]]:
    """Return the status of the nodes at the seeds and of all members that they list, as survey_members() does."""
    with client_of(seeds, timeout_seconds, group) as client:
        return survey_members(lambda address: query_status(client, address, timeout_seconds), seeds)


def examine(
    seeds: tuple[str, ...], timeout_seconds: float, group: str, *, must_survive: bool = False
) -> tuple[list[dict[str, Any]], list[Fault]]:
    """Return the statuses after a current read of each node, and the faults. Asks again if they look unhealthy."""
    with client_of(seeds, timeout_seconds, group) as client:
        ask = partial(query_status_and_readiness, client, timeout_seconds=timeout_seconds)
        survey = partial(survey_members, ask, seeds)
        nodes = survey()
        had_leader = any(map(_leads_a_quorum, nodes))
        is_settled = had_leader or all("error" in node for node in nodes)
        if must_survive and not survival_of(nodes, leader_of(nodes)).survives:
            is_settled = False
        listed_ids, backup = _listed_by_site(seeds, group), _backup_of_site(seeds, group)
        if is_settled and not faults_in(nodes, listed_ids, backup):
            return nodes, []
        nodes, faults = confirm_faults(nodes, survey, listed_ids, backup)
        if had_leader and not any(map(_leads_a_quorum, nodes)):  # the second survey may have met a change of the leader
            return confirm_faults(nodes, survey, listed_ids, backup)
        return nodes, faults


def _listed_by_site(seeds: tuple[str, ...], group: str) -> list[str]:
    """Return the seeds' ids in the settings of the site, if the command runs for one.

    A node reports the list of its start, which may be older than these settings.
    """
    site = current_site()
    if site is None or not site.members or group:
        return []
    return [id for id, address in site.members.items() if address in seeds]


def _backup_of_site(seeds: tuple[str, ...], group: str) -> NamedBackup | None:
    """Return the backup in the settings of the site, if the command runs for the cluster of a site with a backup."""
    site = current_site()
    if site is None or site.backup is None or group or set(seeds).isdisjoint(site.seeds()):
        return None
    node_id = ""
    with suppress(ConfigError):
        node_id = site.node_id() if site.has_store() else ""
    return NamedBackup(backup_id_of(site.backup), node_id)


def _print_table(nodes: list[dict[str, Any]]) -> None:
    from rich.console import Console

    from geraft.cli.table import render_table

    console = Console()
    rows = [_row(node) for node in nodes]
    columns = {heading: [row[at] for row in rows] for at, heading in enumerate(COLUMNS.values())}
    width = console.width if console.is_terminal else None  # programs that read the output get one line per node
    lines = render_table(columns, ("id", "address", "role", "leader", "state"), width=width, wraps_last=True)
    styles = ["red" if "error" in node else "bold" if node["role"] == "leader" else "" for node in nodes]
    with console.capture() as printed:
        for line, style in zip(lines, ["bold", *styles], strict=True):
            line.rstrip()
            console.print(line, style=style, soft_wrap=True)
    click.echo(printed.get(), nl=False)


def _row(node: dict[str, Any]) -> list[str]:
    if "error" in node:
        role = "not there" if "unknown_group" in node else "unreachable"
        return [node["id"], node["address"], role, *[""] * 5, error_of(node)]
    row = [str(node[name]) for name in COLUMNS]
    if node["apply_error"] not in node["explanation"]:
        fails = "" if node["state_error"] else "the app fails: "
        row[-1] += f"; {fails}{node['apply_error']}"
    return row


@click.command(name="cluster-info")
@cluster_options
@timeout_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def cluster_info(seeds: tuple[str, ...], group: str, timeout_seconds: float, as_json: bool) -> None:
    """Show the leader and the members, as the leader reports them.

    Without a leader, the node with the latest term answers. The state of each member is shown by geraft status.

    \b
    Example
      geraft cluster-info --seeds 127.0.0.1:7001,127.0.0.1:7002
      geraft cluster-info --json | jq -r .leader_address
    """
    with client_of(seeds, timeout_seconds, group) as client:
        info = client.cluster_info()
    if not info.leader_id and info.members:
        # The node that answered may have missed an election that other members know of.
        known = [*seeds, *(member.address for member in info.members)]
        with client_of(known, timeout_seconds, group) as client:
            info = client.cluster_info()
    if as_json:
        members = {name: [member._asdict() for member in getattr(info, name)] for name in ("members", "learners")}
        click.echo(json.dumps({**asdict(info), **members}, indent=2))
        return
    click.echo(f"cluster {info.cluster_id}, term {info.term}")
    learners = {member.id for member in info.learners}
    for member in info.members:
        notes = ["leader"] if member.id == info.leader_id else []
        notes += ["learner"] if member.id in learners else []
        click.echo(f"  {member.id} at {member.address}" + (f"  ({', '.join(notes)})" if notes else ""))
    if not info.leader_id:
        click.echo("no leader is known: geraft status shows the reason")
