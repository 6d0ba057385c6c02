"""Differential tests: one generated log goes to several replicas of a state machine, which must not differ.

The method is described below the list of files, and the long runs in `python tests/differential --help`.

__main__            the command line
comparison          applies one log to all replicas, one of them in another process
database_calls      generators for the databases of geraft.db, and a model of their pages
database_replicas   replicas that keep page stores across restarts, and whose disks fail
entries             Entry, Machine and Difference
machines            the state machines under test
reference           the replica that generates the log: time, feature levels, checks and verdicts
replicas            the other replicas
kv_calls            generators for the key-value store
object_calls        the base of the generators for replicated objects
plain_object_calls  a plain object and its generators
plain_sqlite        sqlite3 without geraft as one more replica, and the refusals that the docs list
sql_calls           generators for a Database
sql_expressions     values and expressions for them
sql_schema          tables, indexes, triggers and views for them
structure_calls     generators for the structures
subclass_calls      a subclass of Structures and its generators
values              keys, values and numbers for objects

The effect of an entry must depend only on the log. A generated log includes large commands, batched commands, and
commands that are refused or raise. From feature level 8 on, the reference runs the commands of a user's class, and the
log has their outcomes. Each replica is treated differently, so that it exposes a different kind of bug:

- The reference is never interrupted, and its answers supply valid claims and values for later commands. It finds a
  command that no node can apply.
- One makes snapshots and hashes in small steps between later entries, restarts, and installs snapshots. It finds state
  that a snapshot lacks, or shares with the running state.
- One skips every command that returned an error. It finds a failed call that takes effect, and a wrong undo.
- One runs in a process with another PYTHONHASHSEED. It finds results that depend on the order of a set.
- For SQL, plain sqlite3 finds other rows or errors than SQLite's, damaged indexes, and refusals that the manual does
  not list.
- For databases, one restarts with page stores that are newer than its snapshot, equally new, older, missing, or from a
  different log. It finds a file that is kept wrongly, and commits that are applied twice.
- For databases, one has a disk that fails before or after a write, and repeats the call. It finds an entry that can't
  be retried.
- For databases, a model of the pages finds pages that are equal on all replicas but wrong, and commits on outdated
  versions.

The comparison with sqlite3 has two limits. Below feature level 3, it checks only the calls that geraft accepts. And
geraft runs each insert as if its table had a trigger, which changes the result in two rare cases. If the results differ
in such a case, the rest of that log is not compared with sqlite3.

The state machines have these names:

objects        a replicated object
own-snapshots  a replicated object with its own snapshot format and hash
structures     Structures
subclass       a subclass of Structures
kv, sql        geraft.kv and geraft.sql
databases      the database pages of geraft.db, mixed with commands of the structures

When you add a command to a state machine, also add a generator for it in *_calls.py: a method that has the command's
name and returns its arguments. A test fails until the generator exists.

The first of these commands shows how many calls of each command are refused. The second runs a single log, and prints
the 20 entries that precede a difference:

    python tests/differential structures --shares
    python tests/differential sql --seed 7 --level 3 --before 20
"""

from __future__ import annotations

from differential.comparison import LENGTH
from differential.entries import Entry
from differential.machines import MACHINES
from differential.reference import Reference


def generated_log(machine: str, seed: int, level: int, length: int = LENGTH) -> list[Entry]:
    """Return the log of a machine of MACHINES, with the results of the reference. level: a feature level, or RISING."""
    with Reference(MACHINES[machine], seed, level, length) as reference:
        reference.run()
    return reference.log
