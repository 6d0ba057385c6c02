"""Lets an earlier geraft write a store: python write_store.py KIND DIRECTORY. README.md describes how to run it.

The node writes a, b, c and d, one of them in a session, makes a snapshot in between, changes a, and is killed. With a
geraft from before the first node, the program writes the same entries directly into the store.
"""

from __future__ import annotations

import os
import sys
import types
from pathlib import Path
from typing import Any

KIND, DIRECTORY = sys.argv[1], Path(sys.argv[2])


def put(key: str, value: bytes) -> bytes:
    """The command of geraft.kv."""
    pair = b"\n%c%s\x12%c%s" % (len(key), key.encode(), len(value), value)
    return b"\n%c%s" % (len(pair), pair)


def write_as_a_node(storage: Any) -> None:
    from geraft import RaftNode
    from geraft.kv import KeyValueApp
    from geraft.simple import FileRepository, to_raft_app

    app = to_raft_app(KeyValueApp(), FileRepository(str(DIRECTORY / "snapshots")))
    node = RaftNode(app, storage, id="n1", bootstrap={"n1": "127.0.0.1:7001"})
    node.start()
    node.wait_for_leader(20)
    node.apply(put("a", b"1"))
    node.apply(put("b", b"2"))
    session = node.session()
    session.apply(put("c", b"3"))
    node.take_snapshot()
    node.apply(put("d", b"4"))
    session.apply(put("a", b"5"))


def write_as_a_store(storage: Any) -> None:
    from geraft.core.entries import Ballot, EntryBatch, EntryKind
    from geraft.core.membership import Configuration, Member
    from geraft.storage.base import Identity

    def batch(term: int, index: int, kind: EntryKind, command: bytes, **fields: Any) -> EntryBatch:
        return EntryBatch(term=term, first_index=index, kind=kind, commands=(command,), **fields)

    storage.open()
    members = Configuration(voters=(Member("n1", "127.0.0.1:7001", "store1"),))
    first = batch(1, 1, EntryKind.CONFIGURATION, b"", configuration=members)
    storage.initialise(Identity("cluster", "n1", "store1"), [first])
    storage.write(Ballot(2, "n1"), [batch(2, 2, EntryKind.NOOP, b"")])
    pairs = [("a", b"1"), ("b", b"2"), ("c", b"3"), ("d", b"4"), ("a", b"5")]
    for index, pair in enumerate(pairs, 3):
        storage.write(None, [batch(2, index, EntryKind.COMMAND, put(*pair))])


def main() -> None:
    try:
        import geraft.storage
    except ImportError:  # the first commits lack some names
        for name in [name for name in sys.modules if name.partition(".")[0] == "geraft"]:
            del sys.modules[name]
        bare = sys.modules["geraft"] = types.ModuleType("geraft")
        bare.__path__ = [os.environ["PYTHONPATH"] + "/geraft"]
        import geraft.storage

    DIRECTORY.mkdir(parents=True)
    kind = {"sqlite": "SqliteStorage", "file": "FileStorage", "rocksdb": "RocksdbStorage"}[KIND]
    storage = getattr(geraft.storage, kind)(str(DIRECTORY / "log"))
    has_nodes = (Path(geraft.__path__[0]) / "node.py").exists()
    (write_as_a_node if has_nodes else write_as_a_store)(storage)
    sys.stdout.flush()
    os._exit(0)  # like a kill, so that the content of a WAL stays there


main()
