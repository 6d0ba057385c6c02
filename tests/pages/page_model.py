"""History: a generated log of commands for databases, with the state after each entry. It uses no page store."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from random import Random
from typing import NamedTuple

from geraft.pages.commands import COMMIT_HEAD, LEASE_SECONDS, NO_TOKEN, TOKEN_BYTES, Kind, encode_request
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES, encode_difference, encode_whole
from geraft.pages.snapshots.stream import encode_start, encode_state
from geraft.pages.state import DatabaseState, Head, Writer

NAMES = ("default", "Other")
PAGE_NUMBER_MAX = 2**32 - 1
BORDERS = (256, 512, 256**2, 256**2 + 256, 256**3, PAGE_NUMBER_MAX)
"""The last pages of some nodes of the map, including the last page of each depth."""

Pages = Mapping[int, bytes]


@dataclass(frozen=True)
class Database:
    """The model of a database. holder: the token of the transaction with the write lease."""

    head: Head = field(default_factory=Head)
    pages: Pages = field(default_factory=dict)
    staged: Pages = field(default_factory=dict)
    holder: bytes | None = None

    @property
    def state(self) -> DatabaseState:
        writers = {self.holder: Writer(b"", LEASE_SECONDS)} if self.holder else {}
        return DatabaseState(self.head, writers, len(self.staged), max(self.staged, default=0))


class Entry(NamedTuple):
    """A command, whether its pages are accepted, and the databases after it by name."""

    command: bytes
    is_accepted: bool
    databases: Mapping[str, Database]


class History:
    """Generates a log.

    run_max: the maximum number of consecutive pages in one command.
    sparse_share: the share of the commands that write beside one of the BORDERS.
    versions: the pages of each version, by its token.
    """

    def __init__(self, seed: int, run_max: int, sparse_share: float) -> None:
        self._random = Random(f"history {seed}")
        self._run_max = run_max
        self._sparse_share = sparse_share
        self.entries = [Entry(b"", False, {})]
        self.versions: dict[bytes, Pages] = {NO_TOKEN: {}}
        self.counts: Counter[str] = Counter()

    @property
    def last_index(self) -> int:
        return len(self.entries) - 1

    def extend(self) -> None:
        """Append one entry."""
        random = self._random
        name = NAMES[random.random() < 0.2]
        database = self.entries[-1].databases.get(name, Database())
        draw = random.random()
        if database.holder is None and (draw < 0.12 or not database.head.version):
            token = random.randbytes(TOKEN_BYTES)
            self._append(Kind.ACQUIRE, name, token, b"", replace(database, holder=token))
        elif database.holder is not None and draw < 0.15:
            self.counts["dropped staged pages"] += bool(database.staged)
            self._append(Kind.RELEASE, name, database.holder, b"", replace(database, holder=None, staged={}))
        elif database.holder is not None and draw < 0.65 and PAGE_NUMBER_MAX not in database.staged:
            self._stage(name, database, database.holder)
        else:
            self._commit(name, database)

    def _stage(self, name: str, database: Database, token: bytes) -> None:
        last = max(database.staged, default=0)
        numbers = [number for number in self._choose_numbers(database) if number > last]
        pages, encoded = self._change(database, numbers or self._run_from(last + 1))
        self._append(Kind.STAGE, name, token, encoded, replace(database, staged={**database.staged, **pages}), True)

    def _commit(self, name: str, database: Database) -> None:
        random, old = self._random, database.head
        token = database.holder or random.randbytes(TOKEN_BYTES)
        page_count = old.page_count
        numbers = [] if database.staged else self._choose_numbers(database)
        if random.random() < 0.08 or len(database.pages) > 4 * self._run_max:
            page_count = max(random.choice([1, *database.pages]) - random.randrange(2), 1)
            numbers = [number for number in numbers if number <= page_count]
        page_count = max(page_count, 1, *numbers, *database.staged)
        changed, encoded = self._change(database, numbers)
        is_accepted = random.random() < 0.96
        base_token = old.token if is_accepted else random.randbytes(TOKEN_BYTES)
        body = COMMIT_HEAD.pack(old.version, base_token, page_count, len(database.staged)) + encoded
        after = Database(old, database.pages)
        if is_accepted:
            kept = {number: page for number, page in database.pages.items() if number <= page_count}
            pages = self.versions[token] = {**kept, **database.staged, **changed}
            after = Database(Head(old.version + 1, token, len(self.entries), page_count), pages)
            self.counts["commits"] += 1
            self.counts["commits of staged pages"] += bool(database.staged)
            self.counts["commits that cut pages off"] += len(kept) < len(database.pages)
        self._append(Kind.COMMIT, name, token, body, after, is_accepted)

    def _append(
        self, kind: Kind, name: str, token: bytes, body: bytes, after: Database, is_accepted: bool = False
    ) -> None:
        databases = {**self.entries[-1].databases, name: after}
        if not after.holder and not after.head.version:
            del databases[name]
        self.entries.append(Entry(encode_request(kind, name, token, body), is_accepted, databases))

    def _choose_numbers(self, database: Database) -> list[int]:
        random, existing = self._random, list(database.pages)
        if random.random() < self._sparse_share:
            border = random.choice(BORDERS)
            near = (border - 1, border, border + 1, random.randint(1, border))
            return sorted({min(number, PAGE_NUMBER_MAX) for number in random.sample(near, random.randint(1, 3))})
        draw = random.random()
        if draw < 0.15 or not existing:
            return self._run_from(
                next(number for number in range(1, len(existing) + 2) if number not in database.pages)
            )
        if draw < 0.22:
            return self._run_from(random.choice(existing))
        count = random.randint(0, 4) if draw < 0.9 else self._run_max // 4
        return sorted(random.sample(existing, min(count, len(existing))))

    def _run_from(self, first: int) -> list[int]:
        return list(range(first, min(first + self._random.randint(1, self._run_max), PAGE_NUMBER_MAX + 1)))

    def _change(self, database: Database, numbers: list[int]) -> tuple[Pages, bytes]:
        """Return new pages, and their encoding."""
        random = self._random
        pages, encoded = {}, []
        for number in numbers:
            old = database.pages.get(number, EMPTY_PAGE)
            at = random.randrange(PAGE_BYTES)
            new = (old[:at] + random.randbytes(random.choice((8, 100, 1000))) + old[at:])[:PAGE_BYTES]
            pages[number] = new = EMPTY_PAGE if random.random() < 0.03 else new
            is_whole = new == old or random.random() < (0.9 if len(numbers) > 20 else 0.3)  # whole pages are quicker
            encoded.append(encode_whole(number, new) if is_whole else encode_difference(number, old, new))
        return pages, b"".join(encoded)

    def full_snapshot(self, index: int, structures: Iterable[bytes], empty_names: Iterable[str] = ()) -> bytes:
        """Return the snapshot of an entry in the format of 0.4.0.

        empty_names: databases that get their record even if they have no pages yet.
        """
        databases = self.entries[index].databases
        if not databases:
            return b"".join(structures)
        parts = list(encode_start(encode_state({name: one.state for name, one in databases.items()}), structures))
        for name, database in sorted(databases.items()):
            if database.head.version or database.staged or name in empty_names:
                parts.append(_record(2, name.encode()))
            for kind, pages in ((3, database.staged), (4, database.pages)):
                encoded = [encode_whole(*page) for page in sorted(pages.items())]
                parts += [_record(kind, b"".join(encoded[at : at + 64])) for at in range(0, len(encoded), 64)]
        return b"".join(parts)


def _record(kind: int, content: bytes) -> bytes:
    return struct.pack(">BI", kind, len(content)) + content
