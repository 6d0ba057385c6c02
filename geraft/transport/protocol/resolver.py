"""The last known addresses of host names: one table for each process, used by frames and by gRPC alike.

Only a successful lookup changes the addresses of a name, so an outage of the name server stops no connection. A new
connection starts a lookup, because the name may have moved. If the name has known addresses, the connection waits only
as long as the last lookup took, plus `connection_fresh_lookup_seconds`. It does not wait at all once a lookup has
failed or is overdue.

Addresses that an earlier process has saved may come from another network, as in a copy of a data directory. So they are
used only while lookups fail temporarily or get no answer, and never after the answer that the name does not exist.

A lookup can't be cancelled. Each one therefore has a native thread of its own, which belongs to no pool and is never
joined.

gRPC gets only IP addresses. Its own resolver reads /etc/hosts and queries name servers, but ignores the system's other
sources, such as mDNS. GRPC_DNS_RESOLVER is no remedy: gRPC reads it once, and applies it to the whole process.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401  # otherwise the thread of a lookup imports it, possibly during a fork
import math
import os
import socket
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from gevent import monkey

from geraft.common.time_limits import time_limits
from geraft.errors import NodeStopped
from geraft.names import has_host_name, split_address
from geraft.threads.native import monotonic, native_rlock, start_native_thread
from geraft.threads.waiters import Waiter, finish

Place = tuple[Any, ...]
"""A socket address: IP address and port, and for IPv6 also flow and scope."""

NAMES_MAX = 1024
"""Number of the newest names that stay in the table although no node, client or channel refers to them."""
SILENT_SECONDS = 1.0
"""Time after which an unanswered lookup counts as failed. Another one may then start, as the query may be lost."""
USUAL_SECONDS_MAX = 0.3
"""Longest duration of a lookup that counts as the normal speed of the name server."""
LOOKUPS_MAX = 4
"""Maximum number of concurrent lookups of one name."""
ROTATION_SECONDS = 15.0
"""A name that changes twice within this time is taken to rotate among addresses that are all valid."""
FORK_SECONDS = 0.05
"""Age up to which a fork waits for a lookup. An older lookup waits for the network, and holds no lock meanwhile."""

_NO_ANSWER = "no answer in time"
_NO_SUCH_NAME = (socket.EAI_NONAME, socket.EAI_NODATA)
_sleep = monkey.get_original("time", "sleep")


class NameNotResolved(OSError):
    """A host name has no known address."""


def _ask_system(address: str, flags: int = 0) -> list[Place]:
    getaddrinfo = monkey.get_original("socket", "getaddrinfo")
    return [place for *_, place in getaddrinfo(*split_address(address), type=socket.SOCK_STREAM, flags=flags)]


class HostName:
    """The table's entry for one "host:port". Safe in any thread and greenlet."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.host, _ = split_address(address)
        self._found: list[Place] = []
        """The result of the newest successful lookup."""
        self._saved: list[Place] = []
        self._is_unknown = False
        """Whether the name server has answered since that lookup that the name does not exist."""
        self.resolved_at = -math.inf
        """The time at which that lookup began."""
        self.lookup_seconds = 0.0
        """The time that it took."""
        self.changed_at = -math.inf
        """The time at which a lookup last replaced the addresses with others."""
        self.is_rotating = False
        """Whether that change came within ROTATION_SECONDS of the change before it."""
        self._error = ""
        self.drop_lookups()

    def adopt(self, places: list[Place]) -> None:
        """Keep the addresses that an earlier process has saved, for an outage of the name server."""
        self._saved = places

    @property
    def places(self) -> list[Place]:
        """The addresses that connections may use at present."""
        return self._found or (self.places_to_save if self.failure else [])

    @property
    def places_to_save(self) -> list[Place]:
        """The addresses that a later process may use during an outage of the name server."""
        return [] if self._is_unknown else self._found or self._saved

    def drop_lookups(self) -> None:
        """Reset the state of running lookups, whose threads do not exist in a forked child."""
        self._asked_at = -math.inf
        self._running: list[float] = []  # the times at which they began
        self._waiters: set[Waiter] = set()

    @property
    def unanswered_seconds(self) -> float | None:
        """Age of the oldest lookup that may still change the addresses; None if there is none."""
        newer = [began_at for began_at in tuple(self._running) if began_at > self.resolved_at]
        return monotonic() - newer[0] if newer else None

    @property
    def is_current(self) -> bool:
        """Whether the newest lookup has succeeded."""
        return self.resolved_at >= self._asked_at

    @property
    def failure(self) -> str:
        """A message if lookups fail or get no answer at present; otherwise ""."""
        is_silent = (self.unanswered_seconds or 0.0) >= SILENT_SECONDS
        return self._message() if self._error or is_silent else ""

    def _message(self) -> str:
        return f"the name {self.host} can't be resolved ({self._error or _NO_ANSWER})"

    def refresh(self, age_seconds: float = 0.0, *, may_block: bool = False) -> None:
        """Start a lookup in the background, unless one has begun within age_seconds or may be answered soon.

        may_block: whether the caller makes the lookup itself if no thread can be started.
        """
        now = monotonic()
        if now - self._asked_at < age_seconds:
            return
        try:
            with _lock:
                running = self._running
                if len(running) >= LOOKUPS_MAX or (running and now - running[-1] < SILENT_SECONDS):
                    return
                self._asked_at = now
                running.append(now)
            start_native_thread(partial(self._look_up, now), name="geraft lookup")
        except NodeStopped:  # no thread can be started
            if may_block:
                self._look_up(now)
            else:
                self._end_lookup(now)
        except BaseException:  # raised by a signal handler
            self._end_lookup(now)
            raise

    def resolve(self, timeout_seconds: float, *, to_listen: bool = False) -> list[Place]:
        """Start a lookup, and return the addresses for a new connection. Raises NameNotResolved.

        Blocks the calling thread or greenlet for at most timeout_seconds; see the module's description.

        to_listen: whether to wait for the lookup until it counts as failed. A listening socket can't move later.
        """
        self.refresh(may_block=not self.places)
        deadline = monotonic() + timeout_seconds
        self._wait(timeout_seconds, to_listen)
        while self.places_to_save and not self.places and self.unanswered_seconds and monotonic() < deadline:
            self._wait(deadline - monotonic(), to_listen)  # the timer has ended just before the lookup was overdue
        if not (places := self.places):
            raise self.unresolved_error()
        return places

    def _wait(self, timeout_seconds: float, to_listen: bool) -> None:
        waiter = Waiter()
        try:
            with _lock:
                seconds = min(timeout_seconds, self._patience_seconds(to_listen))
                self._waiters.add(waiter)
            if seconds > 0:
                waiter.wait(seconds)
        finally:
            with _lock:
                self._waiters.discard(waiter)

    def unresolved_error(self) -> NameNotResolved:
        """Return the error for a caller that stops waiting for the first addresses."""
        return NameNotResolved(self._message())

    def _patience_seconds(self, to_listen: bool) -> float:
        unanswered_seconds = self.unanswered_seconds
        if unanswered_seconds is None:
            return 0.0
        if not self._found and not self.places_to_save:
            return math.inf
        if to_listen or not self.places:
            return SILENT_SECONDS - unanswered_seconds
        if self._error:
            return 0.0
        usual_seconds = self.lookup_seconds if self.lookup_seconds <= USUAL_SECONDS_MAX else 0.0
        return usual_seconds + time_limits.connection_fresh_lookup_seconds - unanswered_seconds

    def _look_up(self, began_at: float) -> None:
        places: list[Place] = []
        error, is_unknown = "it has no address", False
        try:
            places = _ask_system(self._address)
        except OSError as failed:
            error = failed.strerror or str(failed) or error
            is_unknown = isinstance(failed, socket.gaierror) and failed.errno in _NO_SUCH_NAME
        except UnicodeError:
            error = "it is not a valid host name"
        finally:
            with _lock:
                if began_at >= self.resolved_at:  # otherwise a newer lookup has overtaken this one
                    self._error = "" if places else error
                    if places:
                        self._store(places, began_at)
                    elif is_unknown:
                        self._note_unknown()
                self._end_lookup(began_at)

    def _note_unknown(self) -> None:
        if self._saved and not self._found and not self._is_unknown:
            self.changed_at = monotonic()  # ends the connections that were opened while the answer was overdue
        self._is_unknown = True

    def _store(self, places: list[Place], began_at: float) -> None:
        now = monotonic()
        earlier = self._found or self.places_to_save
        if earlier and set(places) != set(earlier):  # the order alone means nothing
            self.is_rotating = now - self.changed_at < ROTATION_SECONDS
            self.changed_at = now
        self.lookup_seconds = now - began_at
        self._found, self._is_unknown = places, False
        self.resolved_at = began_at

    def _end_lookup(self, began_at: float) -> None:
        with _lock:
            with suppress(ValueError):  # an interrupted `refresh` ends its lookup too
                self._running.remove(began_at)
            waiters, self._waiters = list(self._waiters), set()
        finish(waiters, [None] * len(waiters))


_lock = native_rlock()  # reentrant, as a signal handler may make a call
_table: WeakValueDictionary[str, HostName] = WeakValueDictionary()
_newest: deque[HostName] = deque(maxlen=NAMES_MAX)


def host_name(address: str) -> HostName:
    """Return the entry for an address that has a host name. It stays in the table while the caller refers to it."""
    with _lock:
        name = _table.get(address)
        if name is None:
            name = _table[address] = HostName(address)
            _newest.append(name)
        return name


def resolve(address: str, timeout_seconds: float | None = None, *, to_listen: bool = False) -> list[Place]:
    """Return the socket addresses of any "host:port", like HostName.resolve. Raises OSError and ConfigError."""
    if not has_host_name(address):
        return _ask_system(address, socket.AI_NUMERICHOST)
    if timeout_seconds is None:
        timeout_seconds = time_limits.connection_lookup_seconds
    return host_name(address).resolve(timeout_seconds, to_listen=to_listen)


def lookup_failure(address: str) -> str:
    """Return a message if the address has a host name whose lookups fail at present; otherwise "". Never blocks."""
    name = _table.get(address)
    return name.failure if name is not None else ""


def with_lookup_failure(reason: str, address: str) -> str:
    """Add any failed lookup to the reason for a failed connection, because the name may have moved meanwhile."""
    name = _table.get(address)
    failure = name.failure if name is not None and name.places else ""
    return f"{failure}, and its last known address fails ({reason})" if failure else reason


def family_of(place: Place) -> socket.AddressFamily:
    """Return the address family of a socket address."""
    return socket.AF_INET if len(place) == 2 else socket.AF_INET6


def _let_lookups_end() -> None:
    """Before a fork: wait for new lookups. A child would inherit the locks that they hold in the C library."""
    deadline = monotonic() + FORK_SECONDS
    with _lock:
        names = list(_table.values())
    for name in names:
        while (age := name.unanswered_seconds) is not None and age < FORK_SECONDS and monotonic() < deadline:
            _sleep(0.0005)


def _reset_after_fork() -> None:
    """In a forked child: keep the parent's addresses, but not its lookups."""
    global _lock
    _lock = native_rlock()
    for name in list(_table.values()):
        name.drop_lookups()


os.register_at_fork(before=_let_lookups_end, after_in_child=_reset_after_fork)


def grpc_target(places: list[Place]) -> str:
    """Return the target with which gRPC tries these socket addresses in order."""
    if all(len(place) == 2 for place in places):
        return "ipv4:" + ",".join(f"{ip}:{port}" for ip, port in places)
    return "ipv6:" + ",".join(_as_ipv6(*place) for place in places)  # a target has only one family


def _as_ipv6(ip: str, port: int, flow: int = 0, scope: int = 0) -> str:
    if ":" not in ip:
        return f"[::ffff:{ip}]:{port}"
    return f"[{ip.partition('%')[0]}%25{scope}]:{port}" if scope else f"[{ip}]:{port}"
