"""geraft monitor: state, lag and write rates of all members, live in the terminal."""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import Failed, client_of, cluster_options, make_timeout_option
from geraft.admin.picture import headline, lag_of, leader_of, leader_refusal_of
from geraft.cli.status import collect_statuses, explain_silence
from geraft.common.versions import describe_cluster_level

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

COLUMNS = (
    "member",
    "address",
    "role",
    "term",
    "log",
    "committed",
    "applied",
    "commits/s",
    "applied/s",
    "lag",
    "waiting",
    "heard",
)
DISPENSABLE_COLUMNS = ("applied/s", "commits/s", "heard", "waiting", "applied", "log", "term", "committed", "address")
"""Columns that a narrow terminal leaves out, in this order."""
PLAIN_WIDTH = 1000
"""Width of the output when stdout is not a terminal. It is so large that no line is wrapped."""


@dataclass(frozen=True)
class Sample:
    """Status of all nodes, and the time of the answers (time.monotonic())."""

    taken_at: float
    nodes: list[dict[str, Any]]

    @property
    def answering(self) -> dict[str, dict[str, Any]]:
        return {node["id"]: node for node in self.nodes if "error" not in node}


@click.command()
@cluster_options
@click.option(
    "--interval",
    "interval_seconds",
    type=click.FloatRange(min=0.1),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="Interval between two frames.",
)
@make_timeout_option(1.0, "Time limit for the answer of each node.")
@click.option("--once", is_flag=True, help="Print one frame and exit, with 1 if no node answers.")
def monitor(seeds: tuple[str, ...], group: str, interval_seconds: float, timeout_seconds: float, once: bool) -> None:
    """Watch a cluster live: leader, progress, rates and lag of each member, and waiting calls.

    On a terminal the display is interactive: it can sort, show one member in detail, and transfer leadership. Press "?"
    for help and "q" to quit. A pipe gets one frame after the other until Ctrl-C.

    A transfer of leadership needs the role admin. A wider terminal shows more columns, and plots.

    \b
    Example
      geraft monitor --seeds 127.0.0.1:7001,127.0.0.1:7002
      geraft monitor --once
    """
    from rich.console import Console

    console = Console(highlight=False)
    if not once and sys.stdin.isatty() and sys.stdout.isatty() and not console.is_dumb_terminal:
        from geraft.cli.monitoring.interactive import run_interactive

        client = client_of(seeds, timeout_seconds, group)
        exit_code = run_interactive(
            console, client, seeds, interval_seconds=interval_seconds, answer_seconds=timeout_seconds
        )
        click.get_current_context().exit(exit_code)
    if not console.is_terminal:
        console.width = PLAIN_WIDTH
    before = _sample(seeds, timeout_seconds, group)
    if once:
        time.sleep(interval_seconds)
        now = _sample(seeds, timeout_seconds, group)
        _print(console, frame(now, before, console.width))
        if not now.answering:
            raise Failed(explain_silence(now.nodes))
        return
    try:
        while True:
            now = _next(before, seeds, group, interval_seconds, timeout_seconds)
            _print(console, frame(now, before, console.width))
            click.echo()
            sys.stdout.flush()
            before = now
    except KeyboardInterrupt:
        pass  # Ctrl-C is the normal way to quit


def _print(console: Console, shown: RenderableType) -> None:
    with console.capture() as printed:
        console.print(shown)
    for line in printed.get().splitlines():
        click.echo(line.rstrip())


def _next(
    before: Sample, seeds: tuple[str, ...], group: str, interval_seconds: float, timeout_seconds: float
) -> Sample:
    """Wait for the interval, and return the next sample of the members' status.

    The members of the previous sample are polled too, because all seeds may have failed.
    """
    time.sleep(max(0.0, before.taken_at + interval_seconds - time.monotonic()))
    known = {node["address"] for node in before.nodes}
    return _sample((*seeds, *sorted(known - set(seeds))), timeout_seconds, group)


def _sample(seeds: tuple[str, ...], timeout_seconds: float, group: str) -> Sample:
    nodes = collect_statuses(seeds, timeout_seconds, group)
    return Sample(time.monotonic(), nodes)


def frame(now: Sample, before: Sample | None, width: int = PLAIN_WIDTH) -> RenderableType:
    """Render one screen of the monitor. Rates are computed between the two samples, and omitted if `before` is None.

    width: the width of the terminal. If it is too narrow for all columns, DISPENSABLE_COLUMNS are omitted first.
    """
    from rich.console import Group
    from rich.text import Text

    from geraft.cli.table import render_table

    leader = leader_of(now.nodes)
    rows: list[tuple[list[Text], str]] = []
    for node in now.nodes:
        if "error" in node:
            lag = lag_of(node, leader)  # the leader may report it
            shown = "" if lag is None else str(lag)
            role = "not there" if "unknown_group" in node else "unreachable"
            row = [node["id"], node["address"], role, *[""] * 6, shown, "", _heard(node, leader)]
            rows.append(([Text(cell) for cell in row], "red"))
            continue
        lag = lag_of(node, leader)
        waiting = node["writes_waiting"] + node["reads_waiting"] + node["calls_parked"]
        row = [
            node["id"],
            node["address"],
            node["role"] + _learner_mark(node, leader),
            str(node["term"]),
            str(node["last_log_index"]),
            str(node["commit_index"]),
            str(node["last_applied"]),
            _rate(node, now, before, "commit_index"),
            _rate(node, now, before, "last_applied"),
            "" if lag is None else str(lag),
            str(waiting or ""),
            _heard(node, leader),
        ]
        cells = [Text(cell) for cell in row]
        cells[COLUMNS.index("lag")].stylize("yellow" if lag else "")
        rows.append((cells, "bold green" if node is leader else ""))
    columns = {name: [cells[at] for cells, _ in rows] for at, name in enumerate(COLUMNS)}
    lines = render_table(columns, COLUMNS[:3], width=width, dispensable=DISPENSABLE_COLUMNS)
    for line, style in zip(lines, ["bold", *(style for _, style in rows)], strict=True):
        line.style = style
    notes = [
        Text.assemble((f"{node['id']}: ", "bold"), node["explanation"])
        for node in now.answering.values()
        if node is leader or not node["leader_id"] or node["apply_error"] or leader_refusal_of(node)
    ]
    notes += [Text(level)] if (level := describe_cluster_level(now.nodes)) else []
    return Group(_headline(now, leader), Text(), *lines, Text(), *notes)


def _headline(now: Sample, leader: dict[str, Any] | None) -> RenderableType:
    from rich.text import Text

    answering = now.answering
    cluster = next((node["cluster_id"] for node in answering.values()), "not known")
    id, term = (leader["id"], leader["term"]) if leader is not None else ("", 0)
    style = "bold red" if leader is None else "bold" if len(answering) == len(now.nodes) else "bold yellow"
    return Text(headline(cluster, id, term, len(answering), len(now.nodes)), style=style)


def _peer(node: dict[str, Any], leader: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return the leader's PeerStatus fields for the node, or None if there are none."""
    return next((peer for peer in leader["peers"] if peer["id"] == node["id"]), None) if leader else None


def _learner_mark(node: dict[str, Any], leader: dict[str, Any] | None) -> str:
    peer = _peer(node, leader)
    return " (learner)" if peer and not peer["voter"] else ""


def _heard(node: dict[str, Any], leader: dict[str, Any] | None) -> str:
    """Format the time since the last message from the node to the leader."""
    peer = _peer(node, leader)
    if peer is None or peer["heard_seconds_ago"] is None:
        return ""
    return f"{peer['heard_seconds_ago']:.1f} s"


def _rate(node: dict[str, Any], now: Sample, before: Sample | None, name: str) -> str:
    """Format the growth per second of a status field since the earlier sample."""
    earlier = before.answering.get(node["id"]) if before is not None else None
    if earlier is None or before is None or now.taken_at <= before.taken_at:
        return ""
    return f"{max(node[name] - earlier[name], 0) / (now.taken_at - before.taken_at):,.0f}"
