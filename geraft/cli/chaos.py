"""geraft chaos: runs real nodes under load and faults, and checks that the recorded history is linearizable."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import Failed, ParamType
from geraft.admin.local_cluster import directory_on_disk
from geraft.storage import LOG_NAMES

if TYPE_CHECKING:
    from geraft.testing.chaos import ChaosOutcome, ChaosSetting


class FaultKindsParam(ParamType[tuple[str, ...]]):
    """Kinds of faults, separated by commas."""

    name = "kind,..."

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> tuple[str, ...]:
        from geraft.testing.chaos import KINDS

        kinds = tuple(value.split(",")) if isinstance(value, str) else tuple(value)
        for kind in kinds:
            if kind not in KINDS:
                self.fail(f"{kind!r} is none of {', '.join(KINDS)}", parameter, context)
        return kinds


class StoragesParam(ParamType[tuple[str, ...]]):
    """Durable log stores of `geraft serve --storage`, separated by commas."""

    name = "storage,..."

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> tuple[str, ...]:
        storages = tuple(value.split(",")) if isinstance(value, str) else tuple(value)
        for storage in storages:
            if storage not in LOG_NAMES:
                self.fail(f"{storage!r} is none of {', '.join(LOG_NAMES)}", parameter, context)
        return storages


@click.command()
@click.option("--seconds", type=click.FloatRange(min=10), default=60.0, show_default=True, help="Duration.")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the faults and the calls.")
@click.option("--nodes", type=click.IntRange(min=1, max=16), default=5, show_default=True, help="Number of nodes.")
@click.option(
    "--patched",
    type=click.IntRange(min=0),
    default=1,
    show_default=True,
    help="Number of nodes in a process with gevent monkey-patching.",
)
@click.option(
    "--callers", type=click.IntRange(min=1), default=6, show_default=True, help="Number of threads with a Client each."
)
@click.option(
    "--callers-inside",
    type=click.IntRange(min=0),
    default=2,
    show_default=True,
    help="Number of threads in the process of each node.",
)
@click.option(
    "--calls-per-second",
    type=click.FloatRange(min=1),
    default=150.0,
    show_default=True,
    help="Rate of all callers together, without faults.",
)
@click.option(
    "--reads",
    type=click.Choice(["both", "linearizable", "lease", "stale"]),
    default="both",
    show_default=True,
    help="Consistency of the reads. With stale the check of the history must fail.",
)
@click.option(
    "--storages",
    type=StoragesParam(),
    default="sqlite,sqlite,file",
    show_default=True,
    help="Log stores of the nodes, assigned in turn.",
)
@click.option(
    "--faults",
    "kinds",
    type=FaultKindsParam(),
    default=None,
    help="Kinds of faults; see --list-faults.  [default: all]",
)
@click.option(
    "--namespaces",
    is_flag=True,
    help="Run each node in a network namespace with packet loss, instead of behind proxies. Needs root.",
)
@click.option("--tls", is_flag=True, help="Encrypt all connections, with certificates that expire and are replaced.")
@click.option("--list-faults", is_flag=True, help="Print the kinds of faults and exit.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=None,
    help="Directory for data, logs, plan and history.  [default: a temporary one, deleted after success]",
)
@click.option(
    "--check",
    "history",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    default=None,
    help="Only check the history.jsonl of an earlier run.",
)
@click.option("--quiet", is_flag=True, help="Print no progress.")
def chaos(
    seconds: float,
    seed: int,
    nodes: int,
    patched: int,
    callers: int,
    callers_inside: int,
    calls_per_second: float,
    reads: str,
    storages: tuple[str, ...],
    kinds: tuple[str, ...] | None,
    namespaces: bool,
    tls: bool,
    list_faults: bool,
    directory: Path | None,
    history: Path | None,
    quiet: bool,
) -> None:
    """Run real nodes under load and faults, and check that the history of calls is linearizable.

    The nodes are `geraft serve` processes on loopback, which are killed and suspended. The links between them can be
    cut in one or both directions, slowed down and reset. Some callers use a Client, others call the node in its
    process; reads use a quorum or a lease. Prints the faults, figures, and the result of the check. The seed determines
    the plan of faults, but not its effects.

    Exits with 1 if the history is not linearizable, if nodes differ or don't recover, or if a node fails by itself. The
    logs and the history are then kept for investigation.

    \b
    Example
      geraft chaos --seconds 60 --seed 7
      geraft chaos --faults kill,mute,deafen --nodes 3
      geraft chaos --check /tmp/geraft-chaos-1/history.jsonl
    """
    from geraft.testing.chaos import KINDS, ChaosSetting

    if list_faults:
        width = max(map(len, KINDS))
        for kind, (what, _) in KINDS.items():
            click.echo(f"{kind:<{width}}  {what}")
        return
    if history is not None:
        _check(history)
        return
    if namespaces:
        _enter_namespace()
    setting = ChaosSetting(
        seed=seed,
        seconds=seconds,
        nodes=nodes,
        patched=min(patched, nodes),
        callers=callers,
        callers_inside=callers_inside,
        calls_per_second=calls_per_second,
        reads=reads,
        storages=storages,
        kinds=kinds or tuple(KINDS),
        namespaces=namespaces,
        tls=tls,
    )
    if directory is not None:
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise click.UsageError(f"--directory must be empty, and {directory} is not")
        _finish(_run(directory, setting, quiet))
        return
    own = Path(tempfile.mkdtemp(prefix=f"geraft-chaos-{seed}-", dir=directory_on_disk()))
    try:
        _finish(_run(own, setting, quiet))
    except BaseException:
        click.echo(f"data, logs, plan and history are in {own}", err=True)
        raise
    shutil.rmtree(own)


def _enter_namespace() -> None:
    """Restart this command in a network namespace of its own, unless it runs in one."""
    from geraft.testing.namespaces import inside_own_namespace, unavailable

    if inside_own_namespace():
        return
    reason = unavailable()
    if reason:
        raise Failed(f"network namespaces are not available: {reason}")
    sys.stdout.flush()
    os.execvp("unshare", ["unshare", "--net", sys.executable, "-m", "geraft", *sys.argv[1:]])


def _run(directory: Path, setting: ChaosSetting, quiet: bool) -> ChaosOutcome:
    from geraft.testing.chaos import Chaos
    from geraft.testing.cluster import DidNotStart

    click.echo(
        f"{setting.nodes} nodes, {setting.callers} callers outside and {setting.callers_inside} in each node;"
        f" seed {setting.seed}, {setting.seconds:.0f} s"
    )
    try:
        return Chaos(directory, setting, (lambda line: None) if quiet else click.echo).run()
    except DidNotStart as error:
        raise Failed(str(error)) from error


def _finish(outcome: ChaosOutcome) -> None:
    click.echo(f"\n{outcome}\n")
    click.echo(outcome.summary())
    if not outcome.good:
        raise Failed(
            f"see nodes/*.log, plan.json and history.jsonl in {outcome.directory};"
            f" geraft chaos --check {outcome.directory / 'history.jsonl'} checks the history again"
        )


def _check(history: Path) -> None:
    from geraft.testing.chaos import read_history
    from geraft.testing.linearizability import Verdict, check
    from geraft.testing.models import KeyValue

    try:
        operations = read_history(history)
    except ValueError as error:
        raise Failed(str(error)) from error
    report = check(operations, KeyValue())
    click.echo(str(report))
    if report.verdict is not Verdict.OK:
        raise Failed(
            f"the history in {history} is not linearizable"
            if report.part
            else "undecided: the check reached its time or memory limit"
        )
