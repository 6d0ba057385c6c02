"""geraft's internal timeouts, in one place: how long it waits, for example for a connection or an answer, before it
treats the delay as a failure.

On a healthy, idle machine none of them ever expires. On a crowded one any of them may, so tests make them all patient
(geraft/testing/patience.py). An interval, or a wait that also runs out in normal operation, is a constant of its own
module instead. Read a limit where it is used, never at import.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, fields

VARIABLE = "PYTEST_GERAFT_LIMITS"
"""The environment variable in which a test passes its limits to child processes, as NAME=SECONDS,NAME=SECONDS."""


@dataclass(slots=True)
class TimeLimits:
    """The limits of a process. The first word of a name is the group of the limit."""

    # call: a call waits for an answer, and its caller has set no time limit.

    call_seconds: float = 5.0
    """Default time limit of a call."""
    call_report_seconds: float = 10.0
    """How long calls wait for a cluster without a leader before the reason is logged."""
    call_database_seconds: float = 10.0
    """Time limit of a database's call that carries no pages. It is long enough to wait out an election, a takeover of
    the node by another process, or the commit of a large transaction."""
    call_catch_up_seconds: float = 10.0
    """How long a database's reader waits until the node of its machine has the version that it needs."""
    call_readiness_seconds: float = 3.0
    """Time limit of the current read by which a probe finds out whether a process is ready."""
    call_file_server_seconds: float = 15.0
    """For how long an operation on the files of a backup is repeated after their server has gone away."""
    call_bucket_silence_seconds: float = 150.0
    """For how long the S3 or HTTP server of a backup may be silent. The wait for the answer to an upload begins while
    up to 4 MiB are still in the system's send buffer. This time is enough to send them at 32 KiB a second."""

    # client: a caller gives up on a silent server, and asks another one or asks again.

    client_connect_seconds: float = 2.0
    """Time limit for establishing a connection."""
    client_hello_seconds: float = 3.0
    """Time limit for each answer of the server while a connection over gRPC is being set up."""
    client_probe_seconds: float = 1.0
    """Time that a search for the leader waits for answers, not counting the TLS handshake."""
    client_poll_seconds: float = 2.0
    """Time limit for the answer to a poll. A server that takes longer counts as unreachable."""
    client_attempt_seconds: float = 2.0
    """Time limit of the first attempt of a call that is safe to repeat; it doubles with each attempt."""
    client_last_attempt_seconds: float = 0.5
    """Minimum timeout of each attempt of a repeated request, so that the last attempt fails with the real reason
    instead of a timeout."""
    client_change_grace_seconds: float = 0.1
    """Extra time that a client waits after the timeout of a membership change, so that it receives the server's answer
    with the reason for the timeout."""
    client_feed_grace_seconds: float = 2.0
    """Time that a node has to answer a feed request, in addition to the wait time in the request."""
    client_watch_grace_seconds: float = 2.0
    """Time that the leader has to answer a request for changes, in addition to the wait time in the request. A request
    that is still unanswered then counts as lost, and is sent again."""
    client_import_status_seconds: float = 2.0
    """Time limit for the status of another member, when an import checks the free space."""
    client_monitor_seconds: float = 1.0
    """Time limit for the status of a member, when the web page watches the cluster."""
    client_home_read_seconds: float = 1.0
    """How long a stale read waits for the process that runs the node, before it asks another member."""
    client_home_leader_seconds: float = 0.25
    """How long a web request waits for the process that runs the node to report its time without a leader."""
    client_direct_hello_seconds: float = 0.25
    """Time limit for the answer to the hello of a new connection for direct reads."""
    client_direct_answer_seconds: float = 1.0
    """Time limit for the answer to a direct read. A direct read also uses at most half of the caller's timeout, so that
    time remains to repeat it over the stream of calls."""

    # member: a node gives up on another node that is silent.

    member_patience_seconds: float = 0.0
    """Time that is added to the limits of Raft for a member whose connection is open: Settings.patience_seconds."""
    member_connect_seconds: float = 1.0
    """Time limit for establishing a connection."""
    member_hello_seconds: float = 2.0
    """Time limit for the answer to a hello."""
    member_opening_seconds: float = 1.0
    """Time for which a stream queues messages while it is being opened. If it is still not open afterwards, further
    messages are dropped."""
    member_vote_seconds: float = 1.0
    """Maximum age of a vote request that is sent again over gRPC after the member turns out not to support frames."""
    member_seed_seconds: float = 2.0
    """Time limit for the answer of a seed (an address in `join`)."""
    member_seed_check_seconds: float = 0.5
    """How long a restarted member waits for the seeds, to check that they belong to its cluster."""
    member_standing_seconds: float = 0.5
    """Time limit for a server's report of its cluster. It is short, because the start of a node may wait for it."""
    member_other_leader_seconds: float = 10.0
    """How long a starting node whose files contradict its log waits for the other members to show a leader."""
    member_unreachable_seconds: float = 3.0
    """Time without a connection to the leader after which a follower is not ready, and asks for another leader. The
    delay allows for a reconnect."""
    member_commit_seconds: float = 5.0
    """Time after which a node is not ready if it has uncommitted entries and none of them gets committed."""
    member_lag_seconds: float = 5.0
    """Time after its commit by which a member must hold an entry. Otherwise that member does not keep up."""
    member_expiry_seconds: float = 1.0
    """Time that the leader has to remove an expired item of a cache, on all nodes at once. After it, the queries of
    each node leave the item out."""
    member_level_seconds: float = 5.0
    """How long a follower waits for its leader to raise the cluster to the lowest feature level that it can write at.
    The follower is not ready meanwhile, and stops afterwards."""
    member_removed_seconds: float = 2.0
    """Longest time for which the link to a removed member stays open for forwarded calls."""

    # connection: either end gives up on a silent connection.

    connection_silence_seconds: float = 1.5
    """Time without a sign of life after which a connection of frames is closed."""
    connection_ping_seconds: float = 1.0
    """Time limit for the answer to a ping of gRPC, and for gRPC to connect."""
    connection_lookup_seconds: float = 30.0
    """Time limit for resolving a host name without a known address, unless the caller has a timeout."""
    connection_fresh_lookup_seconds: float = 0.05
    """Time by which a lookup may be slower than the last one before new connections use the last known addresses."""
    connection_handshake_seconds: float = 3.0
    """Time limit for a TLS handshake. It needs CPU time at both ends, which may be scarce on a busy machine."""
    connection_first_bytes_seconds: float = 5.0
    """Time limit for the other end of a new connection to identify itself."""
    connection_direct_send_seconds: float = 1.0
    """Time limit for a caller to receive the answer to a direct read."""

    # slow: a node reports a slow part of its own process.

    slow_process_seconds: float = 0.5
    """Shortest time without progress that is reported as a stall."""
    slow_disk_seconds: float = 1.0
    """Duration of a write to the log store above which the signal disk_slow is sent."""
    slow_app_seconds: float = 5.0
    """Time that an app may work on one entry before it is reported as hanging."""
    slow_receiver_seconds: float = 0.1
    """Time for which one receiver of signals may delay the other receivers before it counts as slow."""

    # local: a thread stops waiting for another thread or process of its machine.

    local_hub_seconds: float = 1.0
    """Time without progress after which the hub of the host program counts as stalled."""
    local_log_record_seconds: float = 3.0
    """Longest wait for the queue of log records at exit. A flush also stops waiting once the writer has spent this time
    on a single record."""
    local_last_records_seconds: float = 1.0
    """Longest time for which `stop` waits until the logging handlers have written the node's last log records."""
    local_ending_threads_seconds: float = 0.5
    """Longest time for which a fork waits for ending threads."""
    local_takeover_seconds: float = 1.0
    """Time limit for this process's gevent hub to start the takeover greenlet. After it, the lock is released for
    another process."""
    local_short_command_seconds: float = 2.0
    """Time after which an attached command no longer counts as short, and imports the node for a takeover."""
    local_hand_over_seconds: float = 5.0
    """How long geraft.open waits for a less suitable process to hand the node over."""
    local_replay_seconds: float = 5.0
    """Time limit for the start's wait for the replay. A longer replay continues while the node runs, as web servers end
    a worker that takes long to start."""
    local_interrupt_seconds: float = 1.0
    """Maximum time for which the renewer of leases holds back an exception from a signal handler. During this time the
    cluster ends the claims that the interrupted call may have acquired."""

    def read_environment(self) -> None:
        """Take the limits that VARIABLE names, and the defaults of all others."""
        given = dict(pair.partition("=")[::2] for pair in os.environ.get(VARIABLE, "").split(","))
        for limit in fields(self):
            setattr(self, limit.name, float(given[limit.name]) if limit.name in given else limit.default)


time_limits = TimeLimits()
time_limits.read_environment()


class DefaultSeconds(float):
    """The default of an argument `timeout_seconds`, which call_limit tells from a value of the caller."""


CALL_SECONDS = DefaultSeconds(TimeLimits().call_seconds)


def call_limit(timeout_seconds: float) -> float:
    """Return the time limit of a call: the caller's own value, or else a default of at least `call_seconds`."""
    if isinstance(timeout_seconds, DefaultSeconds):
        return max(float(timeout_seconds), time_limits.call_seconds)
    return timeout_seconds
