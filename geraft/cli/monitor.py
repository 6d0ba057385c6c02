"""geraft monitor: members, roles, indexes, lag and rates, live in the terminal."""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from geraft.cli.command import Failed, client_of, cluster_options
from geraft.cli.monitoring.picture import headline, leader_of
from geraft.cli.status import collect, silence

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
LEAST_FIRST = ("applied/s", "commits/s", "heard", "waiting", "applied", "log", "term", "committed", "address")
"""Columns that a narrow terminal does without, in this order."""
PLAIN_WIDTH = 1000
"""Columns of a frame that is printed to no terminal: whoever reads it line by line wants nothing folded."""


@dataclass(frozen=True)
class Sample:
    """What all nodes said, and when (of time.monotonic())."""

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
    help="Between two frames.",
)
@click.option(
    "--timeout",
    "timeout_seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="What each node may take to answer.",
)
@click.option("--once", is_flag=True, help="Print one frame and end; exits with 1 if no node answers.")
def monitor(seeds: tuple[str, ...], group: str, interval_seconds: float, timeout_seconds: float, once: bool) -> None:
    """Watch a cluster: who leads, how far each member is, how fast it moves, who lags, what waits.

    A terminal is filled, and has keys: to sort, to look into a member, to hand leadership over; "?" tells them, "q"
    quits. A pipe gets one frame below the other until Ctrl-C, with every seed and every member that one of them knows.

    \b
    Example
      geraft monitor --seeds 127.0.0.1:7001,127.0.0.1:7002
      geraft monitor --once
    """
    from rich.console import Console

    console = Console(highlight=False)
    if not once and sys.stdin.isatty() and sys.stdout.isatty() and not console.is_dumb_terminal:
        from geraft.cli.monitoring.interactive import watch

        client = client_of(seeds, timeout_seconds, group)
        exit_code = watch(console, client, seeds, interval_seconds=interval_seconds, answer_seconds=timeout_seconds)
        click.get_current_context().exit(exit_code)
    if not console.is_terminal:
        console.width = PLAIN_WIDTH
    before = _sample(seeds, timeout_seconds, group)
    if once:
        time.sleep(interval_seconds)
        now = _sample(seeds, timeout_seconds, group)
        _print(console, frame(now, before, console.width))
        if not now.answering:
            raise Failed(silence(now.nodes))
        return
    try:
        while True:  # one below the other, each as soon as it is there, with an empty line between two
            now = _next(before, seeds, group, interval_seconds, timeout_seconds)
            _print(console, frame(now, before, console.width))
            click.echo()
            sys.stdout.flush()
            before = now
    except KeyboardInterrupt:
        pass  # the way to leave


def _print(console: Console, shown: RenderableType) -> None:
    with console.capture() as printed:
        console.print(shown)
    for line in printed.get().splitlines():
        click.echo(line.rstrip())


def _next(
    before: Sample, seeds: tuple[str, ...], group: str, interval_seconds: float, timeout_seconds: float
) -> Sample:
    """The sample that follows, when it is time. Whoever was a member is asked, or the death of the one seed would
    blind us."""
    time.sleep(max(0.0, before.taken_at + interval_seconds - time.monotonic()))
    known = {node["address"] for node in before.nodes}
    return _sample((*seeds, *sorted(known - set(seeds))), timeout_seconds, group)


def _sample(seeds: tuple[str, ...], timeout_seconds: float, group: str) -> Sample:
    nodes = collect(seeds, timeout_seconds, group)
    return Sample(time.monotonic(), nodes)


def frame(now: Sample, before: Sample | None, width: int = PLAIN_WIDTH) -> RenderableType:
    """One picture. Rates are those between the two samples; without an earlier one there are none.

    width: of the terminal. Where it is too narrow for all columns, those go first that tell least.
    """
    from rich.console import Group
    from rich.padding import Padding
    from rich.table import Table
    from rich.text import Text

    from geraft.cli.monitoring.columns import fitting

    leader = leader_of(now.nodes)
    rows: list[tuple[list[Text], str]] = []
    for node in now.nodes:
        if "error" in node:
            lag = _lag(node, leader)  # the leader may know
            shown = "" if lag is None else str(lag)
            role = "not there" if "unknown_group" in node else "unreachable"
            row = [node["id"], node["address"], role, *[""] * 6, shown, "", _heard(node, leader)]
            rows.append(([Text(cell) for cell in row], "red"))
            continue
        lag = _lag(node, leader)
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
    widths = {name: max([len(name), *(len(cells[at]) for cells, _ in rows)]) + 1 for at, name in enumerate(COLUMNS)}
    kept = fitting(widths, LEAST_FIRST, width)
    table = Table(box=None, pad_edge=False, expand=False)
    for at, name in enumerate(COLUMNS):
        if name in kept:
            table.add_column(name, justify="left" if at < 3 else "right", no_wrap=name == "member")
    for cells, style in rows:
        table.add_row(*(cell for cell, name in zip(cells, COLUMNS, strict=True) if name in kept), style=style)
    notes = [
        Text.assemble((f"{node['id']}: ", "bold"), node["explanation"])
        for node in now.answering.values()
        if node is leader or not node["leader_id"] or node["apply_error"] or "in vain" in node["explanation"]
    ]
    return Group(_headline(now, leader), Padding(table, (1, 0)), *notes)


def _headline(now: Sample, leader: dict[str, Any] | None) -> RenderableType:
    from rich.text import Text

    answering = now.answering
    cluster = next((node["cluster_id"] for node in answering.values()), "not known")
    id, term = (leader["id"], leader["term"]) if leader is not None else ("", 0)
    style = "bold red" if leader is None else "bold" if len(answering) == len(now.nodes) else "bold yellow"
    return Text(headline(cluster, id, term, len(answering), len(now.nodes)), style=style)


def _peer(node: dict[str, Any], leader: dict[str, Any] | None) -> dict[str, Any] | None:
    """What the leader says of the node."""
    return next((peer for peer in leader["peers"] if peer["id"] == node["id"]), None) if leader else None


def _lag(node: dict[str, Any], leader: dict[str, Any] | None) -> int | None:
    """Entries of the leader's log that the node is not known to hold; None if nobody knows."""
    if leader is None:
        return None
    if node is leader:
        return 0
    peer = _peer(node, leader)
    return max(leader["last_log_index"] - peer["match_index"], 0) if peer else None


def _learner_mark(node: dict[str, Any], leader: dict[str, Any] | None) -> str:
    peer = _peer(node, leader)
    return " (learner)" if peer and not peer["voter"] else ""


def _heard(node: dict[str, Any], leader: dict[str, Any] | None) -> str:
    """How long ago the leader heard the node."""
    peer = _peer(node, leader)
    if peer is None or peer["heard_seconds_ago"] is None:
        return ""
    return f"{peer['heard_seconds_ago']:.1f} s"


def _rate(node: dict[str, Any], now: Sample, before: Sample | None, name: str) -> str:
    """Per second, since the sample before."""
    earlier = before.answering.get(node["id"]) if before is not None else None
    if earlier is None or before is None or now.taken_at <= before.taken_at:
        return ""
    return f"{max(node[name] - earlier[name], 0) / (now.taken_at - before.taken_at):,.0f}"
