"""The RaftApp of docs/toolkit/state-machine.md, which both sites in this folder run."""

import json
from functools import cached_property

from geraft import FileRepository, MemoryRepository, RaftApp, Refused


def change(counts, request):
    """Apply one command to counts, and return the reply. Shared by process_write and fold_snapshot."""
    try:
        item, amount = request.decode().split()
        count = counts.get(item, 0) + int(amount)
    except ValueError:
        raise Refused("a command is an item and a number") from None
    if not 0 <= count <= 1_000_000:
        raise Refused(f"the count of {item} must stay between 0 and a million")
    counts[item] = count
    return b"%d" % count


class Stock(RaftApp, name="stock"):
    def process_write(self, request, entry_index):
        return change(self.counts, request)

    def process_read(self, request):
        return b"%d" % self.counts.get(request.decode(), 0)  # a single look-up needs no lock

    def install_snapshot(self, snapshot_index):
        self.counts = self.load(snapshot_index)

    def fold_snapshot(self, old_snapshot_index, requests, snapshot_index):
        counts = self.load(old_snapshot_index)  # not self.counts, as writes continue
        for request in requests:
            try:
                change(counts, request)
            except Refused:  # the log also holds the refused commands
                pass
        self.store(counts, snapshot_index)

    def save_snapshot(self, chunks, snapshot_index):
        self.snapshots.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index):
        return self.snapshots.open(snapshot_index)

    def delete_snapshot(self, snapshot_index):
        self.snapshots.delete(snapshot_index)

    # Two optional methods of RaftApp.

    def keep_beside(self, path):  # a directory beside the log; "" for a log in memory
        self.snapshots_directory = path

    def list_snapshots(self):  # lets the node delete the leftovers of a crash
        return self.snapshots.indexes()

    # Helpers of this class.

    @cached_property
    def snapshots(self):
        return FileRepository(self.snapshots_directory) if self.snapshots_directory else MemoryRepository()

    def load(self, snapshot_index):
        return {} if snapshot_index is None else json.loads(b"".join(self.open_snapshot(snapshot_index)))

    def store(self, counts, snapshot_index):
        self.save_snapshot([json.dumps(counts, sort_keys=True).encode()], snapshot_index)
