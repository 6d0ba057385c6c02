"""Reads and changes the contents of a cluster: the key-value store, the structures, and the log."""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any

from geraft import Client
from geraft.admin.picture import Figures
from geraft.admin.survey import other_app_than_kv
from geraft.errors import ConfigError, GeraftError, ReadFailed, Refused, WrongKind
from geraft.feeds import FeedItem
from geraft.feeds.items import FeedRequest
from geraft.kv import commands
from geraft.kv.listing import read_page
from geraft.words import in_words

if TYPE_CHECKING:
    from geraft.structures import Structures

PAGE = 100
SHOWN_CHARACTERS = 2000
"""Maximum length of the text that is shown for a command, or for a value that JSON can't represent."""
PAGE_BYTES = 1024 * 1024
"""Total size of commands at which a page of the log ends."""


class Missing(Exception):
    """The requested name does not exist; the message names it."""


class Unexpected(Exception):
    """The state differs from the one that the caller expects. The message describes the difference."""


# Key-value store ------------------------------------------------------------------------------------------------------


def as_json(value: bytes) -> Figures:
    """Return the value as text if possible, else as base64, in the format of `geraft kv list --json`."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


@contextmanager
def _keys_of(client: Client) -> Iterator[Client]:
    """Yield the client, for requests to the key-value store. Raises Missing if the cluster runs another app."""
    try:
        yield client
    except Refused, ReadFailed:
        word, _, name = client.status().app.partition(" ")
        if word == "object":
            raise Missing(f"the cluster holds a {name}, and no key-value store") from None
        raise


def list_keys(client: Client, prefix: str, after: str | None, limit: int) -> Figures:
    """Return one page of keys: up to `limit`, or fewer if their values are large."""
    with _keys_of(client) as keys:
        pairs, next = read_page(keys.read, prefix, after, limit)
    return {"pairs": [{"key": key, **as_json(value)} for key, value in pairs], "next": next}


def get_key(client: Client, key: str) -> bytes:
    """Return the value. Raises Missing."""
    with _keys_of(client) as keys:
        value = commands.decode_value(keys.read(commands.get(key)))
    if value is None:
        raise Missing(f"there is no key {key!r}")
    return value


def write_key(client: Client, command: bytes) -> bool:
    """Send the command, and return whether it changed the key. Raises Refused and Missing."""
    if other := other_app_than_kv(client):
        raise Missing(f"the cluster holds a {other}, and no key-value store")
    reply = commands.decode_command_reply(client.apply(command))
    if reply.refused:
        raise Refused(reply.refused)
    return reply.done


# Structures -----------------------------------------------------------------------------------------------------------


def structures_of(client: Client, app: str) -> Structures:
    """Return a proxy of the cluster's Structures object.

    app: the value of NodeStatus.app, which contains the class name of the cluster's object. The proxy gets that class
    name, because the object may belong to a subclass of Structures.

    Raises Missing if the app is not a replicated object.
    """
    word, _, name = app.partition(" ")
    if word != "object":
        raise Missing(f"the cluster holds a {app}, which has no structures")
    from geraft.structures import Structures  # imported here, as many clusters have no structures

    kind: type[Structures] = Structures
    if name != Structures.__name__:
        kind = type(name, (Structures,), {})
    return kind.over(client)


def list_structures(store: Structures, prefix: str, after: str, limit: int) -> Figures:
    names = store.names(prefix, after)
    shown = [{"name": name, "kind": kind} for name, kind in islice(names.items(), limit)]
    return {"structures": shown, "next": shown[-1]["name"] if len(names) > limit else None}


def show_structure(store: Structures, name: str, position: int, limit: int) -> Figures:
    """Return the content of a structure from a position on. Raises Missing."""
    kind = next((kind for each, kind in store.names(name).items() if each == name), None)
    if kind is None:
        raise Missing(f"there is no structure {name!r}")
    found: Figures = {"name": name, "kind": kind, "next": None}
    if kind in PAGED:
        columns, read = PAGED[kind]
        items, is_end = read(store, name, position)
        found |= {"columns": columns, "items": [[plain(part) for part in item] for item in items[:limit]]}
        if not is_end or len(items) > limit:
            found["next"] = position + min(len(items), limit)
    elif kind in WHOLE:
        found["facts"] = {fact: plain(value) for fact, value in WHOLE[kind](store, name).items()}
    return found


OPERATIONS: dict[str, tuple[str, dict[str, str]]] = {
    "dict": ("dict", {"set": "__setitem__", "delete": "__delitem__", "clear": "clear"}),
    "set": ("set", {"add": "add", "discard": "discard", "clear": "clear"}),
    "list": ("list", {"append": "append", "clear": "clear"}),
    "sorted set": ("sorted_set", {"set": "__setitem__", "delete": "__delitem__", "clear": "clear"}),
    "counter": ("counter", {"add": "add", "set": "set"}),
    "queue": ("queue", {"put": "put"}),
    "event": ("event", {"set": "set", "clear": "clear"}),
}
"""The changes that the API permits, as {kind of structure: (getter, {operation: method})}.

`getter` names the method of Structures that returns such a structure, and `method` names the structure's method that
performs the operation. Locks and other leases are not listed, because their holder must be a process that renews them.
"""


def change_structure(store: Structures, name: str, kind: str, does: str, arguments: Sequence[Any]) -> Any:
    """Run the operation `does` on the named structure, and return its result.

    Raises ConfigError for an invalid request, and Missing for an unknown key.
    """
    if kind not in OPERATIONS or does not in OPERATIONS[kind][1]:
        words = "; ".join(f"{each}: {', '.join(methods)}" for each, (_, methods) in OPERATIONS.items())
        raise ConfigError(f'unknown "kind" or "do"; the supported pairs are: {words}')
    given, methods = OPERATIONS[kind]
    try:
        return plain(getattr(getattr(store, given)(name), methods[does])(*arguments))
    except WrongKind:
        raise
    except KeyError:
        raise Missing(f"{name!r} has no {arguments[0]!r}") from None
    except (TypeError, ValueError) as error:
        raise ConfigError(f'"with" is not a valid argument list for {does} of a {kind}: {error}') from None


Page = tuple[list[Any], bool]
"""The items of a page, and whether it is the last page."""


def _unpacked(packed: list[bytes]) -> Page:
    from geraft.objects.values import unpack
    from geraft.structures.base.pages import is_last

    return [unpack(item) for item in packed], is_last(packed)


def _dict_page(store: Structures, name: str, position: int) -> Page:
    _, removed, _ = store.dict_page(name, AFTER_THE_END, 0, False)
    return _unpacked(store.dict_page(name, position, removed, True)[2])


def _set_page(store: Structures, name: str, position: int) -> Page:
    _, removed, _ = store.set_page(name, AFTER_THE_END, 0)
    values, is_end = _unpacked(store.set_page(name, position, removed)[2])
    return [[value] for value in values], is_end


def _list_page(store: Structures, name: str, position: int) -> Page:
    values, is_end = _unpacked(store.list_page(name, position)[2])
    return [[value] for value in values], is_end


def _sorted_page(store: Structures, name: str, position: int) -> Page:
    before = store.sorted_slice(name, position - 1, position) if position else []
    if position and not before:
        return [], True
    return _unpacked(store.sorted_page(name, [part for item in before for part in item]))


AFTER_THE_END = 2**62
"""A position beyond the end of every structure. Its page is empty, but reports how many items were ever removed."""
PAGED: dict[str, tuple[list[str], Callable[[Structures, str, int], Page]]] = {
    "dict": (["key", "value"], _dict_page),
    "set": (["value"], _set_page),
    "list": (["value"], _list_page),
    "sorted set": (["member", "score"], _sorted_page),
}
"""For each kind of structure that may be long: its columns, and a function that returns the page at a position."""


def _queue(store: Structures, name: str) -> Figures:
    return dict(zip(("ready", "delayed", "taken", "dead"), store.queue_sizes(name), strict=True))


def _claims(kind: str) -> Callable[[Structures, str], Figures]:
    """Return a function that lists the holders and the waiters of a structure of this kind, such as a lock.

    Each process is listed under the name that it chose.
    """
    return lambda store, name: {
        "held by": [holder[0] for holder in store.claim_holders(kind, name)],
        "waiting": store.claim_waiting(kind, name),
    }


def _once(store: Structures, name: str) -> Figures:
    last, running, unfinished = store.once_slots(name)
    return {"last slot": last, "running": len(running), "unfinished": len(unfinished)}


WHOLE: dict[str, Callable[[Structures, str], Figures]] = {
    "counter": lambda store, name: {"value": store.counter_value(name)},
    "queue": _queue,
    "event": lambda store, name: {"set": store.event_is_set(name)},
    "cache": lambda store, name: {"items": store.cache_length(name)},
    "once": _once,
    **{
        kind: _claims(kind)
        for kind in ("lock", "rwlock", "semaphore", "election", "party", "barrier", "double barrier")
    },
}
"""For each kind of structure that is short: a function that returns its whole content."""


def finite(value: Any) -> Any:
    """Replace infinite numbers and NaN, which JSON does not have, by the texts "NaN", "Infinity" and "-Infinity"."""
    if isinstance(value, float) and not math.isfinite(value):
        return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    if isinstance(value, dict):
        return {key: finite(part) for key, part in value.items()}
    return [finite(part) for part in value] if isinstance(value, list | tuple) else value


def plain(value: Any) -> Any:
    """Convert the value to types that JSON supports. Values of other types become text, as Python would print them."""
    if value is None or isinstance(value, bool | float | str):
        return finite(value)
    if isinstance(value, int):
        return value if abs(value) < 2**53 else str(value)  # browsers round larger integers
    if isinstance(value, list | tuple):
        return [plain(part) for part in value]
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: plain(part) for key, part in value.items()}
    return repr(value)[:SHOWN_CHARACTERS]


# The log --------------------------------------------------------------------------------------------------------------


def read_log(client: Client, before: int, limit: int) -> Figures:
    """Return the commands of the entries [before - limit, before), the newest first. Internal entries of geraft are
    omitted.

    before: a log index, or 0 for the end of the log.
    """
    newest = client.read_index()
    end = min(before or newest + 1, newest + 1)
    start = max(end - limit, 1)
    entries: list[Figures] = []
    gone, upto = 0, start - 1
    while upto < end - 1:
        page = client.ask_feed(FeedRequest(after=upto, bytes_max=PAGE_BYTES))
        if page.compacted is not None:
            gone = upto = page.compacted.index
            continue
        entries += [_entry(item) for item in page.items if item.index < end]
        if page.upto <= upto:
            break
        upto = page.upto
    entries.reverse()
    is_more = start > max(gone + 1, 1)
    return {"entries": entries, "first": start, "last": end - 1, "gone_upto": gone, "next": start if is_more else None}


def _entry(item: FeedItem) -> Figures:
    return {
        "index": item.index,
        "term": item.term,
        "at": item.time.wall_seconds,
        "size_bytes": len(item.command),
        "command": (in_words(item.command) or "")[:SHOWN_CHARACTERS],
        "refused": str(item.result) if isinstance(item.result, GeraftError) else "",
    }
