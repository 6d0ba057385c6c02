"""KeyValueApp: a dict that every node of a cluster agrees on."""

from __future__ import annotations

import _thread
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.app import MakeSnapshot
from geraft.common.logs import Logger
from geraft.pb import kv_pb2 as pb
from geraft.replicated.state_hash import KeptHash
from geraft.replicated.unknown_commands import LeftOut
from geraft.rights import Key
from geraft.simple import SimpleRaftApp
from geraft.watches.changes import KeyChanges, Place

log = Logger(__name__)

CHANGES = "kv"
"""What news of changed keys are told under."""
ENCODED_AT_A_TIME = 1000
ENCODED_BYTES_MAX = 256 * 1024
"""A portion of a snapshot is of so many keys, or of so many bytes; one value may exceed it."""
SORTED_AT_A_TIME = 50_000
SAMPLES = 20
"""Keys that are looked at to know where a portion begins that is sorted in one step."""
_parse = pb.Command.FromString
_DONE = pb.CommandReply(done=True).SerializeToString()
_NOT_DONE = pb.CommandReply().SerializeToString()


def keys_of(request: bytes, is_command: bool) -> list[Key] | None:
    """The keys that a command or a query is about, as geraft.rights wants them."""
    try:
        record: Any = _parse(request) if is_command else pb.Query.FromString(request)
    except DecodeError:
        return None
    operation = record.WhichOneof("operation")
    if operation is None:
        return None
    asked = getattr(record, operation)
    if operation in ("list", "changes"):
        return [Key(asked.prefix, begins=True)]
    return [Key(asked.key, is_command)]


def _new_lock() -> Any:
    """One of the operating system's, also where gevent has patched others in: the app's methods run on native threads.

    gevent is not imported for it, as what only replays commands has no use for that.
    """
    patches = sys.modules.get("gevent.monkey")
    return (patches.get_original("_thread", "allocate_lock") if patches else _thread.allocate_lock)()


class KeyValueApp(SimpleRaftApp):
    """Keys are text, values bytes; geraft.kv.commands makes the commands and queries.

    What is no command is answered with `refused`, never raised about: it would be no command on a second try either.
    A query that is none raises ValueError. snapshot_every: after so many writes it asks for a copy, 0 for never.
    """

    keys_of = staticmethod(keys_of)

    def __init__(self, *, snapshot_every: int = 0) -> None:
        self._snapshot_every = snapshot_every
        self._writes = 0  # since the last copy
        self._values: dict[str, bytes] = {}
        self._hash = _hash_of(self._values)
        self._lock = _new_lock()
        """Held by each write, and by a list while it copies, so that a list shows one moment."""
        self.index = 0
        """The index of the entry applied last, 0 if that is not known."""
        self._changes: KeyChanges | None = None
        """While somebody watches."""
        self._left_out = LeftOut(log)
        self._knows_any = False
        """Whether the state has come of anything in the log."""
        self._keys_version = 0
        """Changes with the set of keys."""
        self._sorted: tuple[int, list[str]] = (0, [])
        """The keys in order, and the version they are of; made by the first list that needs them, not by writes."""

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        self.index = entry_index
        if not self._snapshot_every:
            return self._write(request)
        reply = self._write(request)
        self._writes += 1
        if self._writes < self._snapshot_every:
            return reply
        self._writes = 0
        return reply, MakeSnapshot.COPY

    def _write(self, request: bytes) -> bytes:
        try:
            command = _parse(request)
        except DecodeError as error:
            return self._refuse(f"not a command: {error}")
        operation = command.WhichOneof("operation")
        values = self._values
        with self._lock:
            if operation == "put":
                put = command.put
                key = put.key
                if self._changes is not None:
                    self._changes.note(key)
                self._hash.changes(key)
                if key in values:
                    values[key] = put.value
                    return _DONE
                values[key] = put.value
                self._keys_version += 1
                self._knows_any = True
                return _NOT_DONE
            if operation == "delete":
                self._hash.changes(command.delete.key)
                if values.pop(command.delete.key, None) is None:
                    return _NOT_DONE
                if self._changes is not None:
                    self._changes.note(command.delete.key)
                self._keys_version += 1
                return _DONE
            if operation == "compare_and_set":
                swap = command.compare_and_set
                if values.get(swap.key) != (swap.expected if swap.HasField("expected") else None):
                    return _NOT_DONE
                self._hash.changes(swap.key)
                if swap.key not in values:
                    self._keys_version += 1
                    self._knows_any = True
                values[swap.key] = swap.value
                if self._changes is not None:
                    self._changes.note(swap.key)
                return _DONE
        return self._refuse("a command without an operation, or with one of a newer version")

    def _refuse(self, reason: str) -> bytes:
        self._left_out.tell(
            f"it is none of the key-value store: {reason}",
            "If the directory is of another app, stop this node, and run it with that one (geraft serve --app)",
            knows_any=self._knows_any,
        )
        return pb.CommandReply(refused=reason).SerializeToString()

    def process_read(self, request: bytes) -> bytes:
        try:
            query = pb.Query.FromString(request)
        except DecodeError as error:
            raise ValueError(f"not a query: {error}") from None
        match query.WhichOneof("operation"):
            case "get":
                key = query.get.key
                value = self._values.get(key)
                pairs = [] if value is None else [(key, value)]
            case "list":
                pairs = self._list(query.list)
            case "changes":
                return self._what_changed(query.changes).SerializeToString()
            case _:
                raise ValueError("a query without an operation, or with one of a newer version")
        return pb.QueryReply(pairs=[pb.Pair(key=key, value=value) for key, value in pairs]).SerializeToString()

    def state_hash(self, entry_index: int, anew: bool) -> bytes:
        with self._lock:
            return self._hash.digest(anew=anew)

    def snapshot(self) -> bytes:
        return b"".join(self._hold()())

    def begin_snapshot(self) -> Callable[[], Iterable[bytes]]:
        self._left_out.check_snapshot(knows_any=self._knows_any)
        return self._hold()

    def _hold(self) -> Callable[[], Iterable[bytes]]:
        values, kept = dict(self._values), self._hash.kept()

        def make() -> Iterable[bytes]:
            if kept is not None and _hash_of(values).value() != kept:
                with self._lock:
                    self._hash.forget()  # a part has changed by itself, which the next hash shows
            return _encoded(values)

        return make

    def restore(self, snapshot: bytes | None) -> None:
        pairs = pb.Snapshot.FromString(snapshot).pairs if snapshot is not None else ()
        values = {pair.key: pair.value for pair in pairs}
        with self._lock:
            self._values = values
            self._hash = _hash_of(self._values)
            self._keys_version += 1
            self._knows_any = snapshot is not None
            self._changes = None
            self.index = 0

    def _what_changed(self, query: pb.Changes) -> pb.QueryReply:
        with self._lock:
            changes, values = self._changes, self._values
            if changes is None or changes.is_over:
                changes = self._changes = KeyChanges(CHANGES, self)
            place = query.place
            keys = changes.since(Place(place.memory, place.seen, place.index)) if query.HasField("place") else None
            reply = pb.QueryReply(place=pb.Place(**changes.place._asdict()), forgotten=keys is None)
            for key in keys or ():
                if key.startswith(query.prefix):
                    if key in values:
                        reply.pairs.add(key=key, value=values[key])
                    else:
                        reply.deleted.append(key)
        return reply

    def _list(self, query: pb.List) -> list[tuple[str, bytes]]:
        for _ in range(3):  # sort beside the writes, in the hope that none adds a key meanwhile
            self._sort_keys()
            with self._lock:
                if self._sorted[0] == self._keys_version:
                    return self._copy(query)
        with self._lock:
            self._sort_keys()
            return self._copy(query)

    def _sort_keys(self) -> None:
        version = self._keys_version  # before the keys are copied: if one is added meanwhile, the version tells
        if self._sorted[0] != version:
            self._sorted = (version, _in_order(list(self._values)))  # copied in one step: writers can't come between

    def _copy(self, query: pb.List) -> list[tuple[str, bytes]]:
        keys, values = self._sorted[1], self._values
        prefix, limit = query.prefix, query.limit or None
        pairs = []
        first = max(bisect_left(keys, prefix), bisect_right(keys, query.after) if query.HasField("after") else 0)
        for position in range(first, len(keys) if limit is None else min(len(keys), first + limit)):
            key = keys[position]
            if not key.startswith(prefix):
                break
            pairs.append((key, values[key]))
        return pairs


def _in_order(keys: list[str]) -> list[str]:
    """Sorted, in steps of which none keeps the interpreter for long: put apart by a few of them, then each part."""
    bounds = sorted(keys[:: max(SORTED_AT_A_TIME // SAMPLES, 1)])[SAMPLES::SAMPLES]
    if not bounds:
        return sorted(keys)
    parts: list[list[str]] = [[] for _ in range(len(bounds) + 1)]
    for key in keys:
        parts[bisect_right(bounds, key)].append(key)
    return [key for part in parts for key in sorted(part)]


def _encoded(values: Mapping[str, bytes]) -> Iterator[bytes]:
    """A pb.Snapshot in portions: at once, a million pairs would keep the interpreter from others for seconds."""
    portion, size_bytes = pb.Snapshot(), 0
    for key in _in_order(list(values)):
        value = values[key]
        portion.pairs.add(key=key, value=value)
        size_bytes += len(value)
        if size_bytes >= ENCODED_BYTES_MAX or len(portion.pairs) >= ENCODED_AT_A_TIME:
            yield portion.SerializeToString()
            portion, size_bytes = pb.Snapshot(), 0
    yield portion.SerializeToString()


def _hash_of(values: Mapping[str, bytes]) -> KeptHash:
    get = values.get

    def count(key: Any) -> int:  # called twice for each write
        value = get(key)
        if value is None:
            return 0
        checksum = crc32(value, crc32(key.encode()) + len(key))
        return checksum * checksum + 1  # as spread does

    return KeptHash(count, lambda: values)
