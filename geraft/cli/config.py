"""geraft config: shows and changes settings of running nodes."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import Failed, SettingParam, client_of, cluster_options, timeout_option
from geraft.admin.tuning import tune_all
from geraft.cli.status import collect_statuses

if TYPE_CHECKING:
    from geraft.config import Setting


@click.group()
def config() -> None:
    """Show and change settings of running nodes. docs/reference/settings.md describes each setting.

    \b
    Example
      geraft config get phi_threshold
      geraft config set heartbeat_interval_seconds=0.2 election_timeout_seconds=2
    """


def _node_option(verb: Any) -> Any:
    return click.option(
        "--node", "node_address", default=None, metavar="HOST:PORT", help="Only this node, instead of all members."
    )(verb)


@config.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@cluster_options
@_node_option
@timeout_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON with the values by node.")
def get(
    names: tuple[str, ...],
    seeds: tuple[str, ...],
    group: str,
    node_address: str | None,
    timeout_seconds: float,
    as_json: bool,
) -> None:
    """Show the current values of the named settings on each node, or of all settings.

    Exits with 1 if nodes differ in a setting that must be equal on all of them, or if a member does not answer.

    \b
    Example
      geraft config get --seeds 127.0.0.1:7001
      geraft config get election_timeout_seconds --json
    """
    with client_of(seeds, timeout_seconds, group) as client:
        nodes, silent = _nodes(seeds, group, node_address, timeout_seconds)
        found = {name: client.get_config(address) for name, address in nodes.items()}
    known = {setting.name: setting for settings in found.values() for setting in settings}
    for name in names:
        if name not in known:
            raise click.UsageError(f"there is no setting {name!r}; there are {', '.join(known)}")
    chosen = [setting for name, setting in known.items() if not names or name in names]
    values = {node: {setting.name: setting.value for setting in settings} for node, settings in found.items()}
    if as_json:
        click.echo(json.dumps({node: {s.name: values[node].get(s.name) for s in chosen} for node in values}, indent=2))
    else:
        for setting in chosen:
            click.echo(_line(setting, {node: values[node].get(setting.name) for node in values}))
    unequal = [s.name for s in chosen if s.cluster and len({values[node].get(s.name) for node in values}) > 1]
    if unequal:
        raise Failed(
            f"nodes differ in settings that must be equal: {', '.join(unequal)}. Set them on all nodes with"
            " geraft config set"
        )
    if silent:
        raise Failed(f"some nodes did not answer: {'; '.join(silent)}")


def _line(setting: Setting, values: dict[str, float | None]) -> str:
    if len(set(values.values())) == 1:
        shown = _number(next(iter(values.values())))
    else:
        shown = ", ".join(f"{_number(value)} on {node}" for node, value in values.items())
    notes = [] if setting.tunable else ["read at the start"]
    notes += ["must be equal on all nodes"] if setting.cluster else []
    return f"{setting.name} = {shown}" + (f"  ({'; '.join(notes)})" if notes else "")


def _number(value: float | None) -> str:
    return "unknown" if value is None else f"{value:g}" if isinstance(value, float) else str(value)


@config.command(name="set")
@click.argument("changes", nargs=-1, required=True, type=SettingParam(), metavar="NAME=VALUE...")
@cluster_options
@_node_option
@timeout_option
def set_(
    changes: tuple[tuple[str, float], ...],
    seeds: tuple[str, ...],
    group: str,
    node_address: str | None,
    timeout_seconds: float,
) -> None:
    """Change settings on every member while it runs. The changes last until the member restarts; see geraft serve
    --set.

    The members are changed one after another, in an order that is safe for the running cluster. To keep a change, also
    add it to the settings with which the nodes start.

    Each member applies all changes or none, and is listed once the changes are in force. A member that does not answer
    is skipped and reported at the end: repeat the command for that member later, or restart it with the new settings.
    If a member rejects a change, the command stops and reports which members have changed. Exits with 1 in both cases.

    \b
    Example
      geraft config set apply_retry_max_seconds=30
      geraft config set heartbeat_interval_seconds=0.2 election_timeout_seconds=2 --seeds 127.0.0.1:7001
    """
    wanted = dict(changes)
    with client_of(seeds, timeout_seconds, group) as client:
        nodes, silent = _nodes(seeds, group, node_address, timeout_seconds)
        for node in tune_all(client, nodes, wanted):
            click.echo(f"{node} at {nodes[node]}: " + ", ".join(f"{k}={_number(v)}" for k, v in wanted.items()))
    if silent:
        raise Failed(f"the settings were not changed on nodes that did not answer: {'; '.join(silent)}")


def _nodes(
    seeds: tuple[str, ...], group: str, node_address: str | None, timeout_seconds: float
) -> tuple[dict[str, str], list[str]]:
    """Return the addresses of the reachable nodes by id, the leader first, and the errors of the unreachable nodes.

    Raises Failed if no node answers.
    """
    asked = collect_statuses((node_address,) if node_address else seeds, timeout_seconds, group)
    if node_address:
        asked = [node for node in asked if node["address"] == node_address]
    silent = [f"{node['id']} at {node['error']}".removeprefix(" at ") for node in asked if "error" in node]
    asked = [node for node in asked if "error" not in node]
    if not asked:
        raise Failed(f"no node answers: {'; '.join(silent)}")
    asked.sort(key=lambda node: (node["role"] != "leader", node["id"]))
    return {node["id"]: node["address"] for node in asked}, silent
