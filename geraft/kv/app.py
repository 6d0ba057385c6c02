"""KeyValueApp: a replicated dict of text keys and bytes values."""

from __future__ import annotations

import _thread
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any
from weakref import ref
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.app import MakeSnapshot
from geraft.common.logs import Logger
from geraft.kv.key_index import KeyIndex
from geraft.kv.snapshots import FrozenValues, decode_pairs
from geraft.pb import kv_pb2 as pb
from geraft.replicated.background_work import BackgroundWork
from geraft.replicated.layered_dict import LayeredDict
from geraft.replicated.space_needs import ADDS, REMOVES, SpaceNeed
from geraft.replicated.state_hash import IncrementalStateHash, encode_hash
from geraft.replicated.unknown_commands import UnknownCommandGuard
from geraft.rights import Key
from geraft.runtime.extension import NodeExtension, OffersExtras
from geraft.simple import SimpleRaftApp
from geraft.watches.changes import KeyChanges, WatchPosition

log = Logger(__name__)

CHANGES = "kv"
"""The notification topic that wakes watches when keys change."""
CHANGES_AT_ONCE = 1000
"""Maximum number of added and deleted keys that a list query merges into the key index while it blocks writes."""
CHANGES_MERGED_AT_ONCE = 2000
"""Number of changes that are merged at once into the values after a snapshot. Merging them takes less than a
millisecond."""
_parse = pb.Command.FromString
_DONE = pb.CommandReply(done=True).SerializeToString()
_NOT_DONE = pb.CommandReply().SerializeToString()


def keys_of(request: bytes, is_command: bool) -> list[Key] | None:
    """Return the keys that a command or query accesses, for the rules of geraft.rights."""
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
    """Return a native lock, even in a process that gevent has patched, because the app's methods run on native
    threads.

    This function does not import gevent, because programs that only replay commands do not need it.
    """
    patches = sys.modules.get("gevent.monkey")
    return (patches.get_original("_thread", "allocate_lock") if patches else _thread.allocate_lock)()


class _KeyValueExtension(NodeExtension):
    def __init__(self, is_locked: Callable[[], bool], left_out: UnknownCommandGuard) -> None:
        self._is_locked = is_locked
        self._left_out = left_out

    def has_skipped_commands(self) -> bool:
        return bool(self._left_out.reason)

    def is_locked_for(self, read: bytes | None) -> bool:
        return read is None and self._is_locked()  # most reads need no lock

    def space_need(self, command: bytes) -> SpaceNeed:
        try:
            return REMOVES if _parse(command).HasField("delete") else ADDS
        except DecodeError:
            return ADDS


class KeyValueApp(SimpleRaftApp, OffersExtras):
    """The state machine of the key-value store. Keys are text, and values are bytes. The module geraft.kv.commands
    encodes commands and queries.

    An invalid command gets a reply with `refused` set. The state machine does not raise, because an exception would
    make the node retry a command that can never succeed. Invalid queries raise ValueError.

    snapshot_every: the number of writes after which the state machine requests a snapshot of its present state; 0 for
    never.
    """

    keys_of = staticmethod(keys_of)
    """A static method that returns the keys that a command or query accesses, for the rules of geraft.rights."""

    def __init__(self, *, snapshot_every: int = 0) -> None:
        self._snapshot_every = snapshot_every
        self._writes = 0  # since the last copy
        self._values: dict[str, bytes] | LayeredDict[str, bytes] = {}
        self._hash = IncrementalStateHash(_hash_in(self._values), lambda: self._values)
        self._frozen: ref[FrozenValues] | None = None
        """A weak reference to the frozen values that a snapshot is reading. The values may be changed again once the
        FrozenValues object is garbage collected."""
        self._lock = _new_lock()
        """Held by each write, and by a list query while it copies a page, so that its result is consistent."""
        self.index = 0
        """The index of the last applied entry, 0 if unknown."""
        self._changes: KeyChanges | None = None
        """The recorded changes, while there are watches."""
        self._left_out = UnknownCommandGuard(log)
        self._knows_any = False
        """Whether the state contains anything from the log."""
        self._index: KeyIndex | None = None
        """The index of the keys in sorted order. The first list query creates it, and only one list query uses it at
        a time."""
        self._listing = _new_lock()
        """The lock that a list query holds for its whole duration. Acquire it before `_lock`."""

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

    def _geraft_extension(self, outer: object) -> NodeExtension:
        return _KeyValueExtension(self._lock.locked, self._left_out)

    def _write(self, request: bytes) -> bytes:
        try:
            command = _parse(request)
        except DecodeError as error:
            return self._refuse(f"not a command: {error}")
        operation = command.WhichOneof("operation")
        with self._lock:
            values = self._values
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
                if self._index is not None:
                    self._index.record(key)
                self._knows_any = True
                return _NOT_DONE
            if operation == "delete":
                self._hash.changes(command.delete.key)
                if values.pop(command.delete.key, None) is None:
                    return _NOT_DONE
                if self._changes is not None:
                    self._changes.note(command.delete.key)
                if self._index is not None:
                    self._index.record(command.delete.key)
                return _DONE
            if operation == "compare_and_set":
                swap = command.compare_and_set
                if values.get(swap.key) != (swap.expected if swap.HasField("expected") else None):
                    return _NOT_DONE
                self._hash.changes(swap.key)
                if swap.key not in values:
                    if self._index is not None:
                        self._index.record(swap.key)
                    self._knows_any = True
                values[swap.key] = swap.value
                if self._changes is not None:
                    self._changes.note(swap.key)
                return _DONE
        return self._refuse("a command without an operation, or with one of a newer version")

    def _refuse(self, reason: str) -> bytes:
        self._left_out.report(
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
                return self._list(query.list).SerializeToString()
            case "changes":
                return self._what_changed(query.changes).SerializeToString()
            case _:
                raise ValueError("a query without an operation, or with one of a newer version")
        return pb.QueryReply(pairs=[pb.Pair(key=key, value=value) for key, value in pairs]).SerializeToString()

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        with self._lock:
            if self._hash.is_gradual and not anew:
                return None
            gradual = self._hash.begin(len(self._values), full=anew)
            if gradual is None:
                return self._hash.digest(full=anew)
        return lambda: encode_hash(gradual.complete(self._lock, BackgroundWork().pause_if_due))

    def snapshot(self) -> bytes:
        return b"".join(self._hold()())

    def begin_snapshot(self) -> Callable[[], Iterable[bytes]]:
        self._left_out.check_snapshot(knows_any=self._knows_any)
        return self._hold()

    def _hold(self) -> Callable[[], Iterable[bytes]]:
        """Freeze the values, and return a function that encodes them. While the values are frozen, writes go to an
        overlay (LayeredDict)."""
        with self._lock:
            values = self._values
            earlier = self._frozen() if self._frozen is not None else None
            if earlier is not None and not earlier.is_over:
                values = dict(values)  # another snapshot goes on reading the frozen ones
            elif isinstance(values, LayeredDict):
                while not values.merge(CHANGES_MERGED_AT_ONCE):
                    pass
                values = values.frozen
            frozen = FrozenValues(values, _hash_in(values), self._hash.later(), self._reset_hash)
            self._frozen = ref(frozen)
            self._replace_values(LayeredDict(values))

        def make() -> Iterator[bytes]:
            try:
                yield from frozen.pieces()
            finally:
                frozen.is_over = True
            self._merge(frozen)  # not after an error: the garbage collector may close this generator under the lock

        return make

    def _replace_values(self, values: dict[str, bytes] | LayeredDict[str, bytes]) -> None:
        """Switch to another container, which must hold the same keys and values."""
        self._values = values
        self._hash.read_from(_hash_in(values))

    def _reset_hash(self) -> None:
        """Make the next state hash be computed from all values.

        This is called if a value was changed outside of commands, so that the hash reveals the change.
        """
        with self._lock:
            self._hash.forget()

    def _merge(self, frozen: FrozenValues) -> None:
        """Merge the changes that were made during a snapshot back into the values. Call it once nothing reads the
        frozen values any more."""
        work = BackgroundWork()
        with self._lock:
            if self._frozen is None or self._frozen() is not frozen:
                return  # a later snapshot has begun
            self._frozen = None
            layered = self._values
        while True:
            with self._lock:
                if self._values is not layered or not isinstance(layered, LayeredDict):
                    return
                if layered.merge(CHANGES_MERGED_AT_ONCE):
                    self._replace_values(layered.frozen)
                    return
            work.pause_if_due()

    def restore(self, snapshot: bytes | None) -> None:
        values = {pair.key: pair.value for pair in decode_pairs(snapshot or b"")}
        with self._lock:
            self._values = values
            self._hash = IncrementalStateHash(_hash_in(values), lambda: self._values)
            self._frozen = None
            self._index = None
            self._knows_any = snapshot is not None
            self._changes = None
            self.index = 0

    def _what_changed(self, query: pb.Changes) -> pb.QueryReply:
        with self._lock:
            changes, values = self._changes, self._values
            if changes is None or changes.is_over:
                changes = self._changes = KeyChanges(CHANGES, self)
            place = query.place
            keys = (
                changes.since(WatchPosition(place.memory, place.seen, place.index)) if query.HasField("place") else None
            )
            reply = pb.QueryReply(place=pb.Place(**changes.place._asdict()), forgotten=keys is None)
            for key in keys or ():
                if key.startswith(query.prefix):
                    if key in values:
                        reply.pairs.add(key=key, value=values[key])
                    else:
                        reply.deleted.append(key)
        return reply

    def _list(self, query: pb.List) -> pb.QueryReply:
        with self._listing:
            try:
                pairs, is_more = self._read_page(query)
            except BaseException:  # such as KeyboardInterrupt: the index may lack changes
                self._index = None
                raise
        reply = pb.QueryReply(pairs=[pb.Pair(key=key, value=value) for key, value in pairs])
        if query.bytes_max:
            reply.more = is_more
        return reply

    def _read_page(self, query: pb.List) -> tuple[list[tuple[str, bytes]], bool]:
        """Bring the index up to date, mostly without blocking writes, and read a page."""
        changes_max = CHANGES_AT_ONCE
        while True:
            keys: list[str] | None = None
            with self._lock:
                index, values = self._index, self._values
                if index is None or index.is_outdated:
                    index, keys = KeyIndex(len(values)), list(values)
                    self._index = index  # writes record their changes from now on
                else:
                    changed = index.take_changes()
                    if len(changed) <= changes_max:
                        index.update(changed, values)
                        return _page_of(query, index, values)
            if keys is None:
                index.update(changed, values)
            else:
                index.fill(keys)
            changes_max *= 2  # so that this ends, however fast the writes are


def _page_of(query: pb.List, index: KeyIndex, values: Mapping[str, bytes]) -> tuple[list[tuple[str, bytes]], bool]:
    """Return the requested pairs, and whether more follow."""
    prefix, limit, bytes_max = query.prefix, query.limit or sys.maxsize, query.bytes_max or sys.maxsize
    is_next = query.HasField("after") and query.after >= prefix
    pairs: list[tuple[str, bytes]] = []
    size_bytes = 0
    for key in index.keys_from(query.after if is_next else prefix, inclusive=not is_next):
        if not key.startswith(prefix):
            break
        if len(pairs) >= limit or size_bytes >= bytes_max:
            return pairs, True
        value = values[key]
        pairs.append((key, value))
        size_bytes += len(key) + len(value)
    return pairs, False


def _hash_in(values: Mapping[str, bytes]) -> Callable[[Hashable], int]:
    """Return a function that hashes a key with its value."""
    get: Callable[[Any], bytes | None] = values.get

    def count(key: Any) -> int:  # called twice for each write
        value = get(key)
        if value is None:
            return 0
        checksum = crc32(value, crc32(key.encode()) + len(key))
        return checksum * checksum + 1  # mix_checksum, inlined

    return count
