"""A node with a continuous backup, which runs until its input closes. Files beside its directory make it fail.

Arguments: the directory, the id, the members as JSON, the backup's URL or "", and the key file or "".
For each line of input, it writes its page of metrics to the file with the name in that line.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from pathlib import Path
from typing import Any

import geraft
from geraft.objects import method_calls
from geraft.objects.app import ObjectApp


class Shop(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.orders = 0

    @geraft.command
    def order(self, obstacles: str) -> None:
        while Path(obstacles, "the app hangs").exists():
            Path(obstacles, "blocked").touch()
            time.sleep(0.05)  # The app hangs until the test removes the file.
        self.orders += 1


def apply_unless_blocked(app: ObjectApp, request: bytes, index: int, apply: Any = ObjectApp.process_write) -> Any:
    """Fail like a node that can't import the type of a value in an outcome."""
    for call in method_calls(request):
        if Path(call.arguments[0], "a package is missing").exists():
            Path(call.arguments[0], "blocked").touch()
            raise ModuleNotFoundError("No module named 'invoices'")
    return apply(app, request, index)


def main(directory: str, id: str, members: str, url: str, key_file: str) -> None:
    from geraft_prometheus import Exporter
    from prometheus_client import CollectorRegistry, write_to_textfile

    ObjectApp.process_write = apply_unless_blocked  # type: ignore[method-assign, assignment]
    logging.basicConfig(filename=f"{directory}.log")
    if Path(f"{directory} has no interpreter").exists():
        sys.executable = f"{directory}/python"
    Exporter(registry := CollectorRegistry()).connect()
    backup = geraft.ContinuousBackup(url, key_file, segment_seconds=0.1) if url else None
    with geraft.open(directory, Shop, id=id, members=json.loads(members), backup=backup):
        for line in sys.stdin:
            write_to_textfile(line.strip(), registry)


if __name__ == "__main__":
    main(*sys.argv[1:])
