"""Keeps the snapshots of a node: has new ones recorded, folds, and throws outdated ones away."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from geraft.app import RaftApp, hears_time
from geraft.common.logs import Logger
from geraft.core.events import SnapshotDamaged, SnapshotMade
from geraft.core.snapshots import Snapshot
from geraft.errors import SnapshotFailed, StorageError
from geraft.runtime.logged_commands import LoggedCommands
from geraft.runtime.snapshot_catalogue import SnapshotCatalogue, measure
from geraft.storage.base import RaftStorage
from geraft.threads.native import native_lock
from geraft.threads.pool import Pool
from geraft.threads.waiters import Waiter, fail, finish
from geraft.threads.worker import Worker

log = Logger(__name__)

FAILURES_MAX = 10
"""More count as so many. Each doubles the time to the next attempt, and an app may ask in vain thousands of times."""
BATCH_BYTES = 256
"""What a batch takes in the log beside its entries, roughly."""
ENDED = "the node ended before the snapshot was made and recorded"


class Copy(NamedTuple):
    """The app has a copy of its state after snapshot_index. store: makes it durable; None: it is already.

    by_growth: nobody asked for it but the log, which had grown.
    """

    snapshot_index: int
    sessions: bytes
    store: Callable[[], None] | None
    by_growth: bool


class Fold(NamedTuple):
    """The app shall make the snapshot of snapshot_index from an older one and the log. waiting: who wants to know.

    by_growth: as in Copy.
    """

    snapshot_index: int
    sessions: bytes
    waiting: tuple[Waiter, ...]
    by_growth: bool


class Delete(NamedTuple):
    """The bytes of the snapshot of snapshot_index are of no use, unless the catalogue has it, or may be about to."""

    snapshot_index: int


class SnapshotManager(Worker):
    """Does with snapshots what takes long, beside the hub, the log writer and the applier.

    tell: tells the node loop of a snapshot that the app holds durably, or that can't be read any more. forget: takes
    one out of the store's catalogue, and then calls `forgotten`. ask_app: has the applier call back between two
    entries, with the index of the last one applied and the state of the sessions. after_writes: calls back once all is
    done that the store was given before, on any thread. failed: told the index of each snapshot that could not be made
    or read, and why. renew: says whether the app's state is wrong, so that there is nothing to make a snapshot of; told
    whether somebody waits for one, it has the state of another node taken then, on the applier's thread.
    catalogue: which snapshots there are.
    """

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        *,
        tell: Callable[[SnapshotMade | SnapshotDamaged], None],
        forget: Callable[[int], None],
        ask_app: Callable[[Callable[[int, bytes], None]], None],
        after_writes: Callable[[Callable[[], None]], None],
        failed: Callable[[int, Exception], None],
        renew: Callable[[bool], bool] = lambda asked: False,
        on_crash: Callable[[BaseException], None],
        pool: Pool | None = None,
    ) -> None:
        super().__init__("geraft snapshots", on_crash, pool)
        self._app = app
        self._storage = storage
        self.catalogue = SnapshotCatalogue(app, forget=forget, found_damaged=self._found_damaged, failed=failed)
        self.reading = self.catalogue.reading
        self.recover = self.catalogue.recover
        self.keep = self.catalogue.keep
        self._tell = tell
        self._ask_app = ask_app
        self._after_writes = after_writes
        self._tell_failed = failed
        self._renew = renew
        self._failure = ""  # why the last one could not be made
        self._failures = 0  # since one could, FAILURES_MAX at most
        self._log_bytes_min = 0
        self._grown_bytes = 0  # of the log, since the app was asked last; the applier's thread only
        self._due_bytes = math.inf  # at which it is asked again
        self._guard = native_lock()  # of what follows; held for a moment
        self._asking: list[Waiter] = []  # who wants a snapshot, of an index that is not known yet
        self._wanted: dict[int, list[Waiter]] = {}  # by the index of the snapshot that they wait for
        self._copy: Copy | None = None  # the newest that waits to be stored: an older one is of no use any more
        self._over = False
        self._asked = False  # for a snapshot that nobody waits for

    # For any thread ---------------------------------------------------------------------------------------------------

    @property
    def newest(self) -> Snapshot | None:
        """The newest that can be read, as far as is known."""
        return self.catalogue.newest

    @property
    def lacks_newest(self) -> bool:
        """Whether the newest snapshot can't be read, and no other one was made since."""
        return self.catalogue.lacks_newest

    @property
    def failures(self) -> int:
        """How often no snapshot could be made, since one could; FAILURES_MAX at most."""
        return self._failures

    @property
    def error(self) -> str:
        """Why the newest snapshot can't be read, or the last one could not be made; "" if all is well."""
        return "; ".join(filter(None, [self.catalogue.error, self._failure]))

    def tune(self, compaction_log_bytes: int) -> None:
        """As in Config; 0 for no snapshots but those that somebody asks for."""
        self._log_bytes_min = compaction_log_bytes
        self._set_due()

    def _set_due(self) -> None:
        """As much log as there is state, so that snapshots cost no more than the log does; later if they fail."""
        newest = self.newest
        size_bytes = max(self._log_bytes_min, newest.size_bytes if newest is not None else 0)
        self._due_bytes = size_bytes * 2.0**self._failures if self._log_bytes_min else math.inf

    def log_grew(self, size_bytes: int) -> None:
        """The app gets so many more bytes of the log: once it is enough, make a snapshot. On the applier's thread."""
        self._grown_bytes += size_bytes + BATCH_BYTES
        if self._grown_bytes >= self._due_bytes:
            self._ask(None, may_copy=True, by_growth=True)

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None, *, by_growth: bool = False) -> None:
        """The app has a copy of its state after index: have it stored, unless it did so itself, and recorded.

        On the applier's thread.
        """
        self._grown_bytes = 0
        with self._guard:
            outdated = self._copy
            if outdated is not None:
                by_growth &= outdated.by_growth  # else somebody asked for it
                waiting = self._wanted.pop(outdated.snapshot_index, [])
                self._wanted.setdefault(index, []).extend(waiting)
            self._copy = Copy(index, sessions, store, by_growth)
        if outdated is None:
            self.queue.put(self._store_copy)
        elif outdated.store is None:
            self.queue.put(Delete(outdated.snapshot_index))

    def failed(self, index: int, error: Exception, *, by_growth: bool = False) -> None:
        """The snapshot of index could not be made; the log stays as it is, and the next snapshot request tries again.

        An app that has none to give is no trouble, as long as nobody wants one.
        """
        self._failures = min(self._failures + 1, FAILURES_MAX)
        self._set_due()
        if by_growth and isinstance(error, NotImplementedError):
            log.log(
                logging.INFO if self._failures > 1 else logging.WARNING,
                "the app makes no snapshots, so the log grows without end and each start applies all of it: %s",
                error or "NotImplementedError",
            )
            return
        sentence = f"no snapshot of {index} could be made: {error!r}"
        log.log(
            logging.INFO if self._failure else logging.ERROR,  # an app may ask for one after every write
            "%s; the log stays as it is",
            sentence,
            exc_info=None if self._failure or isinstance(error, StorageError) else error,
        )
        with self._guard:
            self._failure = sentence
            waiting = self._wanted.pop(index, [])
        fail(waiting, SnapshotFailed(sentence))
        self._tell_failed(index, error)

    def arrives(self, index: int) -> None:
        """A fetched snapshot is about to be stored. Blocks while another one of that index is being deleted."""
        self.catalogue.arrives(index)

    def discard(self, index: int, *, fetched: bool) -> None:
        """Delete the bytes of a snapshot that is not in the catalogue. fetched: it had arrived, or failed to."""
        self.catalogue.discard(index, fetched=fetched)
        if not self.catalogue.may_be_recorded(index):
            self._end_waiting(index, discarded=True)
        self.queue.put(Delete(index))

    def recorded(self, snapshot: Snapshot) -> None:
        """The store's catalogue has it: older ones than the two newest may go."""
        self.catalogue.recorded(snapshot)
        with self._guard:
            self._failure, self._failures = "", 0
        self._set_due()
        self._end_waiting(snapshot.index)
        self.catalogue.collect()

    def forgotten(self, index: int) -> None:
        """The store's catalogue no longer has it: its bytes may go."""
        self.catalogue.forgotten(index)
        self.queue.put(Delete(index))

    def fold(self) -> None:
        """Make a snapshot of what the app has applied out of an older one and the log; one at a time.

        The log gives a fold the commands, but not their times: an app that hears those is copied.
        """
        self._ask(None, may_copy=hears_time(self._app))

    def make(self, waiter: Waiter | None = None) -> None:
        """Make a snapshot of what the app has applied, by a copy if the app can; the waiter gets its index."""
        self._ask(waiter, may_copy=True)

    def _ask(self, waiter: Waiter | None, *, may_copy: bool, by_growth: bool = False) -> None:
        if waiter is None:
            if self._asked:
                return
            self._asked = True
        else:
            with self._guard:
                over = self._over
                if not over:
                    self._asking.append(waiter)
            if over:
                fail([waiter], SnapshotFailed(ENDED))
                return
        waiting = (waiter,) if waiter is not None else ()

        def app_told(index: int, sessions: bytes) -> None:
            self._grown_bytes = 0
            if self._renew(bool(waiting)):
                self._stop_asking(index, waiting)
                return
            if may_copy and self._copy_now(index, sessions, waiting, by_growth):
                return
            # What is applied may still be on its way to our own disk, where a fold reads it.
            self._after_writes(lambda: self.queue.put(Fold(index, sessions, waiting, by_growth)))

        self._ask_app(app_told)

    def _copy_now(self, index: int, sessions: bytes, waiting: Sequence[Waiter], by_growth: bool) -> bool:
        """Have the app copy its state, if it can and there is no snapshot of it. On the applier's thread."""
        if any(self.catalogue.is_there(index)):
            return False
        try:
            store = self._app.copy_snapshot(index)
            if store is None:
                return False
        except Exception as error:
            self._stop_asking(index, waiting)
            self.failed(index, error, by_growth=by_growth)
        else:
            self._stop_asking(index, waiting)
            self.copied(index, sessions, store, by_growth=by_growth)
        return True

    def _found_damaged(self, snapshot: Snapshot, error: Exception) -> None:
        """Go on from the one before, and have the app make another one."""
        self._tell_failed(snapshot.index, error)
        self._tell(SnapshotDamaged(last_entry=snapshot.last_entry))
        self.make()

    def _end_waiting(self, index: int, *, discarded: bool = False) -> None:
        newest = self.catalogue.newest_index
        with self._guard:
            ended = [at for at in self._wanted if at <= newest or at == index]
            waiting = [(at, waiter) for at in ended for waiter in self._wanted.pop(at)]
        for at, waiter in waiting:
            if discarded and newest < at:
                fail([waiter], SnapshotFailed(f"the snapshot of {at} was outdated before it was recorded: ask again"))
            else:
                finish([waiter], [max(at, newest)])

    # On its own thread ------------------------------------------------------------------------------------------------

    def work(self, item: Any) -> bool:
        match item:
            case Fold():
                self._fold(item)
            case Delete():
                self.catalogue.delete(item.snapshot_index)
            case _:
                super().work(item)
        return False

    def drop(self, item: Any) -> None:
        if isinstance(item, Fold):
            with self._guard:
                self._asking = [waiter for waiter in self._asking if waiter not in item.waiting]
            fail(item.waiting, SnapshotFailed(ENDED))

    def after_end(self) -> None:
        with self._guard:
            self._over = True
            waiting = [*self._asking, *(waiter for waiters in self._wanted.values() for waiter in waiters)]
            self._asking.clear()
            self._wanted.clear()
        fail(waiting, SnapshotFailed(ENDED))

    def _store_copy(self) -> None:
        with self._guard:
            copy, self._copy = self._copy, None
        assert copy is not None, "it is asked for once for each"
        index, sessions, store, by_growth = copy
        if self._is_there(index):
            self.catalogue.delete(index)  # the app's own, if a newer one is recorded
            return
        if store is not None:
            try:
                store()
            except Exception as error:
                self.failed(index, error)
                self.catalogue.delete(index)
                return
        self._measure(index, sessions, by_growth)

    def _measure(self, index: int, sessions: bytes, by_growth: bool) -> None:
        """Read what the app has made, as a follower would get it, and have it recorded.

        So much log does not lead to nothing: an empty snapshot that only growth asked for is that of an app which was
        written to make none, and to cut the log behind it would lose the state.
        """
        try:
            size_bytes, checksum = measure(self._app.open_snapshot(index))
            if by_growth and size_bytes == 0:
                raise NotImplementedError("it gives an empty one")
        except Exception as error:
            self.failed(index, error, by_growth=by_growth)
            self.catalogue.delete(index)
            return
        self.catalogue.made(index)
        self._tell(SnapshotMade(index=index, size_bytes=size_bytes, checksum=checksum, sessions=sessions))

    def _fold(self, work: Fold) -> None:
        index = work.snapshot_index
        self._stop_asking(index, work.waiting)
        if self._is_there(index):
            return
        old = None
        try:
            if hears_time(self._app):
                raise NotImplementedError("an app with a time_passed needs a copy_snapshot, as a fold knows no times")
            with contextlib.ExitStack() as stack:
                old = self.catalogue.newest_checked(stack)
                requests = LoggedCommands(self._storage, old, index)
                self._app.fold_snapshot(old.index if old is not None else None, requests, index)
        except Exception as error:
            newest = self.newest
            if newest is not None and newest is not old:
                log.info("the fold up to %d was overtaken by snapshot %d", index, newest.index)
                self._end_waiting(index, discarded=True)
            else:
                self.failed(index, error, by_growth=work.by_growth)
            self.catalogue.delete(index)
            return
        self._measure(index, work.sessions, work.by_growth)

    def _is_there(self, index: int) -> bool:
        """Whether none need be made of index: who waits for one gets what is recorded, or about to be.

        Its record tells of the bytes that are there, so they must stay what they are.
        """
        is_recorded, is_about_to_be = self.catalogue.is_there(index)
        if is_recorded:
            self._end_waiting(index)
        return is_recorded or is_about_to_be

    def _stop_asking(self, index: int, waiting: Sequence[Waiter]) -> None:
        """The app has said how far it is: from now on they wait for the snapshot of index."""
        if not waiting:
            self._asked = False
            return
        with self._guard:
            self._asking = [waiter for waiter in self._asking if waiter not in waiting]
            self._wanted.setdefault(index, []).extend(waiting)
