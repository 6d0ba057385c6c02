"""Operations of growth.py: the memory, disk and network costs of a node that could grow with the data of its site.

They count bytes and CPU time, which other load on the machine does not distort. Needs Linux.
"""

from __future__ import annotations

import os
import socket
import struct
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from nodes import IDS, end_all, follow, lead, open_node, start
from usage import cpu_seconds, peak_memory_bytes

import geraft.db
from geraft.db.uploads import Uploads
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

MB = 1_000_000
WAIT_SECONDS = 600
PAGE_BYTES = 50_000
PAGES_AT_ONCE = 10
UPLOAD_MB = 10
SMALL_SITE_MB = 2
MISSED_MB = 20
"""The uploads that a node misses. They exceed the default of compaction_log_bytes."""
QUIET_SECONDS = 1.5
TCP_INFO = struct.Struct("128xQ")
"""The start of Linux's struct tcp_info, up to tcpi_bytes_received."""
PRICES = """CREATE TABLE prices AS WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000)
SELECT 0 AS cents, hex(randomblob(120)) AS text FROM n"""


@contextmanager
def cluster_of(count: int) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield a folder and the members for a new cluster."""
    with tempfile.TemporaryDirectory() as folder:
        yield folder, dict(zip(IDS, free_addresses(count), strict=False))


def upload(store: Structures, name: str, megabytes: int) -> None:
    """Save random data in files of up to UPLOAD_MB."""
    for first in range(0, megabytes, UPLOAD_MB):
        pieces = (os.urandom(MB // 2) for _ in range(2 * min(UPLOAD_MB, megabytes - first)))
        Uploads(store.node).save(f"{name}/{first}", pieces)


def io_bytes(field: str) -> int:
    """Return the bytes that this process has read from files ("rchar") or written to them ("wchar")."""
    return int(dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())[field])


def settled_io_bytes(field: str) -> int:
    """Return io_bytes() once the background work of the node has stopped."""
    last = -MB
    while (now := io_bytes(field)) > last + MB // 10:
        last = now
        time.sleep(QUIET_SECONDS)  # the period of the measurement
    return now


def cached_pages(megabytes: int) -> dict[str, float]:
    """Fill a cache without limits from another process, and replace each page twice."""
    pages, page = megabytes * MB // PAGE_BYTES, os.urandom(PAGE_BYTES)
    with cluster_of(1) as (folder, members):
        node = start(follow, IDS[0], folder, members, Structures)
        node.recv()
        with open_node(IDS[0], folder, members, Structures, "attach") as store:
            cache, pid = store.with_options(timeout_seconds=WAIT_SECONDS).cache("pages"), store.node.status().process_id
            cache.set("first", 1)
            empty_bytes, began = peak_memory_bytes(pid), cpu_seconds([pid])
            for first in range(0, 3 * pages, PAGES_AT_ONCE):
                keys = (f"/{number % pages}" for number in range(first, first + PAGES_AT_ONCE))
                cache.set_many(dict.fromkeys(keys, page), ttl_seconds=24 * 3600)
            grown_mb, seconds = (peak_memory_bytes(pid) - empty_bytes) / MB, cpu_seconds([pid]) - began
        end_all([node])
    return {
        "peak memory of the node / size of the pages": grown_mb / megabytes,
        "CPU time of the node for a page, ms": 1000 * seconds / (3 * pages),
    }


def bulk_update(megabytes: int) -> dict[str, float]:
    """Change all rows of a table of 5 MB, first without uploads and then beside them."""
    with (
        cluster_of(1) as (folder, members),
        open_node(IDS[0], folder, members, Structures) as store,
        closing(geraft.db.connect(store, isolation_level=None)) as connection,
    ):

        def update_mb() -> float:
            store.node.take_snapshot(WAIT_SECONDS)  # so that none is due for another reason
            before = settled_io_bytes("wchar")
            connection.execute("UPDATE prices SET cents = cents + 1")
            return (settled_io_bytes("wchar") - before) / MB

        connection.execute(PRICES)
        without = update_mb()
        upload(store, "videos", megabytes)
        beside = update_mb()
    return {"written, MB": beside, "written beside the uploads / without": beside / without}


def start_costs(megabytes: int) -> tuple[float, float]:
    """Return the megabytes read and the CPU seconds from a start after a clean stop to the first answer."""
    with cluster_of(1) as (folder, members):
        with open_node(IDS[0], folder, members, Structures) as store:
            upload(store, "videos", megabytes)
            store.node.take_snapshot(WAIT_SECONDS)  # so that there is no log to apply
        before, began = io_bytes("rchar"), time.process_time()
        with open_node(IDS[0], folder, members, Structures) as store:
            if not Uploads(store.node).exists("videos/0"):
                raise RuntimeError("an upload is missing after the start")
            return (io_bytes("rchar") - before) / MB, time.process_time() - began


def clean_start(megabytes: int) -> dict[str, float]:
    start_costs(SMALL_SITE_MB)  # the first start also reads modules
    small_mb, _ = start_costs(SMALL_SITE_MB)
    read_mb, seconds = start_costs(megabytes)
    return {
        "read, MB": read_mb,
        f"read / with {SMALL_SITE_MB} MB of uploads": read_mb / small_mb,
        "CPU time, s": seconds,
    }


def received_bytes() -> dict[tuple[Any, Any], int]:
    """Return the bytes that each open TCP connection of this process has received, by its two addresses."""
    found = {}
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # it is no connected TCP socket
            connection = socket.socket(fileno=int(descriptor))
            try:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
                (found[connection.getsockname(), connection.getpeername()],) = TCP_INFO.unpack(info)
            finally:
                connection.detach()
    return found


def catch_up(pipe: Connection, id: str, folder: str, members: dict[str, str]) -> None:
    """Run a node. Answer each log index, once it is applied, with the bytes that the node has received."""
    received: dict[tuple[Any, Any], int] = {}

    def has_applied(index: int) -> bool:
        is_applied = store.node.status().last_applied >= index
        received.update(received_bytes())  # at each look, as a connection may end before the node has caught up
        return is_applied

    with open_node(id, folder, members, Structures) as store:
        while (index := pipe.recv()) is not None:
            wait_until("the node has caught up", partial(has_applied, index), WAIT_SECONDS)
            pipe.send(sum(received.values()))


def returning_node(megabytes: int) -> dict[str, float]:
    """Stop one of three nodes, save MISSED_MB of further uploads, make a snapshot, and start the node again."""
    with cluster_of(3) as (folder, members):
        staying = start(follow, IDS[1], folder, members, Structures)
        away = start(catch_up, IDS[2], folder, members)
        with open_node(IDS[0], folder, members, Structures) as store:
            lead(store.node)
            upload(store, "earlier", megabytes)
            away.send(store.node.status().commit_index)
            away.recv()
            end_all([away])
            upload(store, "missed", MISSED_MB)
            store.node.take_snapshot(WAIT_SECONDS)  # the leader may then cut its log
            settled_io_bytes("wchar")
            back = start(catch_up, IDS[2], folder, members)
            back.send(store.node.status().commit_index)
            fetched_mb = back.recv() / MB
            end_all([back, staying])
    if fetched_mb < MISSED_MB:
        raise RuntimeError(f"only {fetched_mb:.1f} MB were counted, although the node has missed {MISSED_MB} MB")
    return {"fetched, MB": fetched_mb, f"fetched / the {MISSED_MB} MB that it has missed": fetched_mb / MISSED_MB}
