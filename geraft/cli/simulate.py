"""geraft simulate: runs simulated clusters under random faults in virtual time."""

from __future__ import annotations

import os
import pkgutil
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, BinaryIO

import click

from geraft.admin.command import Failed, ParamType, describe_user_error, make_app
from geraft.app import RaftApp
from geraft.cli.check_app import calls_in, utf8_of
from geraft.objects.replicated import ReplicatedObject
from geraft.simple import SimpleRaftApp


class SeedRangeParam(ParamType[range]):
    """A range of seeds in the form FIRST:LAST, both included, or a single seed."""

    name = "first:last"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> range:
        if isinstance(value, range):
            return value
        first, _, last = str(value).partition(":")
        try:
            seeds = range(int(first), int(last or first) + 1)
        except ValueError:
            self.fail(f"{value!r} is not of the form FIRST:LAST", parameter, context)
        if not seeds:
            self.fail(f"{value!r} holds no seed", parameter, context)
        return seeds


@click.command()
@click.option(
    "--seeds", type=SeedRangeParam(), default="1:20", show_default=True, help="Range of seeds, one simulation for each."
)
@click.option("--nodes", type=click.IntRange(min=1), default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=20.0,
    show_default=True,
    help="Period of faults in virtual time. Afterwards the cluster must recover.",
)
@click.option(
    "--trace", "trace_seed", type=int, metavar="SEED", help="Print all events of the simulation with this seed."
)
@click.option("--app", metavar="MODULE:FACTORY", help="Your app or ReplicatedObject to test.")
@click.option(
    "--commands", "file", type=click.File("rb"), help="File with one command per line for --app; - for stdin."
)
@click.option(
    "--quiescent",
    is_flag=True,
    help="Simulate groups that become quiescent when idle, as in a process with many groups.",
)
@click.option("--own-disks", is_flag=True, help="Simulate apps that store their state on disk, as a DiskRaftApp does.")
@click.option("--state-checks", is_flag=True, help="Let nodes compare their states, and exclude those that differ.")
@click.option("--clock-jumps", is_flag=True, help="Let wall clocks jump by hours or years for some seconds.")
@click.option("--followers-read", is_flag=True, help="Let followers answer linearizable reads, as real nodes do.")
@click.option("--verbose", is_flag=True, help="Print how often each rare situation occurred.")
def simulate(
    seeds: range,
    nodes: int,
    seconds: float,
    trace_seed: int | None,
    app: str | None,
    file: BinaryIO | None,
    quiescent: bool,
    own_disks: bool,
    state_checks: bool,
    clock_jumps: bool,
    followers_read: bool,
    verbose: bool,
) -> None:
    """Simulate clusters under crashes, partitions, lost and late messages, slow and failing disks.

    Each seed produces its own history, which is the same in every run. Every step checks that no acknowledged write is
    lost, no read is stale, and all invariants of Raft hold. At the end the cluster must recover. Exits with 1 after a
    violation, which is printed with the last events before it.

    \b
    Example
      geraft simulate --seeds 1:100
      geraft simulate --trace 42 > history.txt
      printf 'deposit 10\\nwithdraw 5\\n' | geraft simulate --app bank:Bank --commands -
    """
    from geraft.testing.simulation import Simulation, SimulationFailed

    if (app is None) != (file is None):
        raise click.UsageError("--app and --commands must be used together")
    app_factory = _find(app) if app is not None else None
    commands = _read(app_factory, utf8_of(file.read())) if file is not None else None
    if commands == []:
        raise click.UsageError("the file holds no commands")
    if trace_seed is not None:
        seeds = range(trace_seed, trace_seed + 1)
    counters: Counter[str] = Counter()
    violations, simulated, started = 0, 0.0, time.process_time()
    progress = sys.stderr.isatty()
    for count, seed in enumerate(seeds):
        simulation = Simulation(
            seed,
            nodes=nodes,
            seconds=seconds,
            app_factory=app_factory,
            commands=commands,
            trace=click.echo if trace_seed is not None else None,
            quiescent=quiescent,
            own_disks=own_disks,
            state_checks=state_checks,
            clock_jumps=clock_jumps,
            followers_read=followers_read,
        )
        try:
            simulation.run()
        except SimulationFailed as failure:
            violations += 1
            click.echo(str(failure))
        simulated += simulation.now
        counters.update(simulation.counters)
        if progress or count % 100 == 99:
            click.echo(f"seed {seed}: {violations} violations so far", err=True, nl=not progress)
            click.echo("\r" if progress else "", err=True, nl=False)
    if verbose:
        for situation, times in sorted(counters.items()):
            click.echo(f"{times:8d}  {situation}")
    cpu_seconds = time.process_time() - started
    click.echo(f"seeds {len(seeds)}, violations {violations}, simulated {simulated:.0f} s, cpu {cpu_seconds:.1f} s")
    if violations:
        raise Failed(f"{violations} of {len(seeds)} seeds violated an invariant")


def _read(factory: Callable[[], Any] | None, text: bytes) -> list[bytes]:
    """Split the text into commands, one per line: calls for a ReplicatedObject, else bytes."""
    if factory is not None and isinstance(factory(), ReplicatedObject):
        from geraft.testing.objects import read_calls

        return read_calls(factory, calls_in(text)).commands
    return text.splitlines()


def _find(app: str) -> Callable[[], Any]:
    sys.path.insert(0, os.getcwd())  # as python -m does
    try:
        factory = pkgutil.resolve_name(app)
    except (ImportError, AttributeError, ValueError) as error:
        raise click.UsageError(f"--app {app}: {error}") from None
    except Exception as error:
        raise click.UsageError(f"--app {app} can't be imported: {describe_user_error(error)}") from None
    made = make_app(factory)
    if not isinstance(made, SimpleRaftApp | RaftApp):
        kind = type(made).__name__
        raise click.UsageError(
            f"--app {app} created a {kind}, which is not a ReplicatedObject, SimpleRaftApp or RaftApp"
        )
    return factory  # type: ignore[no-any-return]
