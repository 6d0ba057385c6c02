"""Internal. The parts that all structures share.

state            StructureState: names, deadlines and state hash on the nodes
snapshots        the state after one entry, encoded while later commands change it
snapshot_items   the records of a large dict or list, for a snapshot and for the copy of the undo log
value_sizes      quick looks at many stored values: their size, and whether they can change
argument_checks  checks of the arguments of commands before a command runs
levels           the feature levels that the newest commands and parameters need
counted_commands the commands after which a failed web request may still be repeated
deletions        the buckets in which deletions from caches are recorded, for fills
hashes           the share of a structure in the hash of the state
own_code         the boundary between the structures and the commands of a subclass
name_clashes     refuses a subclass that replaces a built-in command, and warns about other clashes
copies           copies of values that share nothing mutable with the original
value_sharing    the values that a command of a subclass shares with the structures until it ends
forks            the forks of structures that the commands of a subclass change on the leader
recording        Recorder: notes these changes for the outcome of the command
handle           StructureHandle, the base class of all handles
wrong_kind       how a WrongKind travels from the nodes to the caller
pages            reading of large structures page by page
views            keys(), items() and values() of dicts and sorted sets
"""
