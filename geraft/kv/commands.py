"""Encoding of commands, queries and their replies; proto/kv.proto documents each."""

from __future__ import annotations

import shlex
from typing import NamedTuple, Protocol

from google.protobuf.message import DecodeError

from geraft.app import ReadOnlyRequest
from geraft.names import printable
from geraft.pb import kv_pb2 as pb
from geraft.watches.changes import WatchPosition


class Readable(Protocol):
    """A node or client of the store."""

    def read(self, request: bytes, /) -> bytes: ...


class CommandReply(NamedTuple):
    """The outcome of a command.

    done: whether the key existed before (for put and delete), or whether the value was set (for compare_and_set).
    refused: the reason why the command was refused; "" if it was not.
    """

    done: bool
    refused: str = ""


def put(key: str, value: bytes) -> bytes:
    """Return the command that sets `key` to `value`."""
    return pb.Command(put=pb.Put(key=key, value=value)).SerializeToString()


def delete(key: str) -> bytes:
    """Return the command that deletes `key`."""
    return pb.Command(delete=pb.Delete(key=key)).SerializeToString()


def compare_and_set(key: str, expected: bytes | None, value: bytes) -> bytes:
    """Return the command that sets `key` to `value` only if its present value is `expected`.

    If `expected` is None, the command sets the key only if it does not exist.
    """
    operation = pb.CompareAndSet(key=key, expected=expected, value=value)
    return pb.Command(compare_and_set=operation).SerializeToString()


def describe_command(command: bytes) -> str | None:
    """Return the command as one would type it after `geraft kv`; None if the bytes are not such a command."""
    try:
        record = pb.Command.FromString(command)
    except DecodeError:
        return None
    if record.SerializeToString() != command:
        return None
    match record.WhichOneof("operation"):
        case "put":
            return f"put {_word(record.put.key)} {_word(record.put.value)}"
        case "delete":
            return f"delete {_word(record.delete.key)}"
        case "compare_and_set":
            swap = record.compare_and_set
            expect = f" --expect {_word(swap.expected)}" if swap.HasField("expected") else ""
            return f"cas {_word(swap.key)} {_word(swap.value)}{expect}"
    return None


def _word(value: str | bytes) -> str:
    text = value.decode(errors="backslashreplace") if isinstance(value, bytes) else value
    return shlex.quote(printable(text))


def decode_command_reply(reply: bytes) -> CommandReply:
    """Return the outcome from the reply to put(), delete() or compare_and_set()."""
    record = pb.CommandReply.FromString(reply)
    return CommandReply(record.done, record.refused)


def get(key: str) -> bytes:
    """Return the query for the value of `key`. Decode the reply with decode_value()."""
    return ReadOnlyRequest(pb.Query(get=pb.Get(key=key)).SerializeToString())


def list_pairs(prefix: str = "", limit: int = 0, after: str | None = None, *, bytes_max: int = 0) -> bytes:
    """Return the query for the key-value pairs whose keys start with `prefix`, in sorted order. decode_pairs() reads
    the reply.

    limit: the maximum number of keys; 0 for all.
    after: return only keys that follow this key, to continue a long list.
    bytes_max: the size limit of the reply, 0 for no limit. The reply ends with the key-value pair that reaches the
    limit.

    To read any number of keys, use geraft.kv.read_pairs().
    """
    query = pb.List(prefix=prefix, limit=limit, after=after, bytes_max=bytes_max)
    return ReadOnlyRequest(pb.Query(list=query).SerializeToString())


def changes(prefix: str, place: WatchPosition | None) -> bytes:
    """Return the query for the changes of keys with the prefix since the watch position `place`. decode_changes()
    reads the reply."""
    known = None if place is None else pb.Place(**place._asdict())
    return ReadOnlyRequest(pb.Query(changes=pb.Changes(prefix=prefix, place=known)).SerializeToString())


def decode_changes(reply: bytes) -> tuple[WatchPosition, list[tuple[str, bytes] | tuple[str]] | None]:
    """Decode the reply to changes(). Return the store's present watch position and the changes, in the format that
    watches.watch.ReadChanges describes."""
    record = pb.QueryReply.FromString(reply)
    place = WatchPosition(record.place.memory, record.place.seen, record.place.index)
    if record.forgotten:
        return place, None
    return place, [*((pair.key, pair.value) for pair in record.pairs), *((key,) for key in record.deleted)]


def decode_value(reply: bytes) -> bytes | None:
    """Decode the reply to a get() query, and return the value, or None if the key does not exist."""
    pairs = pb.QueryReply.FromString(reply).pairs
    return pairs[0].value if pairs else None


def decode_pairs(reply: bytes) -> list[tuple[str, bytes]]:
    """Return key and value of each pair in the reply to list_pairs."""
    return [(pair.key, pair.value) for pair in pb.QueryReply.FromString(reply).pairs]


def decode_page(reply: bytes) -> tuple[list[tuple[str, bytes]], bool]:
    """Decode the reply to list_pairs with bytes_max. Return the pairs, and whether more keys follow."""
    record = pb.QueryReply.FromString(reply)
    return [(pair.key, pair.value) for pair in record.pairs], record.more
