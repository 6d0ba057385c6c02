"""Internal. The Raft algorithm: pure and deterministic. Events go in, effects come out.

This package uses no gevent, gRPC, disk, clock or global random state: time arrives as `Tick`, randomness as a
`random.Random`. Each module imports only modules listed above it.

    frozen              the dataclass decorator of events, effects and messages
    entries             EntryId, EntryKind, EntryBatch: the contents of the log
    quorum              majorities
    membership          Member, Configuration, and the steps from one configuration to another
    snapshots           Snapshot: the record of the app's state at one entry
    messages            messages between servers
    settings            Settings: times and limits
    events              input of a step
    effects             output of a step, for the runtime to carry out
    log                 terms, configurations and newest entries of the log
    failure_detector    phi accrual: when a silent leader is suspected
    log_time            LogClock and LeaderClock: the time with which the leader stamps each batch
    progress            a leader's record of one follower
    lease_holders       a leader's record of the read leases, and of holders that are too slow

    leadership          state that only a leader has
    parts               the other state of a server, as small classes that each own one topic
    state               RaftState: term, vote, log, indexes and the parts, and the effects of the current step
    read_leases         the time in which a server answers reads from its own state
    roles               entering a role
    invariants          checks after every step, for tests

    quiescence          whether a group is idle
    admission           whether a server accepts a connection or a message of another server
    store_validation    whether a server with a log may run, judged from the answers of the other servers
    replication         appends and heartbeats, on the leader and on followers
    election            votes and pre-votes
    state_checks        comparing the servers' states
    leaving             a stopping server applies the commands in its log
    reply_checks        comparing the replies of a user's app
    advisory_checks     state checks without quarantine, for apps that define no state hash
    time_entries        no-ops that advance log time while nobody writes
    reads               ReadIndex, lease reads, and a follower that confirms its leader
    exclusive_lease     the time in which no other server can lead
    transfer            leadership transfer
    membership_changes  adding and removing members
    founding            how a server with an empty log and a list of members gets into a cluster; the cluster's birth
    commit              the commit rule
    compaction          recording snapshots, and cutting the log
    snapshot_fetching   whether a follower fetches an offered snapshot, and how it installs the snapshot
    quarantine          a server with a wrong state

    raft                Raft.step(), HANDLERS and IGNORED: which function handles an event in which role
"""
