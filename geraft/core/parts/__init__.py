"""Internal. The parts of RaftState. Each owns the state of one topic, and has the methods that keep the invariants of
that state.

A part has no reference to RaftState or to another part, and sends nothing. Rules that span several parts are functions
in the modules of geraft.core. To add state, add it to the part of its topic, or add a part. State that only a leader
needs belongs to Leadership.

    disk_writes    DiskWrites: changes that wait for the disk, and how much is durable
    history        History: the marks of the last terms, which reveal a leader that lacks committed entries
    app            AppHandOver: the entries that the app has received; OwnStateChecks: the hashes of its state
    snapshots      HeldSnapshots: recorded snapshots, and the one that is fetched; LogCut: the progress of compaction
    elections      LeaderWatch: whether the leader is alive; Campaign: our own attempt to become the leader
    granted_lease  GrantedLease: the time in which we help no other server to lead
    read_lease     HeldReadLease: the time in which we answer lease reads from our own state
    stores         StoreMembership: how the cluster regards our store; Peers: the other servers and their stores
    process        ProcessState: the health of this process, and whether it stops
"""
