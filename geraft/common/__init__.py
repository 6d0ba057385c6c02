"""Modules that all other packages may import.

lazy.py           names of a package that are imported at their first use
environment.py    reading values from environment variables and command lines
forks.py          what a forked child keeps of its parent: sockets, and the use of gRPC
logs.py           loggers that work on every thread, and the audit log
moved_modules.py  the earlier import paths of modules that have moved
platform.py       what differs between Linux and macOS
signatures.py     signatures of functions whose annotations name what is not defined
this_process.py   the description of this process in errors
versions.py       the release, and the feature levels of clusters
"""
