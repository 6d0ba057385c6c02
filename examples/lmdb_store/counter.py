"""A node that keeps its log in LMDB. Each run continues from the snapshot and the log of the previous run.

Run it from the root of the clone:

    python examples/lmdb_store/counter.py
"""

from pathlib import Path

from lmdb_storage import LmdbStorage

import geraft

DATA = Path(__file__).with_name("data")


class Counter(geraft.SimpleRaftApp):
    count = 0

    def process_write(self, request, entry_index):
        try:
            count = self.count + int(request)
        except ValueError:  # the node would retry the command for ever after any exception but Refused
            raise geraft.Refused("a command is a number") from None
        if abs(count) >= 2**63:
            raise geraft.Refused("the count must fit into 64 bits")
        self.count = count
        return b"%d" % self.count

    def process_read(self, request):
        return b"%d" % self.count

    def snapshot(self):
        return b"%d" % self.count

    def restore(self, snapshot):
        self.count = int(snapshot or 0)


app = Counter()
storage = LmdbStorage(DATA / "log.lmdb")
config = geraft.Config(trailing_entries=0)  # compacts even this short log

with geraft.RaftNode(app, storage, id="n1", bootstrap={"n1": "127.0.0.1:7001"}, config=config) as node:
    node.wait_for_leader(30)
    print("before the snapshot:", int(node.apply(b"1")))
    node.take_snapshot()
    print("after the snapshot:", int(node.apply(b"1")))
