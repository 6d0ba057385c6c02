"""Creates, lists, fetches and deletes the snapshots of a node.

snapshot_manager    makes snapshots by copy or fold
last_snapshot       the snapshot that a node with a user's class makes as it stops
snapshot_catalogue  which snapshots exist, are readable, and may be deleted
snapshot_fetch      a snapshot that streams from the leader into the app
"""
