"""Keeps the import paths of released modules that have moved into sub-packages.

The old paths must keep working because programs import them and pickles refer to them, for example a `Token` in a
cache. The old and the new path give the same module object.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

TYPE_CHECKING = False  # not from typing, which `import geraft.structures` does not need otherwise
if TYPE_CHECKING:
    from types import ModuleType

MOVED = {
    "geraft.transport.members": (
        "keepalive liveness member_support multiplexer peer peer_inbound peer_streams peer_streams_frames snapshots"
    ),
    "geraft.transport.clients": (
        "admin admin_requests audit_log call_client call_client_frames call_server call_server_frames feed_rpcs seeds"
    ),
    "geraft.transport.serving": (
        "authorization grpc_server health http_server limits listening_sockets port server tls_terminator unix_socket"
    ),
    "geraft.transport.protocol": "dialer failures frames groups grpc_mode lazy_grpc rpcs tls_socket wire",
    "geraft.runtime.startup": "joining lifecycle node_components settings shared_runtime",
    "geraft.runtime.loop": "admin_requests call_handler callers feature_levels node_loop quiescence raft_driver ticker",
    "geraft.runtime.applying": "app_disk applier costly_entries state_hash_checker watchdog",
    "geraft.runtime.snapshots": "snapshot_catalogue snapshot_fetch snapshot_manager",
    "geraft.runtime.reads": "feeds follower_reads inline_reads read_workers recent_entries",
    "geraft.runtime.reports": "measurements node_signals report signal_dispatcher status",
    "geraft.structures.base": "argument_checks handle hashes pages snapshots state views",
    "geraft.structures.collections": (
        "caches counters dict_state dicts events flags lists sets sorted_sets transactions"
    ),
    "geraft.structures.coordination": (
        "barriers block_exit claim_state claims elections lease_renewer lease_state limiters locks once schedules"
    ),
    "geraft.structures.queueing": "queue_state queues workers",
}
"""For each sub-package, the names of its modules that were in the parent package in an earlier release."""

PRESENT_PATHS = {
    f"{package.rpartition('.')[0]}.{name}": f"{package}.{name}"
    for package, names in MOVED.items()
    for name in names.split()
} | {
    "geraft.cli.cluster": "geraft.admin.local_cluster",
    "geraft.cli.command": "geraft.admin.command",
    "geraft.cli.monitoring.picture": "geraft.admin.picture",
    "geraft.cli.monitoring.watcher": "geraft.admin.watcher",
    "geraft.pages.requests": "geraft.calls.web_requests",
}
"""The present path of each moved module, by its earlier path."""


class _MovedModuleImporter:
    """Finder and loader for the earlier paths."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in PRESENT_PATHS else None  # type: ignore[arg-type]  # the ABC is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a placeholder."""

    def exec_module(self, placeholder: ModuleType) -> None:
        """Replace the placeholder in `sys.modules` with the moved module. An import returns whatever `sys.modules`
        holds after this call."""
        sys.modules[placeholder.__name__] = import_module(PRESENT_PATHS[placeholder.__name__])


_IMPORTER = _MovedModuleImporter()


def keep_earlier_paths() -> None:
    """Let Python import the moved modules by their earlier paths. Each package that has such modules calls this."""
    if _IMPORTER not in sys.meta_path:
        sys.meta_path.append(_IMPORTER)


def keep_earlier_class_paths(present: str) -> None:
    """Give the classes of a moved module its earlier path as their `__module__`. Call this at the end of the module.

    Pickles and `register_type` name a class by that path, and processes of earlier releases must find the class there.
    """
    (earlier,) = (path for path, target in PRESENT_PATHS.items() if target == present)
    # typing and inspect look a class's module up in sys.modules, without importing it.
    module = sys.modules[earlier] = sys.modules[present]
    package, _, name = earlier.rpartition(".")
    setattr(sys.modules[package], name, module)
    for value in vars(module).values():
        if isinstance(value, type) and value.__module__ == present:
            value.__module__ = earlier
