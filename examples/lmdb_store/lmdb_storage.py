"""A log store on LMDB. Key 0 holds the state, and each batch is stored under its last index."""

import os
from contextlib import ExitStack, contextmanager
from itertools import islice

import lmdb

from geraft import storage


def key(index):
    return index.to_bytes(8, "big")


class LmdbStorage(storage.RaftStorage):
    native = True

    def __init__(self, path):
        self.path = os.path.abspath(path)
        self.resources = ExitStack()

    def open(self):
        with self._errors(), ExitStack() as resources:
            resources.enter_context(storage.locked(self.path))
            self.db = resources.enter_context(lmdb.open(self.path, subdir=False, map_size=2**40, mode=0o600))
            storage.sync(os.path.dirname(self.path))
            with self.db.begin() as transaction:
                encoded = transaction.get(key(0))
            self.state = storage.EMPTY_STATE if encoded is None else storage.decode_state(encoded)
            self.resources = resources.pop_all()
        return self.state

    def close(self):
        self.resources.close()

    def initialise(self, identity, batches):
        if self.state.identity is not None or self.state.last_entry != storage.NO_ENTRY:
            raise storage.BootstrapRefused(f"{self.path} is not empty")
        self.recover(identity, None, batches)

    def write(self, ballot, batches):
        self.recover(self.state.identity, ballot, batches)

    def recover(self, identity, ballot, batches):
        storage.check_no_gap(self.state, batches)
        end = self.state.last_entry.index + 1
        start = min((batch.first_index for batch in batches), default=end)
        overlapped = list(islice(self._batches_from(start), 1))  # its entries before start are written again
        batches = storage.resolve_overlaps([*overlapped, *batches])
        self._commit(storage.after_write(self.state, identity, ballot, batches), delete=range(start, end), add=batches)

    def read(self, first_index, last_index, bytes_max):
        return storage.select_entries(self._batches_from(first_index), first_index, last_index, bytes_max)

    def record_snapshot(self, snapshot):
        self._commit(storage.after_snapshot_recorded(self.state, snapshot))

    def forget_snapshot(self, index):
        self._commit(storage.after_snapshot_forgotten(self.state, index))

    def compact(self, index, bytes_max):
        base = storage.next_base(self.state, self._batches_from(1), index, bytes_max)
        self._commit(storage.after_compact(self.state, base), delete=range(1, base.index + 1))
        return base

    def reset(self, snapshot):
        self._commit(storage.after_reset(self.state, snapshot), delete=range(1, self.state.last_entry.index + 1))

    def _batches_from(self, index):
        """Yield the batches that end at or after index, all from one transaction."""
        with self._errors(), self.db.begin() as transaction:
            cursor = transaction.cursor()
            if cursor.set_range(key(max(index, 1))):
                for _, encoded in cursor:
                    yield storage.decode_batch(encoded)

    def _commit(self, state, delete=range(0), add=()):
        """Delete a range of keys, add batches and store the state, in one durable transaction."""
        with self._errors(), self.db.begin(write=True) as transaction:
            cursor = transaction.cursor()
            while cursor.set_range(key(delete.start)) and cursor.key() < key(delete.stop):
                cursor.delete()
            for batch in add:
                transaction.put(key(batch.last_index), storage.encode_batch(batch))
            transaction.put(key(0), storage.encode_state(state))
        self.state = state

    @contextmanager
    def _errors(self):
        try:
            yield
        except (lmdb.Error, OSError) as error:
            self.close()  # a failed sync may have lost data, so all later calls must fail too
            raise storage.StorageFailed(f"{self.path}: {error}", path=self.path) from error
