"""Internal. Threads and greenlets of a node. They pass events to the core and carry out its effects.

The node loop is the only greenlet that calls the core. Writes reach it through its inbox; the log writer makes them
durable, the applier passes them to the app and answers their callers.

node_runtime    starts a node: store, app, transport, threads
services        the interface through which the transport reaches a node
extension       the interface by which an application extends a node
node_view       what an extension may use of its node
log_io          writes and syncs the log; reads it for slow peers
clock_anchor    lets a sole voter count the time during which its node did not run
commit_record   stores the commit index, as evidence against a leader or a log that lacks committed entries
disk_reserve    measures free disk space; refuses writes that would use the reserve
space_reclaimer replaces the snapshots on a low disk, so that deleted data frees its space
key_authorizer  enforces the access rules for keys on writes, reads and feeds
startup/        start, stop and settings; founding and joining a cluster
loop/           the node loop: calls, effects, ticks, feature levels
applying/       passes committed entries to the app; state hashes; detection of a stuck app
snapshots/      creates, lists, fetches and deletes snapshots
reads/          reads, waits for topics, feeds
reports/        status, readiness, signals, measurements

The threads of a node, each with its work and the reason why it is separate:

- Hub thread: node loop, ticker, port and messages of members. Heartbeats must not wait for the work of the host.
- Log writer: opens, writes and closes the store. A sync may take long, and a single thread keeps the order of writes.
- Applier: process_write, save_snapshot, install_snapshot. User code may block, and the state changes in one order.
- Snapshot manager: fold_snapshot, delete_snapshot, checksums of copies. This is long work that no caller waits for.
- Readers: process_read. User code may block.
- Direct readers: process_read for one attached process each, until that process has been idle for a minute. This saves
  waking the hub and a reader.
- Log reader: reads entries from the store for followers that lag. Hanging user code must not stop replication.
- Dispatcher: sends signals, with one more thread for each slow receiver. Receivers may block or raise.
- Snapshot readers: open_snapshot, with one thread for each follower or backup. User code may block.
- Logging, one per process: passes queued log records to the handlers, and runs only while there are records. A handler
  or its pipe may block.
- Stall detector, one per process: detects hubs that stand still. A blocked hub can't detect that itself.
- Threads of gRPC: one reader and one sender per stream, only in unpatched processes with gRPC callers.

In a process patched by gevent, the applier, the snapshot manager, all readers of the app and the dispatcher are
greenlets of the hub in which the node was started, and all nodes and clients share one hub thread. In a RaftHost the
nodes of all groups share one hub thread, two thread pools and one ticker.

A component that fails stops the node: the loop ends, waiting writes get OutcomeUnknown, other calls get NodeStopped,
the node leaves the network, and the cause is logged. A write to the store that hangs for longer than
Config.storage_stall_seconds counts as a failure.
"""
