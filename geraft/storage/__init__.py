"""Stores for a node's log, vote and identity.

base.py            RaftStorage, the interface of all stores
memory.py          MemoryStorage
sqlite.py          SqliteStorage, the default: one file that any SQL tool can read
sqlite_schema.py   its tables and views, and migrations from earlier formats
sqlite_file.py     creation and checks of its files, and the locks that protect its WAL
file.py            FileStorage: append-only files
segment.py         the format of one of these files
rocksdb.py         RocksdbStorage, which needs the extra `rocksdb`

snapshot_repositories.py  repositories for the snapshots of a SimpleRaftApp: memory, local files, fsspec

disk.py            the common part of all stores on disk, also after a failed write
node_files.py      the names of the files of a store and a data directory; no command may write its output to them
ownership.py       keeps a store usable for its owner while root or another user has it open
store_lock.py      lock files and claims: one process per store
identity_file.py   a copy of a store's identity, for other processes
newcomer_mark.py   the file that marks a store whose node is not a full member yet
set_aside.py       moves the files of an outdated store into a subdirectory
outcome_record.py  the outcomes of applied entries, with which a restarted node compares its replay
transitions.py     the effect of each operation on the state of a store
state_encoding.py  that state as protobuf
write_numbers.py   numbers in a write-ahead log, which reveal lost writes
formats.py         format versions: which ones this release opens, and when earlier releases must refuse a store
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.storage.base import LOG_NAMES, Identity, RaftStorage, StoredState, TermStart
    from geraft.storage.file import FileStorage
    from geraft.storage.memory import MemoryStorage
    from geraft.storage.rocksdb import RocksdbStorage
    from geraft.storage.sqlite import SqliteStorage

__all__ = [
    "LOG_NAMES",
    "FileStorage",
    "Identity",
    "MemoryStorage",
    "RaftStorage",
    "RocksdbStorage",
    "SqliteStorage",
    "StoredState",
    "TermStart",
]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "geraft.storage.base": ["LOG_NAMES", "Identity", "RaftStorage", "StoredState", "TermStart"],
            "geraft.storage.file": ["FileStorage"],
            "geraft.storage.memory": ["MemoryStorage"],
            "geraft.storage.rocksdb": ["RocksdbStorage"],
            "geraft.storage.sqlite": ["SqliteStorage"],
        },
    )
