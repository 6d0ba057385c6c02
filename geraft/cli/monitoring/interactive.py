"""A session at a terminal: news are drawn, keys are obeyed, until somebody leaves."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from rich.console import Console

from geraft.cli.command import Failed
from geraft.cli.membership import wait_for_leader
from geraft.cli.monitoring.screen import HandOver, Leave, Screen
from geraft.cli.monitoring.terminal import Ended, Terminal
from geraft.cli.monitoring.view import ASCII_BLOCKS, BLOCKS, draw
from geraft.cli.monitoring.watcher import Watcher
from geraft.errors import GeraftError, OutcomeUnknown, ReadTimeout

if TYPE_CHECKING:
    from geraft.client import Client

TICK_SECONDS = 0.2
"""So soon after them news are drawn, and signals obeyed; keys are at once."""
HAND_OVER_SECONDS = 10.0


def watch(
    console: Console, client: Client, seeds: Sequence[str], *, interval_seconds: float, answer_seconds: float
) -> int:
    """Show the cluster until the user leaves, and give the exit code.

    Nothing here waits for a member: others ask, on threads of their own.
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
                    pass  # nobody had the time to answer yet
                else:
                    if seen.number != number:
                        number, news_at, drawn = seen.number, now, None
                        screen.events = list(watcher.events)
                        screen.points = {id: list(points) for id, points in list(watcher.points.items())}
                        screen.take(seen.picture)
                age_seconds = now - news_at
                is_old = number and age_seconds > 3 * max(interval_seconds, 1.0)
                screen.age_seconds = int(age_seconds) if is_old else 0
                try:
                    screen.tell(outcomes.get_nowait())
                except Empty:
                    pass
                size = console.size
                text = draw(screen, size.width, size.height, blocks=blocks)
                if (size, text) != drawn:
                    terminal.show(text)
                    drawn = size, text
                for key in terminal.keys(TICK_SECONDS):
                    match screen.press(key):
                        case Leave():
                            return 0
                        case HandOver(target=target):
                            arguments = (client, target, outcomes.put)
                            threading.Thread(target=hand_over, args=arguments, daemon=True).start()
    except Ended as ended:
        return ended.exit_code
    finally:
        watcher.close()
        client.close()


def hand_over(client: Client, target: str, tell: Callable[[str], None]) -> None:
    """Have the leader hand over, and tell what came of it. Blocks until that is known."""
    try:
        client.transfer_leadership(target, timeout_seconds=HAND_OVER_SECONDS)
        tell(f"leadership was handed over: {wait_for_leader(client, HAND_OVER_SECONDS)} leads")
    except OutcomeUnknown as error:
        tell(f"it is not known whether leadership was handed over: {error}")
    except GeraftError as error:
        tell(f"leadership was not handed over: {error}")
    except Failed as error:
        tell(str(error))
