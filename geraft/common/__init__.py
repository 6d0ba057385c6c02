"""Internal. Modules that all other packages may import.

app_base.py           the name that an app declares, and the apps within a wrapper
lazy.py               names of a package that are imported at their first use
level_rules.py        the rules by which entries are applied at each feature level
environment.py        reading values from environment variables and command lines
forks.py              a forked child closes its parent's sockets, and loads its own copy of gRPC
sqlite_mutexes.py     a forked child unlocks the global mutexes of SQLite
kept_sources.py       a running process keeps its release while another one is installed
logs.py               loggers that work on every thread, and the audit log
mod_wsgi.py           rejects what would hang in a subinterpreter of mod_wsgi
no_ops.py             the defaults of optional callbacks
phases.py             the phases in the life of a node
platform.py           differences between Linux and macOS
private_names.py      one warning for each missing private name of gevent, gunicorn or uvicorn
accepted_edits.py     the variable GERAFT_ACCEPT_EDITS
read_deadline.py      the time by which the query of another process must start
scratch_directory.py  a temporary directory that a forked child does not delete
signatures.py         signatures of functions whose annotations contain undefined names
table_connection.py   one transaction around several writes of sqlite-utils
tested_directory.py   keeps a site's tests from its real data directory
this_process.py       the description of this process in errors
time_limits.py        the short limits after which a delay counts as a failure
urls.py               keeps the keys and passwords of URLs out of messages
versions.py           the release, and the feature levels of clusters
"""
