"""Applies a recorded log with the geraft that this Python finds, through the applier of a node (README.md)."""

from __future__ import annotations

import logging
import lzma
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import make_dataclass
from enum import Enum
from hashlib import sha256
from pathlib import Path
from typing import Any, TypedDict

import msgpack
from logged_classes import Journal, Market, Pantry, Slate, Tally

from geraft import MemoryStorage, RaftApp, register_type, to_raft_app
from geraft.core.entries import Ballot, EntryBatch, StateHash
from geraft.errors import GeraftError
from geraft.kv import KeyValueApp
from geraft.objects.app import ObjectApp
from geraft.replicated.encoding import decode_batch
from geraft.replicated.sessions import SessionAnswer
from geraft.runtime.applying.applier import Applier
from geraft.runtime.applying.callbacks import ApplierEvents, ClusterAccess, SnapshotMaker
from geraft.sql.app import DatabaseApp
from geraft.structures import Structures
from geraft.threads.yield_timer import YieldTimer

HERE = Path(__file__).resolve().parent
CLASSES = {kind.__name__: kind for kind in (Structures, Market, Journal, Tally, Pantry, Slate)}
os.environ["GERAFT_ACCEPT_EDITS"] = ",".join(CLASSES)
KEPT_BYTES_MAX = 400
"""A longer answer is recorded as its digest."""
MEMORY_DIRECTORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""A directory in memory if there is one, as syncs would take most of the time."""


class Log(TypedDict):
    """A recorded log.

    app: "sql", "kv", or a key of CLASSES. batches: the log as a store holds it. queries: reads of the final state.
    results: what `replay` has yielded with the recording release.
    """

    app: str
    batches: list[bytes]
    queries: list[bytes]
    results: list[list[Any]]


def register_generated_types() -> None:
    """Register the types of the values in generated calls, as tests/differential of 0.8.0 defines them."""
    register_type(name="differential.Color")(Enum("Color", ["RED", "GREEN"]))
    register_type(name="differential.Point")(make_dataclass("Point", ["x", ("y", Any, 0)], frozen=True))
    register_type(name="differential.Account")(make_dataclass("Account", ["cents", "notes"]))


def _make_app(name: str) -> RaftApp:
    if name == "sql":
        return DatabaseApp()
    return to_raft_app(KeyValueApp() if name == "kv" else ObjectApp(CLASSES[name]))


def _shortened(value: Any) -> Any:
    """Return an answer in the form in which it is recorded."""
    if isinstance(value, SessionAnswer):
        return [_shortened(field) for field in value]
    if isinstance(value, GeraftError):
        return f"{type(value).__name__}: {value}"
    if isinstance(value, bytes) and len(value) > KEPT_BYTES_MAX:
        return f"{len(value)} bytes with the SHA-256 {sha256(value).hexdigest()[:16]}"
    return value


class _Events(ApplierEvents):
    def __init__(self) -> None:
        self.hashes: list[StateHash] = []

    def state_hashed(self, made: StateHash) -> None:
        self.hashes.append(made)

    def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
        raise AssertionError(f"no node gets past entry {index}: {error!r}") from error


class Replica:
    """An app and its applier, without a node."""

    def __init__(self, app_name: str, batches: list[EntryBatch], directory: str) -> None:
        storage = MemoryStorage()
        storage.open()
        storage.write(Ballot(1), batches)  # the applier searches it for verdicts
        self.app = _make_app(app_name)
        self.app.keep_beside(os.path.join(directory, "snapshots"))
        self.applier = Applier(self.app, storage, retry_seconds=1.0, retry_max_seconds=1.0, on_crash=print)
        self._events = _Events()
        self._index = 0
        # Only a member of a cluster computes default hashes. Only without a cluster may a costly call lack a verdict.
        cluster = ClusterAccess(lambda: self._index, lambda: False, print, print, last_check_index=lambda: self._index)
        self.applier.connect(self._events, SnapshotMaker(), None if app_name == "sql" else cluster)
        self.applier.open_app_disk()
        self.app.install_snapshot(None)

    def apply(self, batch: EntryBatch) -> Iterator[list[Any]]:
        """Yield the answer of each entry, or the state hash if the batch is a check."""
        self._index = batch.last_index
        replies: list[Any] = []
        self.applier.batches.apply(batch, replies, YieldTimer())
        while (item := self.applier.take_more()) is not None:  # a hash that a node computes in the background
            self.applier.work(item)
        if batch.check is not None:
            made = self._events.hashes.pop() if self._events.hashes else None
            yield [f"hash at entry {batch.first_index}", made and [made.hash, made.schemas]]
        else:
            for index, reply in enumerate(replies, batch.first_index):
                yield [f"answer to entry {index}", _shortened(reply)]


@contextmanager
def replica_of(app_name: str, batches: list[EntryBatch]) -> Iterator[Replica]:
    logging.disable()  # apps log each command that raises
    with tempfile.TemporaryDirectory(prefix="geraft-", dir=MEMORY_DIRECTORY) as directory:
        replica = Replica(app_name, batches, directory)
        try:
            yield replica
        finally:
            replica.applier.after_end()


def replay(log: Log) -> Iterator[list[Any]]:
    """Yield a description and a value for each result of the log: answers, hashes, and at last the state.

    Hashes list the types that the process has used. So replay all logs of a file in their order, in a new process.
    """
    batches = list(map(decode_batch, log["batches"]))
    with replica_of(log["app"], batches) as replica:
        for batch in batches:
            yield from replica.apply(batch)
        for query in log["queries"]:
            yield [f"answer to the query {query[:80]!r}", _shortened(replica.app.process_read(query))]
        yield ["cluster state", _shortened(replica.applier.cluster_state.encode())]


def first_difference(path: Path) -> str:
    """Describe the first result of the logs in a file that differs from the recorded one; "" if none does."""
    is_old = not path.name.endswith("8.msgpack.xz")
    for name, log in msgpack.unpackb(lzma.decompress(path.read_bytes()))["logs"].items():
        for (what, recorded), (_, found) in zip(log["results"], replay(log), strict=True):
            if is_old and log["app"] in ("Journal", "Tally") and what.startswith(("hash", "cluster state")):
                continue  # below level 8, nodes neither hash an object without state_hash, nor keep such hashes
            if isinstance(recorded, bytes):  # Market.book returns the name of a private subclass that 0.8.0 had
                recorded = recorded.replace(b"\r\x10\x92\xa8LentList", b"\t\x10\x92\xa4list")
            if found != recorded:
                return f"{path.name}, log {name!r}: the {what} is {found!r}, and was recorded as {recorded!r}"
    return ""
