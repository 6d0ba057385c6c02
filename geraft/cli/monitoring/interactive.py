"""The interactive display of `geraft monitor`: draws new figures and handles keys until the user quits."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from rich.console import Console

from geraft.admin.command import Failed
from geraft.admin.watcher import Watcher
from geraft.cli.membership import wait_for_leader
from geraft.cli.monitoring.screen import Quit, Screen, TransferConfirmed
from geraft.cli.monitoring.terminal import Terminal, TerminalClosed
from geraft.cli.monitoring.view import ASCII_BLOCKS, BLOCKS, draw
from geraft.errors import GeraftError, OutcomeUnknown, ReadTimeout

if TYPE_CHECKING:
    from geraft.client import Client

TICK_SECONDS = 0.2
"""Maximum delay before new figures are drawn and signals handled. Keys are handled at once."""
TRANSFER_SECONDS = 10.0
"""Time limit of a leadership transfer."""


def run_interactive(
    console: Console, client: Client, seeds: Sequence[str], *, interval_seconds: float, answer_seconds: float
) -> int:
    """Show the cluster until the user quits, and return the exit code.

    This thread never waits for a member: a Watcher polls the members on its own threads.
    """
    watcher = Watcher(lambda: client, interval_seconds=interval_seconds, answer_seconds=answer_seconds)
    outcomes: SimpleQueue[str] = SimpleQueue()
    screen = Screen(seeds=seeds)
    blocks = BLOCKS if console.encoding.startswith("utf") else ASCII_BLOCKS
    number, news_at = 0, time.monotonic()
    drawn: object = None
    try:
        with Terminal(console) as terminal:
            while True:
                now = time.monotonic()
                try:
                    seen = watcher.next(number, timeout_seconds=0.0)
                except ReadTimeout:
                    pass  # no member has answered yet
                else:
                    if seen.number != number:
                        number, news_at, drawn = seen.number, now, None
                        screen.events = list(watcher.events)
                        screen.points = {id: list(points) for id, points in list(watcher.points.items())}
                        screen.update(seen.picture)
                age_seconds = now - news_at
                is_old = number and age_seconds > 3 * max(interval_seconds, 1.0)
                screen.age_seconds = int(age_seconds) if is_old else 0
                try:
                    screen.show_transfer_result(outcomes.get_nowait())
                except Empty:
                    pass
                size = console.size
                text = draw(screen, size.width, size.height, blocks=blocks)
                if (size, text) != drawn:
                    terminal.show(text)
                    drawn = size, text
                for key in terminal.keys(TICK_SECONDS):
                    match screen.press(key):
                        case Quit():
                            return 0
                        case TransferConfirmed(target=target):
                            arguments = (client, target, outcomes.put)
                            threading.Thread(target=transfer_leadership, args=arguments, daemon=True).start()
    except TerminalClosed as ended:
        return ended.exit_code
    finally:
        watcher.close()
        client.close()


def transfer_leadership(client: Client, target: str, report: Callable[[str], None]) -> None:
    """Ask the leader for a transfer, block until its outcome is known, and report it."""
    try:
        client.transfer_leadership(target, timeout_seconds=TRANSFER_SECONDS)
        report(f"leadership was transferred: {wait_for_leader(client, TRANSFER_SECONDS)} leads")
    except OutcomeUnknown as error:
        report(f"the outcome of the transfer is unknown: {error}")
    except GeraftError as error:
        report(f"leadership was not transferred: {error}")
    except Failed as error:
        report(str(error))
