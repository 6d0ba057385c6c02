"""Internal. The snapshots of a node with databases.

stream           the full format, which members, backups and the snapshots of small clusters have
references       the format of a snapshot that refers to the node's data files, and its conversion to the full format
checkpoint_file  the format of a reference that only shortens the next start
checksums        the size and CRC-32 of the pages in the full format, computed from their map alone
kept             KeptSnapshots: stores snapshots, and tracks the data files that they need
"""
