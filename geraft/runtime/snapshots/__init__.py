"""Internal. Creates, lists, fetches and deletes the snapshots of a node.

snapshot_manager    makes snapshots by copy or fold
empty_snapshots     rejects the snapshot of an app that has stored nothing
last_snapshot       the snapshot that a node makes as it stops, if its app's code may be edited
snapshot_catalogue  which snapshots exist, are readable, and may be deleted
snapshot_fetch      a snapshot that streams from the leader into the app
fetch_room          whether the disk has room for such a snapshot, now or after an absence
absence_allowance   how much of the log may be kept, so that an absent member needs no snapshot

A snapshot is due when the log has grown by Config.compaction_log_bytes, or by the size of the last snapshot if that is
larger. Database files to which a snapshot only refers do not count towards its size. After a failure, the growth that
triggers the next attempt doubles each time. Apart from requests and last snapshots, these events also cause one:

- Data is deleted while the disk has less free space than the node reserves.
- One transaction has removed or replaced at least a quarter of a database, and at least 4 MiB. If the snapshot would
  copy other data too, the part must be a quarter of all that data.
- The state has shrunk between the last two snapshots, by at least a quarter and at least 4 MiB. A node keeps two
  snapshots, so it needs one more before it can delete the large one.
- Outdated database files, to which old snapshots still refer, take more than 64 MiB and more than a quarter of the size
  of the databases.
- The node must switch to full snapshots of its databases, for example because the cluster has fewer than three voters.

A snapshot is made in three steps:

1. The app copies its state on the applier, or folds it on the snapshot manager. The manager then measures size and
   checksum. A large state need not be copied: the manager can encode it while commands change a layer above it
   (replicated/layered_dict.py).
2. The core makes the snapshot's record: index, term, members, size, CRC-32 and the ClusterState. The log writer stores
   it in the log store, in order with the entries. A record is written after the snapshot's bytes are durable, and is
   deleted before them.
3. The core cuts the log up to the previous snapshot, in bounded steps. It keeps the entries that a follower needs while
   that follower fetches a snapshot or catches up, and those that an absent member lacks. The manager deletes all but
   the two newest snapshots.

The entries for an absent member are removed once they cost more than a snapshot, or are larger than half of the free
space above the reserve. An entry costs 4 KiB plus its size, or the size of the database pages that it changes.

A follower that needs removed entries receives an offer, fetches the snapshot with GetSnapshot, and streams it into
save_snapshot. The fetch starts again if the leader changes. The fetched snapshot is dropped if the follower has
committed as much meanwhile, and is recorded beside the log if the log holds its last entry. Otherwise it replaces log
and state atomically, and the follower acknowledges it once both are durable. A node in quarantine fetches a snapshot
instead of making one. A follower still votes during a fetch.

A running node that finds a damaged snapshot uses the older one, and makes a new one at once. It retries after 5, 10, 20
seconds and so on, and deletes the damaged snapshot when two others can be read. A leader that can neither read nor make
a snapshot for a follower transfers its leadership.
"""
