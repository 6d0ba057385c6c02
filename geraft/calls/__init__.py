"""Internal. Calls of users and clients on their way into a node.

requests.py     calls, admin requests and their waiters; consistency levels of reads
membership.py   membership changes, as RaftNode, OpenedNode and Client offer them
web_requests.py the scope of a web request: its commits, and its question for the newest version
request_writes.py  records which commands of a web request may have changed data
waiting_writes.py  the hooks that send the waiting fills of a web request before its other writes
pending.py      the calls of `later` for which a stop waits
shared_signals.py  the signals that a node passes to the other processes of its directory
outage_log.py   the warning that explains why calls wait for a cluster without a leader
timeouts.py     errors of timeouts, whose message names the caller's own time limit
fresh_reads.py  reads that may be stale, but only up to a maximum age
readiness_read.py  the current read of a readiness probe, whose result the probes share
"""
