"""Internal. The contents of log entries and snapshots beside the app's own state. They are equal on every node.

encoding.py          entries, configurations and snapshot records as bytes
cluster_state.py     geraft's own replicated state: sessions, log time, feeds, access rules, feature level, identity
sessions.py          client sessions, whose writes are applied exactly once
applied_time.py      log time as apps see it
query_time.py        the time since the last entry, for queries of items that expire
pending_entries.py   the entries that a lease read may pass
state_hash.py        a hash of the state that is updated with each change
reply_checksum.py    a checksum of all replies of a user's app
adapters.py          what a node needs from the adapter of a SimpleRaftApp
whole_commands.py    keeps the reads of a user's SimpleRaftApp away from half a command
layered_dict.py      a dict that commands change while a snapshot reads its earlier content
seeded_dict.py       a dict that no choice of keys makes slow
background_work.py   pauses for side work, so that writes are not delayed
costly_commands.py   commands that the leader applies first, because they may exhaust the nodes
unknown_commands.py  handling of commands that the app does not know
fetch_need.py        the disk space that an app needs for a fetched snapshot
space_needs.py       how much free disk space a command needs
"""
