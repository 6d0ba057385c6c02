"""Settings: the part of a node's Config that the Raft core uses."""

from __future__ import annotations

from dataclasses import dataclass

TRAILING_ENTRIES = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Times and limits, with the names and meanings of a node's Config. Only tests change the last three.

    read_lease_wanted_seconds: how long after its last lease read a server keeps asking for a read lease.
    read_leases_unused_seconds: how long after the last such request the leader switches read leases off.
    patience_seconds: for how much longer a server waits for a silent member whose connection is open. It delays
        elections, the leader's step down, the end of quiescence and the abort of a transfer or a change, so no safety
        rule depends on it.
    """

    heartbeat_interval_seconds: float = 0.1
    election_timeout_seconds: float = 1.0
    phi_threshold: float = 8.0
    phi_deviation_min_seconds: float = 0.1
    acceptable_pause_seconds: float = 0.5
    clock_drift_max: float = 0.1
    append_bytes_max: int = 1 << 20
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 32 << 20
    uncommitted_bytes_max: int = 128 << 20
    cache_bytes_max: int = 8 << 20
    apply_bytes_max: int = 8 << 20
    leader_priority: int = 0
    trailing_entries: int = TRAILING_ENTRIES
    compact_bytes_max: int = 1 << 20
    state_check_entries: int = 0
    read_lease_wanted_seconds: float = 60.0
    read_leases_unused_seconds: float = 600.0
    patience_seconds: float = 0.0

    @property
    def detector(self) -> dict[str, float]:
        """Arguments of FailureDetector that decide when a silent leader is suspected."""
        return {
            "expected_seconds": self.heartbeat_interval_seconds,
            "deviation_min_seconds": self.phi_deviation_min_seconds,
            "pause_seconds": self.acceptable_pause_seconds,
            "threshold": self.phi_threshold,
            "floor_seconds": self.election_timeout_seconds,
        }
