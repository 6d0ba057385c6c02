"""Carries the core's effects out: one kind of greenlet or thread per file.

node_components   builds a node's parts and joins them, for a node and for the simulator alike
lifecycle         start, stop and failure, and in which order a node ends
node_runtime      starts a node: its parts on a hub and on threads, over a transport
spec              which server a node is to be, as its maker said
ownership         whose a log store is: founds a cluster over an empty one
joining           becomes a member of a cluster that others have founded
services          what the transport may ask of a node, and tell it
report            how a node stands; explain: in a sentence, and why; status: in values, and as a record
settings          what of a Config the parts go by; tuning: changes it while the node runs

node_loop         the only greenlet that calls Raft.step
raft_driver       its Raft, and who carries out each kind of effects
callers           everyone who waits for an answer, in one registry; pending: writes and reads among them
call_handler      what the loop does with writes and reads
admin_requests    what it does with admin requests
watchdog          notices an app that is stuck, and a snapshot that can't be read
node_signals      tells receivers of signals and the log what Raft did
observer          tells receivers of signals of what lasts: a slow disk, a fetch, followers that catch up
traces            tells of the steps of writes whose way through the cluster is followed
measurements      how long things take, once somebody has asked
stalls            how often the process stood still, and whether another server shall lead for that
news              what the loop is told beside that: ticks, wake-ups, tunings
mail              what a node needs of its transport
ticker            turns passing time into Tick, and watches the log writer

log_io            makes Persist effects durable, many per disk sync (native thread)
log_reader        reads entries from the store for peers that lag (native thread)
applier           feeds committed entries to the app; apply_work: what it is given to do
state_hash_checker makes hashes of the app's state, and compares them with what a majority had
app_disk          what an app has on a disk of its own, and whether the log goes on from there
recent_entries    the entries applied last, with what came of them
applied_log       what was applied, for those who read it after the fact
feeds             what a node does for the consumers of feeds; log_needs: how much of the log they still need
answers           tells callers what became of their writes
read_workers      run process_read on threads of the node
key_authorizer    holds clients to the rules for keys
inline_reads      runs it where the caller is, for reads that need nobody else
follower_reads    a follower answers reads itself, once the leader has named their index
snapshot_manager  has snapshots made and recorded, and folds; logged_commands: what it folds from
snapshot_catalogue  which snapshots there are, which can be read, and whose bytes are to stay
snapshot_fetch    takes one from the leader, in chunks
compactor         asks for a folded snapshot at regular times, if it is asked to
signal_dispatcher sends blinker signals
told              what it has sent lately, for processes that are attached to this one
alarms            what the log is told of messages that no sound member sends

shared_runtime    what the nodes of many groups share in one process
quiescence        a group that has nothing to do quiesces

supervisor        what scripts written for an earlier layout look for there
"""
