"""Differential tests: one generated log goes to several replicas of a state machine, which must not differ.

tests/proof.md describes the method, and `python tests/differential --help` the long runs.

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
