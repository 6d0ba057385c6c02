"""PageStore: writes the commits of one database to its files. Only the applier uses it.

Changed pages are appended to data files. A tree, the map, leads from each page number to its block, and the root of
that tree identifies a version. Cleaning copies the live blocks out of old files, so that these can be deleted. Staged
pages belong to a large transaction that is not committed yet.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

from geraft.errors import StorageError
from geraft.files import disk_space, wait_for_disk
from geraft.pages.deltas import EMPTY_PAGE, WHOLE, Delta
from geraft.pages.files.appender import Appender
from geraft.pages.files.cleaning import (
    STEP_BLOCKS,
    Cleaning,
    CleaningBudget,
    clean_step,
    cost_bytes,
    files_to_clean,
    tight_active_dead_blocks,
)
from geraft.pages.files.names import data_path
from geraft.pages.files.open_files import NO_ENTRY, OpenFiles, storage_errors
from geraft.pages.files.page_map import EMPTY_MAP, CountedMap
from geraft.pages.files.roots import RootFile, RootRecord
from geraft.pages.files.version import Pages, Version, in_batches
from geraft.pages.state import Head

BATCH_COMMITS_MAX = 16
"""Maximum number of postponed commits that are written together, as one new version."""
ENTRIES_AT_ONCE = 16384
"""Number of entries of the map that a large commit changes in one write. This bounds the memory."""
CLEANED_PER_APPENDED = 6
"""Number of blocks that a write may move for each block that it has appended. Moving four blocks frees at least one, so
cleaning keeps up with any load, unless its budget is short."""


class PageStore:
    """The writer of a page store. Each method that writes takes effect as a whole or not at all, and may be repeated
    after an error. The constructor and all methods raise StorageError.

    version: the version with which the store begins. The constructor reads its map.
    lineage: random bytes that change whenever a version does not follow from the previous one, as after a restore.
    budget: the space for cleaning, which the stores of a node share.
    head: the version that the files hold. It lags while commits are postponed.
    has_unused_files: whether the store has stopped using a file. The caller deletes such files, and resets this.
    """

    def __init__(self, version: Version, lineage: bytes) -> None:
        self.prefix = version.files.prefix
        self.head = version.head
        self.has_unused_files = False
        self.budget = CleaningBudget()
        self._lineage = lineage
        self._pages = wait_for_disk(version.pages.count)
        self._staged = wait_for_disk(version.staged.count)
        self._staged_last = 0
        with storage_errors(self.prefix):
            files = OpenFiles(self.prefix, version.root.sizes, version.files)
            # Dead blocks may follow those of the root.
            sizes = {file: max(size, files.size_of(file)) for file, size in version.root.sizes.items()}
        self._appender = Appender(files, sizes)
        self._root_file = RootFile(self.prefix)
        self._postponed: list[tuple[Head, Sequence[Delta]]] = []
        self._cleaning: Cleaning | None = None

    @property
    def checksum(self) -> int:
        """The sum of the checksums of the pages of `head`."""
        return self._pages.checksum

    @property
    def paths(self) -> set[str]:
        """The data files that the store uses."""
        return {data_path(self.prefix, file) for file in self._appender.sizes}

    @property
    def live(self) -> Counter[int]:
        """The number of live blocks in each file, with those of staged pages. Any thread."""
        return self._pages.live + self._staged.live if self._staged.live else self._pages.live

    @property
    def stored_blocks(self) -> int:
        """The number of blocks in the files that the store uses. Any thread."""
        return sum(self._appender.sizes.copy().values())

    @property
    def has_staged_pages(self) -> bool:
        return bool(self._staged.live)

    @property
    def future_page_count(self) -> int:
        """The page count with the pages that this process has staged. Any thread."""
        return max(self.head.page_count, self._staged_last if self._staged.live else 0)

    def version(self) -> Version:
        """Return the version that the files hold, with the staged pages. It reads its map from the disk."""
        return Version(self._appender.files, self._appender.root(self.head, self._pages, self._staged), {})

    def publish(self) -> None:
        """Show the version to the readers. Each commit does that too."""
        self._call(self._publish, self.head, self._pages)

    def repair_root_file(self) -> None:
        self._call(self._root_file.repair)

    def stage(self, deltas: Sequence[Delta]) -> None:
        """Store pages for the next commit, which no reader sees before that."""
        self.write_postponed()
        self._call(self._write_and_clean, self._stage, deltas)

    def drop_staged(self) -> None:
        self._staged = EMPTY_MAP
        self._close_unused()

    def commit(self, head: Head, deltas: Sequence[Delta], staged_count: int, may_postpone: bool = False) -> None:
        """Commit the next version, `head`, which consists of the changes in `deltas` or of the staged pages.

        may_postpone: whether the caller calls `write_postponed` afterwards. A commit that cuts pages off is written
        at once.
        """
        last = self._postponed[-1][0] if self._postponed else self.head
        is_postponed = may_postpone and not staged_count and head.page_count >= last.page_count
        if not is_postponed or len(self._postponed) >= BATCH_COMMITS_MAX:
            self.write_postponed()
        if is_postponed:
            self._postponed.append((head, deltas))
        else:
            self._call(self._write_and_clean, self._commit, head, deltas, bool(staged_count))

    def write_postponed(self) -> bool:
        """Write the postponed commits under one root. Return whether there were any."""
        if not self._postponed:
            return False
        deltas = list(chain.from_iterable(some for _, some in self._postponed))
        self._call(self._write_and_clean, self._commit, self._postponed[-1][0], deltas, False)
        self._postponed.clear()
        return True

    @property
    def is_cleaning(self) -> bool:
        """Whether the last write or `clean` has left a file to empty."""
        return self._cleaning is not None

    def clean(self) -> None:
        """Do one step of cleaning, if there is a file to empty."""
        self._call(self._clean, 1)

    # The methods below wait for the disk.

    def _call(self, run: Callable[..., None], *arguments: Any) -> None:
        with storage_errors(self.prefix):
            wait_for_disk(run, *arguments)

    def _write_and_clean(self, write: Callable[..., int], *arguments: Any) -> None:
        """Call a function that returns how many pages it has appended, and then clean in proportion to that."""
        page_count = write(*arguments)
        self._end_file_if_complete()
        self._clean(1 + CLEANED_PER_APPENDED * page_count // STEP_BLOCKS)

    def _stage(self, deltas: Sequence[Delta]) -> int:
        self._staged = self._appender.append(self._staged, pages=self._changed_pages(deltas))
        self._staged_last = deltas[-1].number
        return len(deltas)

    def _commit(self, head: Head, deltas: Sequence[Delta], has_staged: bool) -> int:
        appender = self._appender
        pages = self._pages
        if head.page_count < self.head.page_count:
            cut_off = appender.reader(pages).pages(after=head.page_count)
            pages = self._set_entries(pages, ((number, NO_ENTRY) for number, _ in cut_off))
        if has_staged:
            pages = self._set_entries(pages, appender.reader(self._staged).pages())
        changed = self._changed_pages(deltas)
        self._publish(head, appender.append(pages, pages=changed))
        if has_staged:
            self._staged = EMPTY_MAP
        return len(changed)

    def _set_entries(self, counted: CountedMap, entries: Iterable[tuple[int, bytes]]) -> CountedMap:
        for batch in in_batches(entries, ENTRIES_AT_ONCE):
            counted = self._appender.append(counted, entries=batch)
        return counted

    def _changed_pages(self, deltas: Sequence[Delta]) -> Pages:
        """Return the pages that result from the committed ones and the deltas. Several deltas may change one page."""
        reader = self._appender.reader(self._pages)
        pages: dict[int, bytes] = {}
        for delta in deltas:
            number = delta.number
            if delta.mask == WHOLE:
                pages[number] = delta.blocks
                continue
            if number not in pages:
                entry = reader.entry(number)
                pages[number] = EMPTY_PAGE if entry == NO_ENTRY else reader.files.read(entry, number)
            pages[number] = delta.apply_to(pages[number])
        return list(pages.items())

    def _publish(self, head: Head, pages: CountedMap) -> None:
        self._root_file.write(RootRecord(self._lineage, self._appender.root(head, pages, EMPTY_MAP)))
        self.head = head
        self._pages = pages

    def _end_file_if_complete(self) -> None:
        appender = self._appender
        live = self.live
        appender.end_file_if_complete(live.total())
        if self.budget.is_tight and appender.active:
            dead_blocks = appender.sizes[appender.active] - live[appender.active]
            if dead_blocks > tight_active_dead_blocks(live.total()):
                appender.end_file()

    def _close_unused(self) -> None:
        if self._appender.close_unused(self._pages, self._staged):
            self.has_unused_files = True

    def _clean(self, step_count: int) -> None:
        """Do up to so many steps of cleaning. An error ends them, as no commit depends on them; damage is marked."""
        cleaning, self._cleaning = self._cleaning, None
        with suppress(OSError, StorageError):
            cleaning = self._next_cleaning(cleaning)
            while cleaning is not None and step_count:
                step_count -= 1
                if cleaning.file in self._pages.live:
                    pages, cleaning = clean_step(self._appender, self._pages, cleaning)
                    self._publish(self.head, pages)
                else:
                    self._staged, cleaning = clean_step(self._appender, self._staged, cleaning)
                cleaning = self._next_cleaning(cleaning)
            self._cleaning = cleaning

    def _next_cleaning(self, cleaning: Cleaning | None) -> Cleaning | None:
        """Return the position of the next step; None if there is no file to empty.

        Until then, the size of a complete file follows the page count and not the live blocks. So emptying a file that
        cleaning has filled frees more blocks than it replaces nodes, and cleaning ends even if the map is sparse.
        """
        self._appender.end_file_if_complete(max(self.head.page_count, self.live.total()))
        self._close_unused()
        if cleaning is not None and cleaning.file in self._appender.sizes:
            return cleaning
        if (cleaning := self._choose_file()) is None:
            self._end_file_if_complete()
            self._close_unused()
            cleaning = self._choose_file()
        return cleaning

    def _choose_file(self) -> Cleaning | None:
        live = self.live
        for file in files_to_clean(self._appender, live, is_tight=self.budget.is_tight):
            size_bytes = cost_bytes(live[file], live.total())
            if size_bytes <= self.budget.left_bytes and self._has_room(size_bytes):
                self.budget.take(size_bytes)
                return Cleaning(file)
        return None

    def _has_room(self, size_bytes: int) -> bool:
        return disk_space(os.path.dirname(self.prefix)).has_room(size_bytes, frees_more=True)
