"""geraft doctor: prints problems of this machine and of a cluster, with advice."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import (
    AddressesParam,
    Failed,
    MembersParam,
    client_of,
    current_credentials,
    current_site,
    group_option,
    one_line,
    timeout_option,
)
from geraft.doctor.findings import Finding
from geraft.errors import ConfigError, GeraftError, WrongCluster

if TYPE_CHECKING:
    from geraft.client import Client
    from geraft.doctor.cluster import MemberReport

REQUESTS = 3
"""Number of requests to each member. The fastest answer is taken as the latency of the network."""


@click.command()
@click.option(
    "--data-dir",
    "directory",
    type=click.Path(path_type=Path),
    default=None,
    help="Data directory of a node, also a future one.  [default: the current directory]",
)
@click.option("--members", type=MembersParam(), default=None, help="Members of a planned cluster.")
@click.option(
    "--seeds",
    type=AddressesParam(),
    envvar="GERAFT_SEEDS",
    show_envvar=True,
    default=None,
    help="Members of a running cluster.",
)
@click.option("--app", "module", default=None, metavar="MODULE", help="Program that runs a node, such as shop.wsgi.")
@group_option
@timeout_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def doctor(
    directory: Path | None,
    members: dict[str, str] | None,
    seeds: tuple[str, ...] | None,
    module: str | None,
    group: str,
    timeout_seconds: float,
    as_json: bool,
) -> None:
    """Find problems of this machine, and of a planned or running cluster, that would stop or slow down a node.

    Prints each finding with advice. Exits with 1 if one is serious. Measures the disk with a small temporary file, and
    changes nothing.

    It checks the disk (slow or false syncs, file systems in memory or on the network, free space, permissions), file
    descriptors, clocks, certificates, host names and ports.

    With --seeds it also finds members that do not answer or belong to another cluster, members without their vote, a
    missing or second leader, an even number of voters, firewalls between members, failing apps, differing states, lag,
    failed snapshots, unequal settings, and timeouts that are too short for the network.

    With --app it imports that module, and reports if gevent's monkey patching comes too late, or if the module starts
    threads that would be lost when a web server forks.

    \b
    Example
      geraft doctor --data-dir /var/lib/geraft --members n1=a:7001,n2=b:7001,n3=c:7001
      geraft doctor --seeds 10.0.0.1:7001
      geraft doctor --app shop.wsgi
    """
    findings: list[Finding] = []
    for finding in _collect_findings(directory, members, seeds, module, group, timeout_seconds):
        if finding in findings:  # a listed address may be in the running cluster too
            continue
        findings.append(finding)
        if not as_json:
            click.echo(f"{finding.about}: {one_line(finding.message)}")
            click.echo(f"    {one_line(finding.advice)}")
    if as_json:
        records = [
            {"about": one.about, "sentence": one.message, "advice": one.advice, "serious": one.serious}
            for one in findings
        ]
        click.echo(json.dumps({"findings": records}, indent=2))
    elif not findings:
        given = {str(directory): directory, str(module): module, "the members": members, "the cluster": seeds}
        examined = ["this machine", *(name for name, one in given.items() if one)]
        click.echo(f"found no problems of {', '.join(examined)}")
    serious = sum(finding.serious for finding in findings)
    if serious:
        raise Failed(f"{serious} of {len(findings)} findings {'is' if serious == 1 else 'are'} serious")


def _collect_findings(
    directory: Path | None,
    members: dict[str, str] | None,
    seeds: tuple[str, ...] | None,
    module: str | None,
    group: str,
    timeout_seconds: float,
) -> Iterator[Finding]:
    from geraft.cli.status import examine
    from geraft.doctor import addresses, application, certificate, cluster, disk, machine

    clock = machine.ClockStepDetector()
    try:
        found_disk = disk.probe(directory or Path.cwd())
        yield from disk.check(found_disk if directory else found_disk._replace(mode=None))
    except OSError as error:
        yield Finding(
            "disk",
            f"{directory or Path.cwd()} is not writable: {error.strerror or error}",
            "make the user that runs the node its owner, or choose another directory",
        )
    if (site := current_site()) is not None and site.directory:
        try:
            site.node_id()
        except ConfigError as error:
            yield Finding("settings", str(error), "the site can't start its node here until that is corrected")
    tls = current_credentials()
    if tls is not None:
        yield from certificate.check(tls, time.time())
    if module:
        yield from application.check(application.probe(module))
    listen = site.listen if site is not None else ""
    if members:
        yield from addresses.check(members, addresses.probe(members), listen)
    if seeds:
        nodes, faults = examine(seeds, timeout_seconds, group)
        with client_of(seeds, timeout_seconds, group) as client, ThreadPoolExecutor(max_workers=16) as threads:
            found = list(threads.map(lambda node: _ask_one(client, node), nodes))
        known = {member.id: member.status["address"] for member in found}
        reached = {peer["id"] for member in found for peer in member.status.get("peers", ()) if peer["connected"]}
        yield from addresses.check(known, addresses.probe(known), listen, reached)
        yield from cluster.check(found, faults)
    yield from machine.check_sqlite()
    yield from machine.check(machine.probe(clock))


def _ask_one(client: Client, node: dict[str, Any]) -> MemberReport:
    from geraft.doctor.cluster import MemberReport

    if "error" in node:
        return MemberReport(node)
    seconds = []
    try:
        for _ in range(REQUESTS):
            began = time.perf_counter()
            settings = client.get_config(node["address"])
            seconds.append(time.perf_counter() - began)
    except WrongCluster:  # a fault names the clusters
        return MemberReport(node)
    except GeraftError as error:
        return MemberReport({"id": node["id"], "address": node["address"], "error": one_line(error)})
    try:
        unreached = client.unreached(node["address"])
    except GeraftError:  # the node is busy
        unreached = {}
    return MemberReport(node, settings, min(seconds), unreached)
