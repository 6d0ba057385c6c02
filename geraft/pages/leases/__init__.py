"""Internal. The queues for the write leases of geraft.db, which are in memory only.

The base version of a commit decides whether it is accepted (docs/internals/hazards.md). A lease only makes writers wait
instead of conflicting, so it needs no log entry.

    writer ──▶ its node (LocalWriters) ──▶ leader (WriteQueue) ◀── commits, as the leader appends them

write_leases    WriteLeaseHandler: takes the calls of the node loop, and has a queue for each database on the leader
local_writers   LocalWriters: the writers of this machine; the node renews their leases while they are connected
write_queue     WriteQueue: the order of the writers of one database
recent_commits  RecentCommits: the pages that a writer gets with its lease, as its machine may lack them
"""
