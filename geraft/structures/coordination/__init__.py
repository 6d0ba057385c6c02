"""Internal. Structures that coordinate processes: locks, elections, barriers, scheduled jobs and rate limits.

lease_state     leases on the nodes
lease_groups    one deadline for many claims of a process, on the nodes
lease_renewer   renewal of the leases of a process, by a thread of its own
group_renewals  the record that a process keeps of its lease groups
block_exit      detection of the end of a `with` block, also after an exception of a signal handler
claims          ClaimHandle: acquire, wait and release
claim_state     held and waiting claims on the nodes
locks           Lock, RLock, RWLock, Semaphore
elections       Election, Party
barriers        Barrier, DoubleBarrier
once            Once, a scheduled job that runs in one process
schedules       the times of a job, by a cron expression or an interval
limiters        RateLimiter
"""
