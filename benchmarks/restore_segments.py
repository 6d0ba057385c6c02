"""Time of a restore and of an export from a continuous backup with many small segments.

    python benchmarks/restore_segments.py [--segments 10000] [--baseline ../geraft-0.4.0] [--url s3://bucket/empty]

Each segment has one insert into a table with two indexes, and the position of the backup, as on a site with one write
a second. A day has 86,400 of them. The files are in a local directory, unless --url names an empty place; they stay
there. --baseline runs the same commands with the code of another source tree, and prints the ratios.
"""

from __future__ import annotations

import argparse
import os
import secrets
import subprocess
import sys
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from run_limits import parse_and_supervise

import geraft.db
from geraft.backups.claim import history_in
from geraft.backups.location import SEGMENTS_PER_RUN, BackupDirectory
from geraft.backups.segments import encode_segment
from geraft.feeds.items import FeedRequest
from geraft.feeds.marks import BACKUP_FEED
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_batch
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

SCHEMA = """
CREATE TABLE notes (id INTEGER PRIMARY KEY AUTOINCREMENT, slug TEXT UNIQUE, author INTEGER, text TEXT);
CREATE INDEX by_author ON notes (author)
"""
INSERT = "INSERT INTO notes (slug, author, text) VALUES (?, ?, ?)"


def save_segments(directory: Path, place: BackupDirectory, count: int) -> None:
    """Write the files that a Saver writes, without its pause after each segment."""
    (address,) = free_addresses(1)
    with (
        geraft.open(directory, Structures, id="n1", members={"n1": address}) as store,
        closing(geraft.db.connect(store, isolation_level=None)) as connection,
        geraft.Client(address) as client,
    ):
        connection.executescript(SCHEMA)
        full = client.backup()
        pieces = list(full.pieces)
        place.put(pieces, full.written_at, full.last_index)
        history = history_in(pieces)
        index = full.last_index
        for number in range(count):
            if number % SEGMENTS_PER_RUN == 0:
                run = index + 1
            mark = pb.FeedMark(name=BACKUP_FEED, reader=1, index=index, opens=not number)
            store.node.ask_feed(FeedRequest(mark, of_node=False))
            connection.execute(INSERT, (secrets.token_hex(8), number % 100, secrets.token_hex(100)))
            batches = store.node.ask_feed(FeedRequest(None, False, index, 2**20, whole=True)).batches
            last = decode_batch(batches[-1])
            at = datetime.fromtimestamp(last.time.wall_us / 1e6, UTC)
            data = encode_segment(batches, history, index + 1, "")
            place.put_segment(history, run, index + 1, last.last_index, at, data)
            index = last.last_index


def measure(tree: Path, arguments: list[str]) -> tuple[float, float]:
    """Run `geraft` from a source tree. Return the elapsed seconds and the CPU seconds."""
    before = os.times()
    began = time.perf_counter()
    subprocess.run([sys.executable, "-m", "geraft", *arguments], cwd=tree, stdout=subprocess.DEVNULL, check=True)
    after = os.times()
    cpu_seconds = after.children_user + after.children_system - before.children_user - before.children_system
    return time.perf_counter() - began, cpu_seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--segments", type=int, default=10_000)
    parser.add_argument("--baseline", type=Path, help="another source tree, such as an unpacked release")
    parser.add_argument("--url", help="an empty place for the backup")
    options = parse_and_supervise(parser, megabytes=lambda given: 100 + given.segments / 40)
    folder = Path(options.folder).absolute()
    url = options.url or str(folder / "backup")
    save_segments(folder / "n1", BackupDirectory(url), options.segments)
    node = ["--id", "n1", "--bootstrap", "n1=127.0.0.1:7001", "--app", "geraft.structures:Structures"]
    commands = {"restore": ["restore", url, *node, "--data-dir"], "export": ["db", "export", "--backup", url]}
    for name, arguments in commands.items():
        seconds, cpu_seconds = measure(Path(__file__).parent.parent, [*arguments, str(folder / name)])
        line = f"{name:8} {seconds:6.1f} s, CPU {cpu_seconds:6.1f} s"
        if options.baseline:
            base_seconds, base_cpu_seconds = measure(options.baseline, [*arguments, str(folder / f"base-{name}")])
            line += f"; baseline {base_seconds:6.1f} s, CPU {base_cpu_seconds:6.1f} s"
            line += f"; ratio {seconds / base_seconds:.2f}, CPU {cpu_seconds / base_cpu_seconds:.2f}"
        print(line, flush=True)


if __name__ == "__main__":
    main()
