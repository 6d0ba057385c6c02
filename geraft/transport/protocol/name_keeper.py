"""Resolves the host names of a cluster's members in advance, and logs failed lookups.

A follower connects to another follower only for an election, and a client only after one. The name server may be down
by then. One thread therefore keeps the names of all members current in the resolver's table. It runs only while a node
or client of the process has a member with a host name.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from weakref import WeakSet

from geraft.common.logs import Logger
from geraft.errors import NodeStopped
from geraft.names import has_host_name
from geraft.threads.native import native_rlock, start_native_thread
from geraft.threads.waiters import sleep
from geraft.transport.protocol.resolver import SILENT_SECONDS, HostName, host_name

log = Logger(__name__)

KEEP_SECONDS = 10.0
"""Interval between the lookups of a name that no new connection uses."""
RETRY_SECONDS = 2.0
"""The same interval while the lookups fail. The name of a member may appear only when its machine starts."""
CHECK_SECONDS = 0.5
"""Interval at which the thread looks for names that are due."""


class NameKeeper:
    """The host names that one node or client may need. Safe in any thread; never blocks.

    logs_unknown: whether to log the failure of a name that has never had an address. A client raises it instead.
    """

    def __init__(self, *, logs_unknown: bool) -> None:
        self.logs_unknown = logs_unknown
        self.names: list[HostName] = []
        self.is_closed = False
        self._addresses: frozenset[str] = frozenset()

    def keep(self, addresses: Iterable[str]) -> None:
        """Keep the names in these addresses current, in place of the earlier ones."""
        addresses = frozenset(addresses)
        if addresses == self._addresses or self.is_closed:
            return
        self.names = [host_name(address) for address in addresses if has_host_name(address)]
        for name in self.names:
            name.refresh(RETRY_SECONDS)
        if self.names:
            _refresher.add(self)
        self._addresses = addresses

    def close(self) -> None:
        """Start no further lookups."""
        self.is_closed = True


class _Refresher:
    """The thread that serves all keepers of the process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Drop all keepers. The nodes and clients of a parent do not run in its forked child."""
        self._lock = native_rlock()
        self._keepers: WeakSet[NameKeeper] = WeakSet()
        self._logged: WeakSet[HostName] = WeakSet()
        self._is_running = False

    def add(self, keeper: NameKeeper) -> None:
        with self._lock, suppress(NodeStopped):  # without the thread, each connection still starts a lookup
            self._keepers.add(keeper)
            if not self._is_running:
                start_native_thread(self._run, name="geraft names")
                self._is_running = True

    def _run(self) -> None:
        while self._refresh_all():
            sleep(CHECK_SECONDS)

    def _refresh_all(self) -> bool:
        """Start the lookups that are due. Return whether any name is still kept."""
        with self._lock:
            keepers = [keeper for keeper in self._keepers if keeper.names and not keeper.is_closed]
            self._is_running = bool(keepers)
        for name in {name for keeper in keepers for name in keeper.names}:
            if name.places or any(keeper.logs_unknown and name in keeper.names for keeper in keepers):
                self._log_change(name)
            name.refresh(RETRY_SECONDS if name.failure else KEEP_SECONDS)
        return bool(keepers)

    def _log_change(self, name: HostName) -> None:
        failure = name.failure
        if failure and name not in self._logged:
            self._logged.add(name)
            ips = ", ".join(place[0] for place in name.places)
            effect = f"its last known address {ips} stays in use" if ips else "that member is unreachable"
            log.warning("%s, so %s: check the name and the name server", failure, effect)
        elif not failure and name in self._logged and name.lookup_seconds < SILENT_SECONDS:
            self._logged.discard(name)
            log.info("the name %s can be resolved now", name.host)


_refresher = _Refresher()
os.register_at_fork(after_in_child=_refresher.reset)
