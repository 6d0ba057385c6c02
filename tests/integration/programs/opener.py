"""Opens a directory like any other process, and adds names until its input ends.

opener.py DIRECTORY ID MEMBERS NAME [SETTING=VALUE...]

Prints each name once it was acknowledged, and each error.
"""

from __future__ import annotations

import json
import sys
import threading
from collections import Counter

import geraft
from geraft.errors import GeraftError


class Tally(geraft.ReplicatedObject):
    """Counts names, so that a name that is added twice is noticed."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    @geraft.command
    def add(self, name: str) -> int:
        self.counts[name] = self.counts.get(name, 0) + 1
        return self.counts[name]

    @geraft.query
    def repeated(self) -> dict[str, int]:
        return {name: count for name, count in Counter(self.counts).items() if count != 1}

    @geraft.query
    def names(self) -> list[str]:
        return list(self.counts)


def open_tally(directory: str, id: str, members: str, settings: list[str]) -> Tally:
    values = {name: float(value) for name, _, value in (setting.partition("=") for setting in settings)}
    config = geraft.Config.of(values)
    return geraft.open(directory, Tally, id=id, members=json.loads(members), config=config)


if __name__ == "__main__":
    directory, id, members, name, *settings = sys.argv[1:]
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    with open_tally(directory, id, members, settings) as tally:
        once = tally.with_options(timeout_seconds=30.0, exactly_once=True)
        print("opened", flush=True)
        number = 0
        while not ended.wait(0.02):
            number += 1
            try:
                once.add(f"{name}-{number}")
            except GeraftError as error:
                print("failed", repr(error), flush=True)
            else:
                print(f"{name}-{number}", flush=True)
