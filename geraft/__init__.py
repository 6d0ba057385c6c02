"""geraft is a Raft toolkit with a plain blocking API. Your Python processes share replicated, durable state, and
survive the loss of a machine without a database server beside them.

    import geraft

    class Counter(geraft.ReplicatedObject):
        def __init__(self):
            self.value = 0
        @geraft.command
        def increase(self):
            self.value += 1
            return self.value

    with geraft.open("data", Counter, id="n1", members={"n1": "127.0.0.1:7001"}) as counter:
        print(counter.increase())  # returns when a majority of the nodes has the entry on disk

Users import the following modules. All other packages are internal, and say so. The manual begins at docs/index.md.

The toolkit replicates any state machine:

    geraft             RaftApp, SimpleRaftApp, RaftNode, Config and the log stores
    geraft.client      the client, for processes without a node
    geraft.errors      the errors, each of which says whether the call may still take effect
    geraft.signals     events of a node, such as a change of leader, a commit or a snapshot
    geraft.plugins     the loading of plugins; geraft.plugin_helpers is for their authors
    geraft.tracing     a hook for tracing writes
    geraft.feeds       all applied commands in order, for consumers
    geraft.rights      access rules for keys
    geraft.storage     all that a log store of your own needs, with geraft.files
    geraft.security    at_rest for the encryption of stored data, and secret for a cluster's credentials
    geraft.service     a node on your own gRPC server

The applications are state machines that are built on the toolkit:

    geraft.objects     replicated objects of your own classes, which geraft.open runs
    geraft.structures  dicts, caches, locks, queues, elections and scheduled jobs
    geraft.db          SQLite databases with transactions, for Django, SQLAlchemy and scripts
    geraft.sites       the settings of a web site that uses the structures and databases
    geraft.sql         a SQLite database whose statements are the commands
    geraft.kv          a small key-value store

The tools work with both:

    geraft.web         helpers for web frameworks
    geraft.webhook     delivery of a feed to a URL
    geraft.words       descriptions of commands for people
    geraft.recovery    a new cluster from the data of a surviving node
    geraft.testing     test clusters, checkers and the simulator

The command `geraft --help` lists the tools for operators. Names and modules are imported at their first use, so
`import geraft` is fast.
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
