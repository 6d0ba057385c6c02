"""Generators for the commands of databases, between those of the structures, and a model of their pages."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

from differential.entries import Finding, contrast
from differential.reference import Reference
from differential.structure_calls import StructureCalls
from geraft.common.level_rules import RULES
from geraft.objects.calls import read_answer
from geraft.pages.commands import COMMIT_HEAD, MARK, NO_TOKEN, Kind, QueuePlace, Reply, encode_request
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES, encode_difference, encode_whole
from geraft.pages.files.names import store_prefix
from geraft.pages.files.open_files import OpenFiles
from geraft.pages.files.roots import RootRecord, read_root_file
from geraft.pages.files.version import Version as StoredVersion

NAMES = ("default", "default", "default", "Default", "rare")
"""The first commit of `rare` comes late, so its files are made and deleted several times."""
PAGES_MAX = 12
STEPS = {"acquire": 3, "renew": 1, "release": 1, "stage": 4, "commit": 4, "malformed": 0.7}

Pages = dict[int, bytes]


@dataclass
class Version:
    """The model of a database."""

    number: int = 0
    token: bytes = NO_TOKEN
    pages: Pages = field(default_factory=dict)


@dataclass
class Transaction:
    """base: the version that it has read, None before it has written. staged: the pages that were accepted."""

    token: bytes
    base: Version | None = None
    staged: Pages = field(default_factory=dict)


class DatabaseCalls:
    """Several transactions for each database, which also go on without their lease, and on outdated versions."""

    make_app = StructureCalls.make_app

    def __init__(self, reference: Reference) -> None:
        self.reference, self.random = reference, reference.random
        self._call_structures = StructureCalls(reference)
        self._versions: defaultdict[str, Version] = defaultdict(Version)
        self._transactions: defaultdict[str, list[Transaction]] = defaultdict(list)
        reference.on_state = self._compare_with_model

    @staticmethod
    def decode(answer: bytes) -> Any:
        return Reply.decode(answer) if answer.startswith(MARK) else read_answer(answer)

    @staticmethod
    def read_state(app: Any) -> dict[str, Any]:
        state = {**StructureCalls.read_state(app), "status": app.database_statuses()}
        for name in NAMES:
            database, store = app._databases.get(name), app._files.stores.get(name)
            state[f"state of {name}"] = database and database.to_record()
            state[f"pages of {name}"] = _digests(_published_pages(store_prefix(app.databases_directory, name)))
            state[f"staged pages of {name}"] = _digests(_joined(store.version().staged_pages() if store else ()))
        return state

    def __call__(self) -> None:
        random, reference = self.random, self.reference
        # Below their level the commands are invalid bytes, and a log that begins with those gets no snapshots.
        share = 0.7 if RULES[reference.level].databases else 0.05 if len(reference.log) > 100 else 0
        if random.random() >= share:
            self._call_structures()
            return
        name = random.choice(NAMES)
        transactions = self._transactions[name]
        (step,) = random.choices(list(STEPS), list(STEPS.values()))
        if not transactions or (step == "acquire" and len(transactions) < 4):
            transactions.append(Transaction(random.randbytes(16)))
            self.acquire(name, transactions[-1])
        else:
            getattr(self, step)(name, transactions[0] if random.random() < 0.7 else random.choice(transactions))

    def _write(self, kind: Kind, name: str, transaction: Transaction, body: bytes = b"") -> bool:
        """Return whether the pages were accepted."""
        reference = self.reference
        reply = reference.machine.outcome(reference.write(encode_request(kind, name, transaction.token, body)))
        if not isinstance(reply, Reply):
            self._expect(not RULES[reference.level].databases, f"a valid command gets {reply!r}")
            return False
        self._expect(RULES[reference.level].databases, "a command is applied below its feature level")
        has_pages = kind in (Kind.STAGE, Kind.COMMIT)
        reference.count(kind.name.lower(), reply.is_accepted if has_pages else None)
        if reply.place is QueuePlace.ABSENT and (kind in (Kind.COMMIT, Kind.RELEASE) or self.random.random() < 0.5):
            self._transactions[name].remove(transaction)
        return reply.is_accepted

    def _expect(self, is_true: bool, description: str) -> None:
        if not is_true:
            self.reference.findings.append(Finding("model", len(self.reference.log), description))

    def _compare_with_model(self, state: dict[str, Any]) -> None:
        expected = {f"pages of {name}": _digests(self._versions[name].pages) for name in NAMES}
        found = {part: state[part] for part in expected}
        self._expect(found == expected, f"the pages differ from the model: {contrast(expected, found)}")

    def _change_pages(self, name: str, transaction: Transaction, numbers: list[int]) -> tuple[Pages, bytes]:
        """Return new pages, and their encoding."""
        random = self.random
        base = transaction.base = transaction.base or self._versions[name]
        pages, encoded = {}, b""
        for number in numbers:
            old = base.pages.get(number, EMPTY_PAGE)
            at = random.randrange(PAGE_BYTES)
            new = (old[:at] + random.randbytes(random.choice((8, 100, 3000))) + old[at:])[:PAGE_BYTES]
            pages[number] = new = EMPTY_PAGE if random.random() < 0.05 else new
            is_whole = new == old or random.random() < 0.3
            encoded += encode_whole(number, new) if is_whole else encode_difference(number, old, new)
        return pages, encoded

    # The steps of a transaction

    def acquire(self, name: str, transaction: Transaction) -> None:
        self._write(Kind.ACQUIRE, name, transaction, self.random.choice((b"", b"web:17", b"\xff\x1b[2J")))

    def renew(self, name: str, transaction: Transaction) -> None:
        self._write(Kind.RENEW, name, transaction)

    def release(self, name: str, transaction: Transaction) -> None:
        self._write(Kind.RELEASE, name, transaction)

    def stage(self, name: str, transaction: Transaction) -> None:
        first = 1 if self.random.random() < 0.1 else max(transaction.staged, default=0) + self.random.randint(1, 2)
        pages, encoded = self._change_pages(name, transaction, [first, first + 1][: self.random.randint(1, 2)])
        if self._write(Kind.STAGE, name, transaction, encoded):
            is_first = self.reference.app._databases[name].staged_count == len(pages)  # its lease may have expired
            transaction.staged = pages if is_first else transaction.staged | pages

    def commit(self, name: str, transaction: Transaction) -> None:
        random, newest = self.random, self._versions[name]
        if name == "rare" and not newest.number and random.random() < 0.9:
            self.release(name, transaction)
            return
        staged = transaction.staged if random.random() < 0.95 else {}
        page_count = max(random.randint(1, PAGES_MAX), *(staged if random.random() < 0.95 else ()), 1)
        numbers = [] if staged else sorted(random.sample(range(1, page_count + 1), random.randint(0, page_count) // 2))
        pages, encoded = self._change_pages(name, transaction, numbers)
        assert transaction.base is not None
        base_token = transaction.base.token if random.random() < 0.97 else random.randbytes(16)
        head = COMMIT_HEAD.pack(transaction.base.number, base_token, page_count, len(staged))
        if self._write(Kind.COMMIT, name, transaction, head + encoded):
            self._expect((transaction.base, base_token) == (newest, newest.token), "a commit on an outdated version")
            self._expect(max(staged, default=0) <= page_count, "a commit with pages beyond its end")
            kept = {number: page for number, page in newest.pages.items() if number <= page_count}
            self._versions[name] = Version(newest.number + 1, transaction.token, kept | staged | pages)

    def malformed(self, name: str, transaction: Transaction) -> None:
        token, newest = transaction.token, self._versions[name]
        page = encode_whole(2, EMPTY_PAGE)

        def commit(page_count: int, staged_count: int, pages: bytes) -> bytes:
            head = COMMIT_HEAD.pack(newest.number, newest.token, page_count, staged_count)
            return encode_request(Kind.COMMIT, name, token, head + pages)

        commands = (
            *(MARK, MARK + b"\x09\x01a" + token, encode_request(Kind.ACQUIRE, name, token[:-1])),
            *(encode_request(Kind.ACQUIRE, bad, token) for bad in ("", "../a", "a" * 65, "\xe9")),
            *(encode_request(kind, name, token) for kind in (Kind.QUERY, Kind.STAGE, Kind.COMMIT)),
            *(encode_request(kind, name, token, bytes(101)) for kind in (Kind.ACQUIRE, Kind.RENEW, Kind.RELEASE)),
            *(encode_request(Kind.STAGE, name, token, bad) for bad in (page[:-1], page + page, page + b"\0")),
            *(commit(0, 0, b""), commit(1, 0, page), commit(2, 1, page), commit(2, 0, encode_whole(0, EMPTY_PAGE))),
        )
        answer = self.reference.write(self.random.choice(commands))
        self._expect(isinstance(answer, str), "a malformed command is not refused")


def _published_pages(prefix: str) -> Pages:
    """Return the pages that a new process reads. The files that newest_version() keeps open would outlast a crash."""
    stored = read_root_file(prefix)
    if stored is None:
        return {}
    record = RootRecord.decode(stored)
    assert record is not None, "the root file is whole"
    return _joined(StoredVersion(OpenFiles(prefix, record.root.sizes), record.root, {}).all_pages())


def _joined(batches: Iterable[list[tuple[int, bytes]]]) -> Pages:
    return dict(page for pages in batches for page in pages)


def _digests(pages: Pages) -> dict[int, str]:
    return {number: sha256(page).hexdigest()[:12] for number, page in sorted(pages.items())}
