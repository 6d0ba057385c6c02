"""The Raft algorithm: pure and deterministic. An event goes in, effects come out.

Nothing here knows gevent, gRPC, a disk, a clock or global chance: time arrives as `Tick`, chance as a `random.Random`.

What stands below imports only what stands above it.

    value         the kind of dataclass that most of these are; passed_on: a property that is another object's
    entries       EntryId, EntryKind, EntryBatch: what the log is made of
    quorum        majorities
    membership    Member, Configuration: who votes
    snapshots     Snapshot: the record of the app's state at one entry
    messages      what servers tell each other
    settings      Settings: times and limits
    events        what can happen to a server
    effects       what the runtime must do about it
    log           where the log's terms change, and its newest entries
    failure_detector  phi accrual: when a silent leader is suspected
    log_time      what the leader stamps each batch with, and what other clocks say of that
    progress      what the leader knows of one follower
    state_tally   which hashes of their states the servers have told

    leadership    what only a leader has: made when it wins, gone with the role
    state         RaftState: term, vote, log and indexes, and what a step puts out
    roles         entering a role, and what that membership_changes

    replication   the log on its way from a leader to its followers, on both sides
    election      votes, pre-vote                      reads        ReadIndex and lease reads
    exclusive_lease whether a leader is sure to be the only one, and when that ends
    transfer      leadership transfer                  changes      other members, step by step
    commit        what a majority holds, and what waited for that
    compaction    snapshots recorded and installed, and the log cut off behind them
    time_entries  entries without a command, for what expires while nobody writes
    state_checks  whether all servers have the same state; quarantine: what one does that has another one
    quiescence    whether there is nothing to do       invariants   what must hold after every step

    raft          Raft.step(): how a term is settled, HANDLERS and IGNORED; nothing here imports it
"""
