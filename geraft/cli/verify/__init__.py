"""Internal. `geraft verify-backup`, the rehearsal of a restore (docs/operations/backups.md).

command    the verb, which connects the other modules
cluster    asks the running cluster how far its backup should reach
rehearsal  restores the newest moment, and checks the state and each database
files      verifies all files of the retained period, and finds the periods that can be restored
report     Report: the result, as lines of text or as JSON
scratch    the temporary directory, which leaves the reserve of its disk free
"""
