"""Where a node keeps its log, its vote and its identity.

base.py     RaftStorage: what a store must do
transitions.py   what a write does to a log, wherever it is kept
disk.py     DiskStorage: what all stores on disk share; store_lock.py: their lock, and advice for their failures
write_numbers.py  how a lost write is told from a torn one
memory.py   MemoryStorage
sqlite.py   SqliteStorage, the default: one file that any SQL tool can read; sqlite_views.py: what such a tool shows;
            sqlite_schema.py: its tables, and what becomes of those of earlier formats
file.py     FileStorage: plain files that only grow; segment.py: one of them; state_encoding.py: what stands in them
rocksdb.py  RocksdbStorage, which needs the extra `rocksdb` once it is used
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
    from geraft.common.lazy import lazily

    __getattr__, __dir__ = lazily(
        globals(),
        {
            "geraft.storage.base": ["LOG_NAMES", "Identity", "RaftStorage", "StoredState", "TermStart"],
            "geraft.storage.file": ["FileStorage"],
            "geraft.storage.memory": ["MemoryStorage"],
            "geraft.storage.rocksdb": ["RocksdbStorage"],
            "geraft.storage.sqlite": ["SqliteStorage"],
        },
    )
