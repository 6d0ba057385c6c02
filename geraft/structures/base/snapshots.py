"""StructuresSnapshot: encodes all structures as they are after one entry, while later commands change them.

The snapshot copies no large container. Before a command first uses a structure, the snapshot captures its attributes:
it copies the small ones, and freezes a large dict or list. Commands then write to a layer above the frozen dict
(geraft.replicated.layered_dict). The encoding thread captures the remaining structures, a few at a time.

The values in a dict or list must not be changed in place, only replaced.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from operator import itemgetter
from typing import Any, ClassVar, NamedTuple, Protocol

from geraft.objects.snapshots import ITEMS, SnapshotPart, pieces_of
from geraft.objects.values import new_packer, pack
from geraft.replicated.background_work import STEP_SECONDS
from geraft.replicated.layered_dict import LayeredDict
from geraft.replicated.seeded_dict import SeededDict
from geraft.replicated.state_hash import IncrementalStateHash
from geraft.structures.base.hashes import hash_items, make_item_hash
from geraft.structures.base.snapshot_items import SnapshotItems, is_large

FORMAT = 1
BEGIN = "begin"
"""The snapshot record with which a structure begins."""
DICTS = (dict, SeededDict)


class StructureProtocol(Protocol):
    """The interface of geraft.structures.base.state.Structure that a snapshot uses."""

    kind: ClassVar[str]
    items_attribute: ClassVar[str]
    hashed_part: ClassVar[itemgetter[Any] | None]
    _hash: IncrementalStateHash | None


class StateProtocol(Protocol):
    """The interface of geraft.structures.base.state.StructureState that a snapshot uses."""

    _last_number: int
    _pack: Callable[[Any], bytes]

    def _check_hash(self, name: str) -> None: ...

    def _reset_item_hashes(self, name: str) -> None: ...

    def _end_snapshot(self, snapshot: StructuresSnapshot) -> None: ...


class FrozenAttributes:
    """The large dicts and lists that a snapshot is reading.

    While the snapshot reads them, commands write to an overlay (LayeredDict) or to a copy.
    """

    def __init__(self, pack: Callable[[Any], bytes]) -> None:
        self._pack = pack  # the packer that the commands use
        self._frozen: list[tuple[Any, str]] = []

    def freeze(self, owner: Any, attribute: str) -> Any:
        """Return the content of an attribute for a snapshot, protected against changes by later commands.

        A large dict is frozen: later commands write to an overlay. A large list is frozen if `owner` has the attribute
        `_is_frozen`; later commands may still append to such a list. All other dicts and lists are copied.
        """
        content = getattr(owner, attribute)
        kind = type(content)
        if kind not in (*DICTS, list, OrderedDict):
            return content
        if len(content) <= ITEMS or (kind not in DICTS and not hasattr(owner, "_is_frozen")):
            return dict(content) if kind is SeededDict else content.copy()
        self._frozen.append((owner, attribute))
        if kind in DICTS:
            self._replace(owner, attribute, LayeredDict(content))
        else:
            owner._is_frozen = True
        return content

    def merge(self, changes_max: int) -> bool:
        """Merge up to changes_max changes from an overlay back into its frozen dict. Call it after the snapshot has
        been read.

        Returns True once no frozen attribute is left.
        """
        if self._frozen:
            owner, attribute = self._frozen[-1]
            content = getattr(owner, attribute)
            if type(content) is list:
                owner._is_frozen = False
            elif isinstance(content, LayeredDict):  # else a command has replaced it
                if not content.merge(changes_max):
                    return False
                self._replace(owner, attribute, content.frozen)
            self._frozen.pop()
        return not self._frozen

    def detach(self) -> None:
        """Replace all frozen attributes by copies for the commands; the snapshot keeps the originals. Takes linear
        time.
        """
        for owner, attribute in self._frozen:
            content = getattr(owner, attribute)
            if isinstance(content, LayeredDict):
                self._replace(owner, attribute, content.copy())
            elif type(content) is list:
                owner.thaw()
        self._frozen.clear()

    def _replace(self, owner: Any, attribute: str, content: Any) -> None:
        setattr(owner, attribute, content)
        if attribute == getattr(owner, "items_attribute", None) and owner._hash is not None:
            owner._hash.read_from(make_item_hash(content, self._pack, owner.hashed_part))


class KeptStructure(NamedTuple):
    """A structure as it was when the snapshot began.

    hash_of_items: a function that returns the sum of the items' hashes, which the commands have updated incrementally.
    """

    name: str
    kind: type[StructureProtocol]
    attributes: dict[str, Any]
    sizes: dict[str, int]
    """The length of each list when the snapshot began. It is recorded because later commands may append to the
    lists."""
    hash_of_items: Callable[[Callable[[Hashable], int]], int] | None


class StructuresSnapshot:
    """A snapshot of all structures. The thread that applies commands creates it between two commands.

    attributes: the additional attributes of a subclass.
    check_hashes: whether to compare the incrementally updated hash with a hash of the whole state. The comparison
    detects changes that were made outside of commands, and the next state hash then includes these changes.
    """

    def __init__(self, state: StateProtocol, attributes: Mapping[str, Any], *, check_hashes: bool) -> None:
        self._state = state
        self._check_hashes = check_hashes
        self._head = b"".join([pack([FORMAT, state._last_number]), *pieces_of(attributes)])
        self.frozen = FrozenAttributes(state._pack)
        self._structures: Mapping[str, StructureProtocol] = self.frozen.freeze(state, "_held")
        self._kept: dict[str, KeptStructure | None] = {}
        """The captured structures that commands have used since the snapshot began; None for a structure that is
        already encoded.
        """

    def keep(self, name: str) -> None:
        """Capture the state of a structure before a command changes it."""
        structure = None if name in self._kept else self._structures.get(name)
        if structure is None:
            return
        hash = structure._hash.later() if self._check_hashes and structure._hash is not None else None
        attributes = {
            attribute: self.frozen.freeze(structure, attribute)
            for attribute in sorted(vars(structure))
            if attribute[0] != "_"
        }
        sizes = {attribute: len(value) for attribute, value in attributes.items() if type(value) is list}
        self._kept[name] = KeptStructure(name, type(structure), attributes, sizes, hash)

    def detach(self) -> None:
        """Capture all structures now, so that later commands need not take this snapshot into account."""
        for name in self._structures:
            self.keep(name)
        self.frozen.detach()

    def parts(self, guard: AbstractContextManager[Any], *, encodes: bool) -> Iterator[SnapshotPart]:
        """See GradualSnapshot.parts."""
        yield self._head
        names = iter(self._structures)
        while kept := self._keep_next(names, guard):
            small: list[bytes] = []
            for one in kept:
                small.append(pack([BEGIN, one.name, one.kind.kind]))
                for attribute, value in one.attributes.items():
                    if type(value) in (*DICTS, list) and is_large(value):
                        yield b"".join(small)
                        small.clear()
                        yield from self._parts_of_items(one, attribute, guard, encodes)
                    else:
                        small += pieces_of({attribute: value})
            yield b"".join(small)

    def end(self) -> None:
        """Mark the snapshot as completely read, so that changes can be merged into the frozen attributes."""
        self._state._end_snapshot(self)

    def merge(self, changes_max: int) -> bool:
        """Merge at most changes_max changes into the frozen attributes; return whether all changes are merged."""
        return self.frozen.merge(changes_max)

    def _keep_next(self, names: Iterator[str], guard: AbstractContextManager[Any]) -> list[KeptStructure]:
        """Capture further structures for about a millisecond, and return them."""
        found = []
        with guard:
            until = time.perf_counter() + STEP_SECONDS
            for name in names:
                self.keep(name)
                kept = self._kept[name]
                assert kept is not None, "each structure is encoded once"
                found.append(kept)
                self._kept[name] = None
                if self._check_hashes:
                    self._state._check_hash(name)
                if time.perf_counter() > until:
                    break
        return found

    def _parts_of_items(
        self, kept: KeptStructure, attribute: str, guard: AbstractContextManager[Any], encodes: bool
    ) -> Iterator[SnapshotPart]:
        """Yield the parts of a large dict or list, and check the hash of its items."""
        content = kept.attributes[attribute]
        count = kept.sizes.get(attribute, len(content))
        is_hashed = attribute == kept.kind.items_attribute and type(content) is not list
        updated_hash, part = kept.hash_of_items if is_hashed else None, kept.kind.hashed_part
        hash_of = None if updated_hash is None else partial(hash_items, pack=new_packer(), part=part)
        items = SnapshotItems(attribute, content, count, hash_of, encodes=encodes)
        yield from items.parts()
        if updated_hash is not None and items.hash != updated_hash(make_item_hash(content, new_packer(), part)):
            with guard:
                self._state._reset_item_hashes(kept.name)
