"""Writes "NAME 1", "NAME 2" and so on: python journal_writer.py NAME once|plain SEEDS. Ends with its input.

Prints the outcome of each write: "done", "not" if it certainly had no effect, or "unknown".
"""

from __future__ import annotations

import sys
import threading
import time

from geraft import Client
from geraft.errors import GeraftError, NothingHappened


def main() -> None:
    name, kind, seeds = sys.argv[1:]
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    number = 0
    with Client(seeds, timeout_seconds=30.0, exactly_once=kind == "once") as client:
        while not ended.is_set():
            number += 1
            try:
                client.apply(f"{name} {number}".encode())
                outcome = "done"
            except NothingHappened as error:
                outcome = f"not: {error}"
            except GeraftError as error:
                outcome = f"unknown: {type(error).__name__}: {error}"
            print(number, " ".join(outcome.split()), flush=True)
            time.sleep(0.01)  # leaves processor time for the starts of nodes


main()
