"""Threads and greenlets of a node. They pass events to the core and carry out its effects.

The node loop is the only greenlet that calls the core. Writes reach it through its inbox; the log writer makes them
durable, the applier passes them to the app and answers their callers.

Start, stop and settings
node_runtime       starts a node: store, app, transport, threads
lifecycle          the order in which a node starts, stops and fails
node_components    creates the components below in the order of their dependencies, for nodes and for the simulator
member_list        prepares an empty store, or checks the list of members against existing state
joining            joins a cluster by addresses of seeds, and promotes a new member
listed_entry       asks the listed members on behalf of a node with an empty log, which then founds, joins or replaces
rivals             keeps a node with data from running beside another cluster of its list, or a copy of itself
settings           identity and settings of a node, and how settings change while it runs
shared_runtime     what the nodes of a RaftHost share

Node loop
node_loop          takes the items of the inbox, and passes each to the core or to its handler
loop_events        how events of other threads reach the inbox, and which of them wake the loop
raft_driver        steps the core and calls the handler of each effect
effect_handlers    effects about commits, messages to peers, and changes of the leader
snapshot_handler   effects about snapshots; the fetch that is in progress
call_handler       writes and reads: proposes, confirms, forwards or parks them
callers            registry of all waiting calls, so that each gets an answer
admin_requests     changes of members and transfers of leadership
feature_levels     feature levels of the members, and what they may be sent
tick_schedule      when the next tick is due; the ticker sleeps until then
ticker             ticks of the node loop; detects a hanging disk
quiescence         stops ticks and heartbeats of idle groups

Log, app and snapshots
log_io             writes and syncs the log; reads it for slow peers
applier            applies committed entries to the app, and retries failures
applier_events     events for the core, signals and measurements that follow from the applier's progress
costly_entries     verdicts about commands that may exhaust the nodes
app_disk           resumes apps that store their state on their own disk
state_hash_checker compares hashes of the state with the majority's
snapshot_manager   makes snapshots by copy or fold
last_snapshot      the snapshot that a node with a user's class makes as it stops
snapshot_catalogue which snapshots exist, are readable, and may be deleted
snapshot_fetch     a snapshot that streams from the leader into the app

Reads
read_workers       threads that run process_read
inline_reads       stale and lease reads in the calling thread
leader_questions   a follower asks its leader what is committed
follower_reads     linearizable reads on followers
topic_waits        calls that wait on the leader until an entry notifies one of their topics
key_authorizer     enforces access rules for keys
feeds              entries for the consumers of feeds
feed_retention     how much of the log is kept for feeds
recent_entries     the last applied entries in memory, for feeds

Reports
services           the interface through which the transport reaches a node
readiness          whether a write at this node can succeed
report             status and its explanation; status: the values and their records
node_signals       which signals and log lines a node sends, and when
signal_dispatcher  calls the receivers of signals on its own threads
measurements       latencies, counts and trace spans
watchdog           detects a stuck app, unreadable snapshots and a process that stalls
"""
