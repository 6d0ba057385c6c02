"""The signals that a node passes to the other processes of its directory."""

from blinker import NamedSignal, Signal

from geraft import signals

PROCESS_SIGNALS = frozenset(
    {
        signals.node_started,
        signals.node_stopping,
        signals.node_stopped,
        signals.hub_stalled,
        signals.leader_confirmed,
        signals.leader_lost,
        signals.lease_lost,
        signals.write_traced,
    }
)
"""Signals that are not passed on to attached processes.

They concern only the process that runs the node, or start work that only one process may do.
"""
NODE_PROCESS_SIGNALS = PROCESS_SIGNALS - {signals.lease_lost}
"""Signals that no process gets unless it runs the node."""
LIST_RECEIVERS = 2**64 - 1
"""A number that no signal has. A read after it returns the names of the receivers of each of NODE_PROCESS_SIGNALS."""
SHARED_SIGNALS: dict[str, Signal] = {
    name: signal
    for name, signal in vars(signals).items()
    if isinstance(signal, NamedSignal) and signal not in PROCESS_SIGNALS
}
