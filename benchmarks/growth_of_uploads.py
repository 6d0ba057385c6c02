"""Growth of the costs of `listdir` and `path()` with the number of other files.

    python benchmarks/growth_of_uploads.py [--large] [--rounds 9]

Measures a usual size and ten times that size in alternating rounds, on one node. --large adds a hundred times the size.
The CPU time is that of the calling thread. The steps are those of SQLite's virtual machine.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from nodes import open_node
from rounds import compare
from run_limits import parse_and_supervise

import geraft.db
from geraft.db.upload_copies import COPIES_BYTES_MAX, UploadCopies
from geraft.db.uploads import Uploads
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

USUAL_FILES = 200
USUAL_COPIES = 40
SUBDIRECTORIES = 20
LISTINGS = 50
NEW_COPIES = 4
"""The copies that one round adds."""


def add_files(store: Any, names: Iterable[str]) -> None:
    """Store files of one byte in one transaction, which is faster than saving each."""
    rows = [(os.urandom(16).hex(), name) for name in names]
    with closing(geraft.db.connect(store, "uploads")) as connection, connection:
        connection.executemany("INSERT INTO files VALUES (?, ?, 1, 1.7e9)", rows)
        connection.executemany("INSERT INTO chunks VALUES (?, 0, x'00')", [row[:1] for row in rows])


def microseconds_of(run: Callable[[], object], calls: int) -> float:
    began = time.thread_time()
    for _ in range(calls):
        run()
    return 1e6 * (time.thread_time() - began) / calls


def directory_with(store: Any, files: int) -> str:
    add_files(store, (f"{files} files/{number % SUBDIRECTORIES}/{number}.jpg" for number in range(files)))
    return f"{files} files"


def measure_listing(uploads: Uploads, directory: str) -> dict[str, float]:
    microseconds = microseconds_of(lambda: uploads.listdir(directory), LISTINGS)
    (connection,) = uploads._idle
    connection.set_progress_handler(step := Mock(return_value=0), 1)
    uploads.listdir(directory)
    connection.set_progress_handler(None, 1)
    return {"listdir, CPU microseconds": microseconds, "its steps": step.call_count}


def copier_with(uploads: Uploads, directory: Path, copies: int) -> Callable[[], object]:
    """Fill a folder of copies, and return a function that adds another copy."""
    numbers = count()

    def add_copy() -> object:
        return UploadCopies(directory, "uploads", COPIES_BYTES_MAX).path(uploads, f"photos/{next(numbers)}.jpg")

    microseconds_of(add_copy, copies)
    return add_copy


def measure_path(add_copy: Callable[[], object]) -> dict[str, float]:
    return {"path(), CPU microseconds": microseconds_of(add_copy, NEW_COPIES)}


def pairs_of(sizes: dict[str, Any]) -> list[tuple[str, str]]:
    usual, *others = sizes
    return [(size, usual) for size in others]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--large", action="store_true")
    arguments.add_argument("--rounds", type=int, default=9)
    given = parse_and_supervise(arguments)
    if given.rounds < 1:
        arguments.error(f"--rounds must be 1 or more, not {given.rounds}")
    factors = (1, 10, 100) if given.large else (1, 10)
    with open_node("n1", str(given.folder), {"n1": free_addresses(1)[0]}, Structures) as store:
        uploads = Uploads(store)
        uploads.save("first", [])  # creates the tables
        directories = {str(files): directory_with(store, files) for files in (USUAL_FILES * one for one in factors)}
        compare("files below", directories, [partial(measure_listing, uploads)], pairs_of(directories), given.rounds)
        sizes = [USUAL_COPIES * factor for factor in factors]
        add_files(store, (f"photos/{number}.jpg" for number in range(sizes[-1] + given.rounds * NEW_COPIES)))
        try:
            copiers = {str(size): copier_with(uploads, given.folder / str(size), size) for size in sizes}
            compare("earlier copies", copiers, [measure_path], pairs_of(copiers), given.rounds)
        finally:
            for directory, _, _ in os.walk(given.folder):  # The directories of copies are read-only.
                os.chmod(directory, 0o700)


if __name__ == "__main__":
    main()
