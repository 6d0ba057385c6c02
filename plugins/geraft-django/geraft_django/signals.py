"""The signals of geraft as Django signals.

    from django.dispatch import receiver
    from geraft_django.signals import leader_changed

    @receiver(leader_changed)
    def report(sender, leader_id, term, **kwargs): ...

Sender and arguments are those of geraft.signals. Receivers run on a thread of geraft. Database connections that a
receiver has opened there are closed after it, as after a request.
"""

from __future__ import annotations

from typing import Any

from blinker import NamedSignal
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


class BridgedSignal(Signal, Relay):  # type: ignore[misc]
    """A Django signal that forwards a signal of geraft. To avoid needless work, it connects to geraft's signal only
    while it has a receiver.
    """

    def __init__(self, source: NamedSignal) -> None:
        super().__init__()
        self._source = source

    def connect(self, *args: Any, **kwargs: Any) -> None:
        super().connect(*args, **kwargs)
        self._source.connect(self._pass_on)

    def disconnect(self, *args: Any, **kwargs: Any) -> bool:
        was_connected = bool(super().disconnect(*args, **kwargs))
        if not self.has_listeners():
            self._source.disconnect(self._pass_on)
        return was_connected

    def final_receivers(self) -> list[object]:
        return [receiver for _, receiver, *_ in self.receivers.copy()]

    def _pass_on(self, sender: Any, **details: Any) -> None:
        close_old_connections()
        try:
            self.send_robust(sender, **details)  # logs exceptions of receivers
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
