"""A process that reads the newest versions of a ModelNode all the time, holds some of them, and checks their pages.

Arguments: the node's directory `databases`, the directory with the digests of each version, a seed, and the names of
the databases. For each byte on its input, it holds the newest version of each database and prints their numbers. At the
end of its input it checks all versions that it holds, and prints its counts.
"""

from __future__ import annotations

import json
import os
import pickle
import select
import sys
from collections import Counter
from hashlib import sha1
from pathlib import Path
from random import Random

from geraft.errors import StorageCorrupt
from geraft.pages.files.fast_reads import make_fast_read
from geraft.pages.files.names import data_path, store_prefix
from geraft.pages.files.newest import NewestVersion, newest_version
from geraft.pages.files.open_files import PagesDamaged
from geraft.pages.files.version import Version

HELD_MAX = 6

Digests = dict[int, bytes]


def digest(page: bytes) -> bytes:
    return sha1(page).digest()


class Reader:
    def __init__(self, databases: str, digests: str, seed: str, *names: str) -> None:
        self._prefixes = [store_prefix(databases, name) for name in names]
        self._digests = Path(digests)
        self._random = Random(seed)
        self._last: dict[str, tuple[bytes, int]] = {}
        """The lineage and the number of the version that was seen last, by prefix."""
        self._held: list[Version] = []
        self._counts: Counter[str] = Counter()

    def run(self) -> None:
        while True:
            if not select.select([0], [], [], 0)[0]:
                self._read_newest()
            elif os.read(0, 1):
                versions = [self._newest(prefix).version for prefix in self._prefixes]
                for version in versions:
                    self._hold(version)
                print(json.dumps([version.head.version for version in versions]), flush=True)
            else:
                break
        for version in self._held:
            self._check(version)
        print(json.dumps(self._counts), flush=True)

    def _read_newest(self) -> None:
        """Spend most of the time in newest_version(), where the races with the node are."""
        prefix = self._random.choice(self._prefixes)
        last = self._last.get(prefix)
        version = self._newest(prefix).version
        draw = self._random.random()
        if draw < (0.001 if self._last[prefix] == last else 0.5):
            self._check(version)
        elif draw > 0.9995:
            self._hold(version)

    def _newest(self, prefix: str) -> NewestVersion:
        while (newest := newest_version(prefix)) is None:
            self._counts["retries of readers"] += 1
        lineage, number = self._last.get(prefix, (b"", 0))
        assert newest.lineage != lineage or newest.version.head.version >= number, "a lineage never goes back"
        self._last[prefix] = newest.lineage, newest.version.head.version
        return newest

    def _hold(self, version: Version) -> None:
        self._held.append(version)
        if len(self._held) > HELD_MAX:
            self._check(self._held.pop(self._random.randrange(HELD_MAX)))

    def _check(self, version: Version) -> None:
        expected: Digests = pickle.loads((self._digests / version.head.token.hex()).read_bytes())
        is_deleted = not all(os.path.exists(data_path(version.files.prefix, file)) for file in version.root.sizes)
        assert [number for number, _ in version.pages.pages()] == sorted(expected), version.head
        read = make_fast_read(version, lambda amount, offset: version.page(offset // amount + 1), lambda: None)
        wrong = [number for number in expected if digest(read(4096, (number - 1) * 4096)) != expected[number]]
        assert wrong == [], version.head
        absent = self._random.choice([0, *expected]) + 1
        if absent not in expected and absent <= version.head.page_count:
            try:
                version.page(absent)
            except StorageCorrupt as error:
                assert not isinstance(error, PagesDamaged), error
            else:
                raise AssertionError(f"{version.head} has page {absent}, which no transaction has written")
        self._counts["versions read"] += 1
        self._counts["versions read from deleted files"] += is_deleted


if __name__ == "__main__":
    Reader(*sys.argv[1:]).run()
