"""A SQLite database that is replicated to every node of a cluster.

    import geraft.sql

    db = geraft.open("n1", geraft.sql.Database, id="n1", members={...})
    db.execute("insert into dogs(name) values (?)", ["Cleo"])

database        Database, the class that programs use
result          Result: rows and counts of one statement
statements      statements, results and errors as bytes; checks of the text before anything is sent
scripts         scripts and dumps, split into statements
app             DatabaseApp: the state machine, with one database file per node
writer          executes the statements of the log on that file
queries         answers queries beside the writer
authorizers     deny actions of statements that can't be replicated, and functions and tables for queries
functions       replacements of SQL functions: time and random numbers from the log
counters        keeps last_insert_rowid() and changes() the same on all nodes
schema_rules    rules that depend on the tables in the database
stored_times    keeps 'now' out of indexes and generated columns
level_2         guards that only entries of feature level 2 have
limits          limits of the data that a call may read, return and add
light_calls     detects costly calls, which the leader executes first
snapshots       copies of the database file, and their installation
hashes          state hashes, by which nodes find out whether their databases differ

docs/data/sql.md is the user's manual.
"""

TYPE_CHECKING = False  # as in typing, whose import takes longer than that of this package
if TYPE_CHECKING:
    from geraft.sql.app import DatabaseApp
    from geraft.sql.database import Database
    from geraft.sql.result import Result
    from geraft.sql.statements import Statement, read_results, read_statements

__all__ = ["Database", "DatabaseApp", "Result", "Statement", "read_results", "read_statements"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "geraft.sql.app": ["DatabaseApp"],
            "geraft.sql.database": ["Database"],
            "geraft.sql.result": ["Result"],
            "geraft.sql.statements": ["Statement", "read_results", "read_statements"],
        },
    )
