"""Log stores, which hold a node's Raft log, vote and identity, and all that a custom log store needs
(docs/toolkit/log-stores.md).

base.py            RaftStorage, the interface of all stores
codec.py           the values of that interface as bytes, for stores outside geraft
memory.py          MemoryStorage
sqlite.py          SqliteStorage, the default: one file that any SQL tool can read
sqlite_schema.py   its tables and views, and migrations from earlier formats
sqlite_file.py     creation and checks of its files, and the locks that protect its WAL
wal_match.py       whether a WAL belongs to its file
copy_tags.py       random tags that tell its copies apart
file.py            FileStorage: append-only files
segment.py         the format of one of these files
rocksdb.py         RocksdbStorage, which needs the extra `rocksdb`

snapshot_repositories.py  repositories for the snapshots of a SimpleRaftApp: memory, local files, fsspec
spared_snapshots.py       the list of snapshots that may belong to another log, and that a node leaves in place
file_systems.py           the kinds of fsspec file systems, and atomic uploads to them

disk.py            the common part of all stores on disk, also after a failed write
node_files.py      the names of the files of a store and a data directory; no command may write its output to them
peeking.py         the names of the stores, and the id of a node, without the code of the stores
ownership.py       keeps a store usable for its owner while root or another user has it open
store_lock.py      lock files and claims: one process per store
identity_file.py   a copy of a store's identity, for other processes
origin_file.py     the directory in which a node has run, which tells it from a copy
app_record.py      the name of the app that runs on a log
defaults_record.py  the defaults that the node has given to added fields
lease_file.py      the node's read lease, for other processes
newcomer_mark.py   the file that marks a store whose node is not a full member yet
set_aside.py       keeps an outdated store, or the files of another log, in a subdirectory
transitions.py     the effect of each operation on the state of a store
state_encoding.py  that state as protobuf
write_numbers.py   numbers in a write-ahead log, which reveal lost writes
reply_record.py       the file with the checksums of the last replies
quarantine_record.py  the file that keeps a quarantine through a restart
formats.py         format versions: which ones this release opens
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId, EntryKind, EntryTime, StateCheck, StateHash
    from geraft.core.membership import Birth, Configuration, Member
    from geraft.core.snapshots import Snapshot
    from geraft.errors import (
        BootstrapRefused,
        CompactionRefused,
        LogGap,
        StorageCorrupt,
        StorageError,
        StorageFailed,
        StorageForeign,
        StorageFormatTooNew,
        StorageLocked,
    )
    from geraft.files import sync
    from geraft.storage.base import LOG_NAMES, Identity, RaftStorage, StoredState, TermStart
    from geraft.storage.codec import (
        decode_batch,
        decode_configuration,
        decode_snapshot,
        decode_state,
        encode_batch,
        encode_configuration,
        encode_snapshot,
        encode_state,
    )
    from geraft.storage.file import FileStorage
    from geraft.storage.memory import MemoryStorage
    from geraft.storage.rocksdb import RocksdbStorage
    from geraft.storage.sqlite import SqliteStorage
    from geraft.storage.store_lock import locked
    from geraft.storage.transitions import (
        EMPTY_STATE,
        after_compact,
        after_reset,
        after_snapshot_forgotten,
        after_snapshot_recorded,
        after_write,
        check_no_gap,
        next_base,
        resolve_overlaps,
        select_entries,
    )

__all__ = [
    "EMPTY_STATE",
    "LOG_NAMES",
    "NO_ENTRY",
    "Ballot",
    "Birth",
    "BootstrapRefused",
    "CompactionRefused",
    "Configuration",
    "EntryBatch",
    "EntryId",
    "EntryKind",
    "EntryTime",
    "FileStorage",
    "Identity",
    "LogGap",
    "Member",
    "MemoryStorage",
    "RaftStorage",
    "RocksdbStorage",
    "Snapshot",
    "SqliteStorage",
    "StateCheck",
    "StateHash",
    "StorageCorrupt",
    "StorageError",
    "StorageFailed",
    "StorageForeign",
    "StorageFormatTooNew",
    "StorageLocked",
    "StoredState",
    "TermStart",
    "after_compact",
    "after_reset",
    "after_snapshot_forgotten",
    "after_snapshot_recorded",
    "after_write",
    "check_no_gap",
    "decode_batch",
    "decode_configuration",
    "decode_snapshot",
    "decode_state",
    "encode_batch",
    "encode_configuration",
    "encode_snapshot",
    "encode_state",
    "locked",
    "next_base",
    "resolve_overlaps",
    "select_entries",
    "sync",
]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "geraft.core.entries": [
                "NO_ENTRY",
                "Ballot",
                "EntryBatch",
                "EntryId",
                "EntryKind",
                "EntryTime",
                "StateCheck",
                "StateHash",
            ],
            "geraft.core.membership": ["Birth", "Configuration", "Member"],
            "geraft.core.snapshots": ["Snapshot"],
            "geraft.errors": [
                "BootstrapRefused",
                "CompactionRefused",
                "LogGap",
                "StorageCorrupt",
                "StorageError",
                "StorageFailed",
                "StorageForeign",
                "StorageFormatTooNew",
                "StorageLocked",
            ],
            "geraft.files": ["sync"],
            "geraft.storage.base": ["LOG_NAMES", "Identity", "RaftStorage", "StoredState", "TermStart"],
            "geraft.storage.codec": [
                "decode_batch",
                "decode_configuration",
                "decode_snapshot",
                "decode_state",
                "encode_batch",
                "encode_configuration",
                "encode_snapshot",
                "encode_state",
            ],
            "geraft.storage.file": ["FileStorage"],
            "geraft.storage.memory": ["MemoryStorage"],
            "geraft.storage.rocksdb": ["RocksdbStorage"],
            "geraft.storage.sqlite": ["SqliteStorage"],
            "geraft.storage.store_lock": ["locked"],
            "geraft.storage.transitions": [
                "EMPTY_STATE",
                "after_compact",
                "after_reset",
                "after_snapshot_forgotten",
                "after_snapshot_recorded",
                "after_write",
                "check_no_gap",
                "next_base",
                "resolve_overlaps",
                "select_entries",
            ],
        },
    )
