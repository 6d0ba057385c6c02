"""Internal. The databases of geraft.db on the nodes: pages and write leases. Nodes run none of the callers' SQL.

app          DatabasesApp: the state machine of a node whose app is Structures, and which also holds databases
extension    DatabasesExtension: the hooks by which the node serves the write leases and the files
commands     the bytes of commands, queries and replies
sources      the end of a reply, which names the node and the history that it comes from
deltas       the bytes of changed pages
state        DatabaseState: the replicated state of one database, without its pages
leases/      the queues of writers, which are in the memory of the nodes
directory    PageStores: the files of all databases of a node, at its start and when it installs a snapshot
fallback     finds the newest snapshot whose pages are whole, for a starting node and for geraft recover
files/       the page store of one database: append-only files, which all processes of the machine read
file_care    FileCare: once a second, starts the repairs, verifications and snapshots that the files need
checkpoints  Checkpoints: lets a node with full snapshots start without reading all its data
second_copy  SecondCopyCheck: reads the snapshot and the log that such a start has not read
upkeep       FileUpkeep: verifies cold pages, and decides when cleaning and snapshots free space
room         the free space that they need for that
snapshots/   full snapshots, and those that refer to the files
space_use    which commands add data, for a leader whose cluster has little disk space
"""
