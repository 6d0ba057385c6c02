"""Frame: what all structures share on the nodes. Names, kinds, deadlines, tokens and snapshots."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from io import BytesIO
from operator import itemgetter
from typing import Any, ClassVar, TypeVar

from geraft.errors import Refused, WrongKind
from geraft.objects.methods import Method, command, query
from geraft.objects.replicated import ReplicatedObject
from geraft.objects.snapshots import pieces_of, take_piece
from geraft.objects.values import ClassMismatch, new_packer, pack, unpack_stream
from geraft.replicated.state_hash import CHANGED_MAX, KeptHash
from geraft.rights import Key
from geraft.structures.hashes import hash_of_items, of_structure
from geraft.watches.changes import KeyChanges

FORMAT = 1
BEGIN = "begin"
"""The record of a snapshot with which a structure begins."""
NAMES = 1000
"""So many names come in one answer."""
SECONDS_MAX = 1e9
"""The longest time after which something may be due: some thirty years."""
STALE = 64
"""So many deadlines that hold no more may wait in the heap, or as many as hold."""


class Structure:
    """One named structure on a node. Its attributes are its state, but for those that begin with an underscore.

    It exists while it holds something: then its name is free for another kind, and it takes no room.
    """

    kind: ClassVar[str]
    """What it is called in errors and snapshots."""
    items_in: ClassVar[str] = ""
    """The attribute whose items count one by one in the hash of the state, as there may be very many: `item_changes` is
    called before each change. The others count as a whole."""
    part_of_item: ClassVar[itemgetter[Any] | None] = None
    """What counts of each of them, if not all does."""
    uncounted: ClassVar[frozenset[str]] = frozenset({"deadlines", "expiring", "removed"})
    """Those that don't count: what they lead to does."""

    def __init__(self) -> None:
        self.deadlines: dict[bytes, float] = {}
        """When something of it falls due, in log time, by what that is. Changed by Frame alone."""
        self._hash: KeptHash | None = None

    def is_empty(self) -> bool:
        raise NotImplementedError

    def fall_due(self, frame: Frame, name: str, what: bytes) -> None:
        """Do what is to be done at a deadline, which is gone by now."""
        raise NotImplementedError

    def item_changes(self, key: Any) -> None:
        """An item of items_in is about to change, to come or to go."""
        if self._hash is not None:
            self._hash.changes(key)

    def hash_as(self, name: str, pack: Callable[[Any], bytes], *, anew: bool) -> int:
        """What the structure counts under this name. pack: of new_packer, always the same."""
        counted = 0
        if self.items_in:
            if self._hash is None:
                items = getattr(self, self.items_in)
                self._hash = KeptHash(hash_of_items(items, pack, self.part_of_item), lambda: items)
            counted = self._hash.value(anew=anew)
        whole = {
            key: value
            for key, value in vars(self).items()
            if key[0] != "_" and key != self.items_in and key not in self.uncounted
        }
        return of_structure(self.kind, name, whole, counted)

    def restored(self) -> None:
        """Make what follows from the state and is in no snapshot."""

    def watched_by(self, changes: KeyChanges | None) -> None:
        """Somebody watches a structure of this name, or nobody does."""


class Collection(Structure):
    """A structure of things that are all different: the keys of a dict, the values of a set."""

    def __contains__(self, one: Any) -> bool:
        raise NotImplementedError

    def remove(self, one: Any) -> Any:
        """What it stood for. Raises KeyError."""
        raise NotImplementedError


S = TypeVar("S", bound=Structure)

OF_FRAME = frozenset(
    {"_held", "_due", "_due_max", "_last_number", "_watched", "_geraft_beside", "_counted", "_touched", "_sum", "_pack"}
)
"""Attributes that snapshots have in another form, or that are no part of the state."""

kinds: dict[str, type[Structure]] = {}
"""The classes by kind, for snapshots."""


def structure(kind: type[S]) -> type[S]:
    """Let snapshots hold such structures."""
    kinds[kind.kind] = kind
    return kind


class Frame(ReplicatedObject):
    """The state that the commands of all kinds work on. One heap has the deadlines of all structures.

    A subclass may have attributes and commands of its own. Its __init__ calls that of this class first.
    """

    def __init__(self) -> None:
        self._held: dict[str, Structure] = {}
        self._due: list[tuple[float, str, bytes]] = []
        self._due_max = STALE
        self._last_number = 0
        self._watched: dict[str, KeyChanges] = {}
        """By the names of those that somebody watches. A memory of this node, and no part of the state."""
        self._sum = 0
        self._counted: dict[str, int] = {}
        """What each structure counted when the hash was made last, and the sum of that."""
        self._pack = new_packer()
        self._touched: set[str] | None = None
        """Those that may have changed since; None until somebody wants the hash."""

    @query
    def names(self, prefix: str = "", after: str = "") -> dict[str, str]:
        """The kind of each structure by name, in the order of names. A thousand at most, those that follow `after`."""
        found = sorted(name for name in self._held if name.startswith(prefix) and name > after)
        return {name: self._held[name].kind for name in found[:NAMES]}

    @command
    def delete(self, name: str) -> bool:
        """Drop a structure with all that it holds; whether there was one. Whoever holds a lock there has lost it."""
        self._watched.pop(name, None)
        self._touch(name)
        return self._held.pop(name, None) is not None

    @classmethod
    def _geraft_keys_of(cls, method: Method[..., Any], arguments: Sequence[Any]) -> list[Key] | None:
        """The names of structures stand for keys. What a class of the user's has of its own may be about anything."""
        if not method.function.__module__.startswith("geraft.structures."):
            return None
        changes = method.noun == "command"
        given = dict(zip(method.parameters, arguments, strict=False))
        try:
            match method.name:
                case "names":
                    keys = [Key(given["prefix"], begins=True)]
                case "dicts_change":
                    keys = [Key(guard[0]) for guard in given["guards"]]
                    keys += [Key(change[0], changes) for change in given["changes"]]
                case "claims_renew":
                    keys = [Key(claim[0], changes) for claim in given["claims"]]
                case _:
                    keys = [Key(given["name"], changes)]
        except (KeyError, IndexError, TypeError):
            return None
        return keys if all(type(key.name) is str for key in keys) else None

    # For the kinds

    def _find(self, kind: type[S], name: str) -> S | None:
        """The structure, None if it holds nothing. Raises WrongKind."""
        found = self._held.get(name)
        if self._touched is not None:
            self._touch(name)
        if found is None or type(found) is kind:
            return found
        raise WrongKind(f"wrong kind: {name!r} is a {found.kind}, and no {kind.kind}")

    def _find_or_add(self, kind: type[S], name: str) -> S:
        found = self._held.get(name)
        if self._touched is not None:
            self._touch(name)
        if type(found) is kind:
            return found
        if found is not None:
            raise WrongKind(f"wrong kind: {name!r} is a {found.kind}, and no {kind.kind}")
        if type(name) is not str or not name:
            raise Refused(f"the name of a structure must be text, not {name!r}")
        added = self._held[name] = kind()
        if name in self._watched:
            added.watched_by(self._watched[name])
        return added

    def _drop_if_empty(self, name: str) -> None:
        if self._held[name].is_empty():
            del self._held[name]

    def _remove_all(self, kind: type[Collection], name: str, wanted: list[Any]) -> int:
        """Remove those that are there, and say how many were."""
        held = self._find(kind, name)
        if held is None:
            return 0
        found = [one for one in dict.fromkeys(wanted) if one in held]
        for one in found:
            held.remove(one)
        self._drop_if_empty(name)
        return len(found)

    def _next_number(self) -> int:
        """One that is above all before it, and not given again before the cluster is made anew."""
        self._last_number = max(self._last_number + 1, self.context.index)
        return self._last_number

    # The hash of the state

    def _touch(self, name: str) -> None:
        """The structure of this name may be about to change."""
        touched = self._touched
        if touched is not None:
            touched.add(name)
            if len(touched) > CHANGED_MAX:
                self._touched = None

    def state_hash(self, anew: bool) -> bytes:
        """All structures count. It is kept while they change; what a subclass has beside them does not count."""
        if anew or self._touched is None:
            self._counted, self._sum = {}, 0
            self._touched = set(self._held)
        counted, held = self._counted, self._held
        for name in self._touched:
            counts = held[name].hash_as(name, self._pack, anew=anew) if name in held else 0
            self._sum += counts - counted.pop(name, 0)
            if counts:
                counted[name] = counts
        self._touched = set()
        return (self._sum % 2**64).to_bytes(8, "big")

    # Deadlines

    def _fall_due_in(self, name: str, what: bytes, seconds: float) -> None:
        """Have the structure's fall_due called once so much log time has passed, and not at an earlier deadline.

        seconds: as check_seconds wants them.
        """
        deadline = self.context.elapsed_seconds + seconds
        self._held[name].deadlines[what] = deadline
        heappush(self._due, (deadline, name, what))
        if len(self._due) > self._due_max:
            self._due = [one for one in self._due if self._holds(*one)]
            heapify(self._due)
            self._due_max = 2 * len(self._due) + STALE

    def _holds(self, deadline: float, name: str, what: bytes) -> bool:
        found = self._held.get(name)
        return found is not None and found.deadlines.get(what) == deadline

    def time_passed(self) -> None:
        now = self.context.elapsed_seconds
        while self._due and self._due[0][0] <= now:
            deadline, name, what = heappop(self._due)
            if self._holds(deadline, name, what):
                self._touch(name)
                found = self._held[name]
                del found.deadlines[what]
                found.fall_due(self, name, what)
                if found.is_empty():
                    del self._held[name]

    def next_deadline(self) -> float | None:
        while self._due and not self._holds(*self._due[0]):
            heappop(self._due)
        return self._due[0][0] if self._due else None

    # Snapshots

    def snapshot(self) -> bytes:
        return b"".join(self._pieces())

    def _pieces(self) -> Iterator[bytes]:
        yield pack([FORMAT, self._last_number])
        yield from pieces_of({key: value for key, value in vars(self).items() if key not in OF_FRAME})
        for name, found in self._held.items():
            yield pack([BEGIN, name, found.kind])
            yield from pieces_of({key: value for key, value in vars(found).items() if key[0] != "_"})

    def restore(self, snapshot: bytes) -> None:
        records = unpack_stream(BytesIO(snapshot))
        form, self._last_number = next(records)
        if form != FORMAT:
            raise ClassMismatch(
                f"the snapshot has form {form!r}, which this geraft doesn't know: restart with a newer one"
            )
        attributes = vars(self)
        for record, name, value in records:
            if record == BEGIN:
                if value not in kinds:
                    raise ClassMismatch(
                        f"{name!r} is a {value}, which this geraft doesn't know: restart with a newer one"
                    )
                self._held[name] = kinds[value]()
                attributes = vars(self._held[name])
            else:
                take_piece(attributes, record, name, value)
        for name, found in self._held.items():
            found.restored()
            self._due += [(deadline, name, what) for what, deadline in found.deadlines.items()]
        heapify(self._due)
        self._due_max = 2 * len(self._due) + STALE


def check_seconds(seconds: float) -> None:
    """Raises Refused unless it is a time after which something can be due. Call it before you change anything."""
    if type(seconds) not in (int, float) or not 0 <= seconds <= SECONDS_MAX:  # NaN is not, either
        raise Refused(f"a time must be a number of seconds from 0 to {SECONDS_MAX:.0f}, not {seconds!r}")
