"""geraft: a Raft toolkit on gevent whose whole API is plain blocking calls.

Public names and modules are imported at their first use, so `import geraft` is fast.
"""

TYPE_CHECKING = False  # as in typing, which would take longer to import than all of this
if TYPE_CHECKING:
    from geraft import errors as errors
    from geraft import kv as kv
    from geraft import plugins as plugins
    from geraft import signals as signals
    from geraft.app import DiskRaftApp, LogTime, MakeSnapshot, RaftApp
    from geraft.backups.settings import ContinuousBackup
    from geraft.calls.requests import Consistency
    from geraft.client import Client
    from geraft.common.versions import __version__ as __version__
    from geraft.config import Config
    from geraft.core.membership import Member
    from geraft.errors import Refused
    from geraft.node.opened_node import OpenedNode
    from geraft.node.raft_host import RaftHost
    from geraft.node.raft_node import RaftNode
    from geraft.objects import ReplicatedObject, command, query, register_type
    from geraft.opening import open
    from geraft.runtime.reports.measurements import Measurements
    from geraft.runtime.reports.status import ClusterInfo, NodeStatus, PeerStatus
    from geraft.security.tls import Tls
    from geraft.service import make_raft_service, raft_server_options
    from geraft.simple import (
        FileRepository,
        FsspecRepository,
        MemoryRepository,
        SimpleRaftApp,
        SnapshotRepository,
        to_raft_app,
    )
    from geraft.storage import FileStorage, MemoryStorage, RocksdbStorage, SqliteStorage
    from geraft.storage.base import RaftStorage
    from geraft.threads.per_process import PerProcess

__all__ = [
    "Client",
    "ClusterInfo",
    "Config",
    "Consistency",
    "ContinuousBackup",
    "DiskRaftApp",
    "FileRepository",
    "FileStorage",
    "FsspecRepository",
    "LogTime",
    "MakeSnapshot",
    "Measurements",
    "Member",
    "MemoryRepository",
    "MemoryStorage",
    "NodeStatus",
    "OpenedNode",
    "PeerStatus",
    "PerProcess",
    "RaftApp",
    "RaftHost",
    "RaftNode",
    "RaftStorage",
    "Refused",
    "ReplicatedObject",
    "RocksdbStorage",
    "SimpleRaftApp",
    "SnapshotRepository",
    "SqliteStorage",
    "Tls",
    "command",
    "make_raft_service",
    "open",
    "query",
    "raft_server_options",
    "register_type",
    "to_raft_app",
]

if not TYPE_CHECKING:
    import sys as _sys

    from geraft.common.lazy import keep_release_in_children, lazy_exports

    if "mod_wsgi" in _sys.modules:
        from geraft.common.mod_wsgi import warn_in_subinterpreter

        warn_in_subinterpreter()

    keep_release_in_children()
    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "geraft.app": ["DiskRaftApp", "LogTime", "MakeSnapshot", "RaftApp"],
            "geraft.backups.settings": ["ContinuousBackup"],
            "geraft.client": ["Client"],
            "geraft.config": ["Config"],
            "geraft.core.membership": ["Member"],
            "geraft.errors": ["Refused"],
            "geraft.node.raft_host": ["RaftHost"],
            "geraft.node.raft_node": ["RaftNode"],
            "geraft.objects": ["ReplicatedObject", "command", "query", "register_type"],
            "geraft.opening": ["open"],
            "geraft.node.opened_node": ["OpenedNode"],
            "geraft.threads.per_process": ["PerProcess"],
            "geraft.calls.requests": ["Consistency"],
            "geraft.runtime.reports.measurements": ["Measurements"],
            "geraft.runtime.reports.status": ["ClusterInfo", "NodeStatus", "PeerStatus"],
            "geraft.security.tls": ["Tls"],
            "geraft.service": ["make_raft_service", "raft_server_options"],
            "geraft.simple": [
                "FileRepository",
                "FsspecRepository",
                "MemoryRepository",
                "SimpleRaftApp",
                "SnapshotRepository",
                "to_raft_app",
            ],
            "geraft.storage": ["FileStorage", "MemoryStorage", "RocksdbStorage", "SqliteStorage"],
            "geraft.storage.base": ["RaftStorage"],
            "geraft.common.versions": ["__version__"],
        },
    )
