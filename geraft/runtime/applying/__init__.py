"""Internal. Passes committed entries to the app, and checks the resulting state.

applier             the thread: takes work items in order, passes them to its parts, and answers the callers
callbacks           the interfaces through which the applier calls the rest of the node
applier_events      events for the core, signals and measurements that follow from the applier's progress
watchdog            detects a stuck app, unreadable snapshots and a process that stalls

The parts of the applier, which run on its thread:

batches             applies batches of entries to the app and to the ClusterState
installer           replaces the state as a whole: at the start, and with a snapshot of the leader
read_gate           keeps reads away from a state that is only half installed
state_hash_checker  compares hashes of the state with the majority's
reply_checker       compares the checksum of replies with that of the first run, and with the majority's
rebuilder           takes back a failed command of a user's SimpleRaftApp
costly_entries      verdicts about commands that may exhaust the nodes
deadlines           passes log time to the app, and reports its next deadline
app_disk            commits and resumes apps that store their state on their own disk
retries             repeats failed calls to the app with growing pauses
pauses              the waits of the thread, which other threads can end
progress            how far the app has applied the log
"""
