"""Internal. The interface and the errors of the standard `sqlite3` module over APSW, for any file or VFS.

connection.py   SqliteConnection: cursors, callbacks, settings and copies
base.py         its base class: opening, transactions, and the methods that a subclass overrides
cursor.py       Cursor: runs statements and fetches their rows in batches
statements.py   splits SQL text into statements and classifies them
values.py       adapters for parameters, converters for columns
row.py          Row, and support for `sqlite3.Row`
spill.py        buffer for the remaining rows of a statement that was closed early
callbacks.py    wrappers for user-defined functions, collations and handlers
backup.py       copies a database to another connection
turns.py        lets threads and greenlets share a connection
forks.py        keeps SQLite usable in a forked child
errors.py       translates APSW's exceptions
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.db.adapter.base import LEGACY_TRANSACTION_CONTROL
    from geraft.db.adapter.connection import SqliteConnection
    from geraft.db.adapter.cursor import Cursor
    from geraft.db.adapter.errors import translate_error
    from geraft.db.adapter.row import Row

__all__ = ["LEGACY_TRANSACTION_CONTROL", "Cursor", "Row", "SqliteConnection", "translate_error"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    # These imports are late for the same reason as in geraft.objects.
    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "geraft.db.adapter.base": ["LEGACY_TRANSACTION_CONTROL"],
            "geraft.db.adapter.connection": ["SqliteConnection"],
            "geraft.db.adapter.cursor": ["Cursor"],
            "geraft.db.adapter.errors": ["translate_error"],
            "geraft.db.adapter.row": ["Row"],
        },
    )
