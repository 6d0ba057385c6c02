"""A SQLite database that every node of a cluster holds alike.

    import geraft.sql

    db = geraft.open("n1", geraft.sql.Database, id="n1", members={...})
    db.execute("insert into dogs(name) values (?)", ["Cleo"])

database      Database: what people hold; result: what a statement has led to
statements    statements, answers and errors as bytes, and what is refused before anything is sent
scripts       scripts and dumps as single statements
app           the app behind it: each node's own file
writer        does the statements of the log there; queries: answers queries beside that
functions     random() and now, the same on every node; authorizers: refuses by name what can't be
snapshots     snapshots: a copy of the file in steps, and back into it
hashes        by which the nodes find out whether theirs differ

docs/sql.md begins with nothing and ends with a replicated table.
"""

TYPE_CHECKING = False  # as in typing, which would take longer to import than all of this
if TYPE_CHECKING:
    from geraft.sql.app import DatabaseApp
    from geraft.sql.database import Database
    from geraft.sql.result import Result
    from geraft.sql.statements import Statement, read_results, read_statements

__all__ = ["Database", "DatabaseApp", "Result", "Statement", "read_results", "read_statements"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazily

    __getattr__, __dir__ = lazily(
        globals(),
        {
            "geraft.sql.app": ["DatabaseApp"],
            "geraft.sql.database": ["Database"],
            "geraft.sql.result": ["Result"],
            "geraft.sql.statements": ["Statement", "read_results", "read_statements"],
        },
    )
