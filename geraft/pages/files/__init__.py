"""Internal. The page store of a database: append-only files with its pages, which only the applier writes.

names        the paths in the directory `databases`
open_files   OpenFiles: reads and verifies the blocks of data files, and marks damage
page_map     the tree that leads from page numbers to blocks
roots        Root: one version of a database, and the root file that shows the newest one
version      Version: reads the pages of one root
fast_reads   reads the pages of a version for SQLite, in runs where that pays
newest       finds the newest version in any process of the machine, without a lock
appender     Appender: appends pages, and the changed nodes of their map
building     writes the pages of a full snapshot to new files
cleaning     the rule that frees space
store        PageStore: commits and staged pages
recovery     checks a root that an earlier process has written

This is format 3 of the page store. A data file is a sequence of blocks of 4,096 bytes. Each block is a page or a node
of the map, and never changes. A process appends only to files that it has created. Nothing is synced before a snapshot
refers to it, because the log has the later commits.
"""
