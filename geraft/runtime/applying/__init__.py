"""Passes committed entries to the app, and checks the resulting state.

applier             applies committed entries to the app, and retries failures
applier_events      events for the core, signals and measurements that follow from the applier's progress
costly_entries      verdicts about commands that may exhaust the nodes
app_disk            resumes apps that store their state on their own disk
state_hash_checker  compares hashes of the state with the majority's
watchdog            detects a stuck app, unreadable snapshots and a process that stalls
"""
