"""Contents of entries and snapshots.

Files: applied_time, encoding, sessions, state_hash, unknown_commands.
"""
