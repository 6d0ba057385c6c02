"""Internal. The node loop, which is the only greenlet that calls the core, and the handlers of the core's effects.

node_loop         takes the items of the inbox, and passes each to the core or to its handler
loop_events       how events of other threads reach the inbox, and which of them wake the loop
raft_driver       steps the core and calls the handler of each effect
effect_handlers   effects about commits, messages to peers, and changes of the leader
snapshot_handler  effects about snapshots; the fetch that is in progress
call_handler      writes and reads: proposes, confirms, forwards or parks them
callers           registry of all waiting calls, so that each gets an answer
admin_requests    changes of members and transfers of leadership
feature_levels    feature levels of the members, and what they may be sent
tick_schedule     when the next tick is due; the ticker sleeps until then
ticker            ticks of the node loop; detects a hanging disk
quiescence        stops ticks and heartbeats of idle groups
"""
