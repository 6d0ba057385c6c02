"""Progress bars of long commands. They appear on stderr if it is a terminal, and vanish at their end."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager


@contextmanager
def progress_bars() -> Iterator[Callable[[str, int, int], None]]:
    """Yield a function that takes the name of a stage, its finished amount, and its total amount or 0 if unknown."""
    if not sys.stderr.isatty():
        yield lambda stage, done, total: None
        return
    from rich import progress
    from rich.console import Console

    columns = [
        progress.TextColumn("{task.description:<10}"),
        progress.BarColumn(),
        progress.TaskProgressColumn(),
        progress.TimeElapsedColumn(),
    ]
    console = Console(stderr=True)
    with progress.Progress(*columns, console=console, transient=True, redirect_stdout=False) as bars:
        tasks: dict[str, progress.TaskID] = {}

        def show(stage: str, done: int, total: int) -> None:
            if stage not in tasks:
                for earlier in tasks.values():
                    bars.update(earlier, completed=1, total=1)
                tasks[stage] = bars.add_task(stage, total=total or None)
            bars.update(tasks[stage], completed=done, total=total or None)

        yield show


@contextmanager
def progress_bar(stage: str, total: int = 0) -> Iterator[Callable[[int], None]]:
    """Show one stage, and yield a function that takes the finished amount. Without a total, only the time advances."""
    with progress_bars() as show:
        show(stage, 0, total)
        yield lambda done: show(stage, done, total)


def counted(chunks: Iterable[bytes], show: Callable[[int], None]) -> Iterator[bytes]:
    """Yield the chunks, and show the number of their bytes so far."""
    done_bytes = 0
    for chunk in chunks:
        done_bytes += len(chunk)
        show(done_bytes)
        yield chunk
