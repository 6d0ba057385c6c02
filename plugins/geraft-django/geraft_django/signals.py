"""The signals of geraft as Django signals.

    from django.dispatch import receiver
    from geraft_django.signals import leader_changed

    @receiver(leader_changed)
    def report(sender, leader_id, term, **kwargs): ...

Sender and arguments are those of geraft.signals. Receivers run on a thread of geraft. Database connections that a
receiver has opened there are closed after it, as after a request.
"""

from __future__ import annotations

import logging
from typing import Any
from weakref import ref

from asgiref.sync import async_to_sync, iscoroutinefunction
from blinker import ANY, NamedSignal
from django.db import close_old_connections
from django.dispatch import Signal

from geraft import signals
from geraft.runtime.reports.receiver_names import Relay

__all__ = [
    "applied",
    "apply_failed",
    "apply_stuck",
    "committed",
    "configuration_changed",
    "disk_slow",
    "hub_stalled",
    "leader_changed",
    "leader_confirmed",
    "leader_lost",
    "lease_lost",
    "log_compacted",
    "node_started",
    "node_stopped",
    "node_stopping",
    "peer_caught_up",
    "peer_connected",
    "peer_lost",
    "role_changed",
    "snapshot_created",
    "snapshot_failed",
    "snapshot_fetch",
    "snapshot_installed",
    "state_diverged",
    "transfer_ended",
    "write_traced",
]

log = logging.getLogger("django.dispatch")  # the logger of Signal.send_robust


class BridgedSignal(Signal):  # type: ignore[misc]
    """A Django signal that forwards a signal of geraft.

    Each receiver has a connection of its own to geraft's signal. So geraft's rules for senders and for late receivers
    apply to it, and a signal without receivers costs nothing.
    """

    def __init__(self, source: NamedSignal) -> None:
        super().__init__()
        self._source = source
        self._connections: list[_Connection] = []

    def connect(self, receiver: Any, sender: Any = None, weak: bool = True, dispatch_uid: Any = None) -> None:
        super().connect(receiver, sender, weak, dispatch_uid)
        self._close_unused_connections()
        with self.lock:
            for entry in self.receivers:
                _, sender_id = entry[0]
                if sender_id == id(sender) and not any(one.entry is entry for one in self._connections):
                    connection = _Connection(self, entry)
                    self._connections.append(connection)
                    self._source.connect(connection.pass_on, ANY if sender is None else sender)

    def disconnect(self, *args: Any, **kwargs: Any) -> bool:
        was_connected = bool(super().disconnect(*args, **kwargs))
        self._close_unused_connections()
        return was_connected

    def _close_unused_connections(self) -> None:
        with self.lock:
            for connection in self._connections.copy():
                if not any(connection.entry is entry for entry in self.receivers):
                    self._source.disconnect(connection.pass_on)
                    self._connections.remove(connection)


class _Connection(Relay):
    """Passes a signal of geraft on to one receiver. entry: the receiver's item in Django's list of receivers."""

    def __init__(self, signal: BridgedSignal, entry: tuple[Any, ...]) -> None:
        self._signal = self.group = signal
        self.entry = entry

    def final_receivers(self) -> list[object]:
        return [self.entry[1]]

    def pass_on(self, sender: Any, **details: Any) -> None:
        held = self.entry[1]
        receiver = held() if isinstance(held, ref) else held
        if receiver is None:
            return
        call = async_to_sync(receiver) if iscoroutinefunction(receiver) else receiver
        close_old_connections()
        try:
            call(signal=self._signal, sender=sender, **details)
        except Exception:
            log.exception("the receiver %r of a signal of geraft raised", receiver)
        finally:
            close_old_connections()


applied = BridgedSignal(signals.applied)
apply_failed = BridgedSignal(signals.apply_failed)
apply_stuck = BridgedSignal(signals.apply_stuck)
committed = BridgedSignal(signals.committed)
configuration_changed = BridgedSignal(signals.configuration_changed)
disk_slow = BridgedSignal(signals.disk_slow)
hub_stalled = BridgedSignal(signals.hub_stalled)
leader_changed = BridgedSignal(signals.leader_changed)
leader_confirmed = BridgedSignal(signals.leader_confirmed)
leader_lost = BridgedSignal(signals.leader_lost)
lease_lost = BridgedSignal(signals.lease_lost)
log_compacted = BridgedSignal(signals.log_compacted)
node_started = BridgedSignal(signals.node_started)
node_stopped = BridgedSignal(signals.node_stopped)
node_stopping = BridgedSignal(signals.node_stopping)
peer_caught_up = BridgedSignal(signals.peer_caught_up)
peer_connected = BridgedSignal(signals.peer_connected)
peer_lost = BridgedSignal(signals.peer_lost)
role_changed = BridgedSignal(signals.role_changed)
snapshot_created = BridgedSignal(signals.snapshot_created)
snapshot_failed = BridgedSignal(signals.snapshot_failed)
snapshot_fetch = BridgedSignal(signals.snapshot_fetch)
snapshot_installed = BridgedSignal(signals.snapshot_installed)
state_diverged = BridgedSignal(signals.state_diverged)
transfer_ended = BridgedSignal(signals.transfer_ended)
write_traced = BridgedSignal(signals.write_traced)
