"""Threads and greenlets of a node. They pass events to the core and carry out its effects.

The node loop is the only greenlet that calls the core. Writes reach it through its inbox; the log writer makes them
durable, the applier passes them to the app and answers their callers.

node_runtime  starts a node: store, app, transport, threads
services      the interface through which the transport reaches a node
log_io        writes and syncs the log; reads it for slow peers
startup/      start, stop and settings; founding and joining a cluster
loop/         the node loop: calls, effects, ticks, feature levels
applying/     passes committed entries to the app; state hashes
snapshots/    creates, lists, fetches and deletes snapshots
reads/        reads, waits for topics, feeds, access rules for keys
reports/      status, readiness, signals, measurements
"""

from geraft.common.moved_modules import keep_earlier_paths

keep_earlier_paths()
