"""Refuses by name what can't be the same on every node, wherever in a statement it stands."""

from __future__ import annotations

import sqlite3

from geraft.sql.statements import SCHEMA_PRAGMAS, STORED_PRAGMAS, keyword_of

NO_ANSWER_OF_THE_LOG = "its answer depends on the node"
REFUSED_FUNCTIONS = {
    "load_extension": "a node may lack the file",
    "fts3_tokenizer": "a node may lack the tokenizer",
    **dict.fromkeys(
        (
            *("sqlite_version", "sqlite_source_id", "sqlite_compileoption_get", "sqlite_compileoption_used"),
            *("sqlite_offset", "sqlite_log", "total_changes"),
        ),
        NO_ANSWER_OF_THE_LOG,
    ),
}
MODULES = frozenset({"fts3", "fts4", "fts5", "fts5vocab", "geopoly", "rtree", "rtree_i32"})
"""Virtual tables whose content is in the database. Others read files, or the state of the process."""
READ_PRAGMAS = STORED_PRAGMAS | SCHEMA_PRAGMAS | {"data_version"}
"""Those, and the one that FTS5 asks for by itself."""

ASKED_PRAGMAS = frozenset(
    {
        *("collation_list", "compile_options", "encoding", "foreign_keys", "freelist_count", "function_list"),
        *("integrity_check", "module_list", "page_count", "page_size", "pragma_list", "quick_check"),
    }
)
"""They tell of the file and the SQLite of one node, so they are for queries alone."""


class Guard:
    """Asked by SQLite for each thing that a statement would do, when the statement is prepared.

    A statement that was let through is prepared once and used again, so this costs little. refusal: why the last one
    was not let through.
    """

    def __init__(self) -> None:
        self.refusal = ""
        self._sql: str | None = None

    def begin(self, sql: str | None) -> None:
        """What comes now belongs to this statement; None: to the node's own, which may do everything."""
        self._sql = sql
        self.refusal = ""

    @property
    def is_asked(self) -> bool:
        """Whether a statement of somebody else's runs."""
        return self._sql is not None

    def __call__(self, action: int, first: str | None, second: str | None, database: str | None, by: str | None) -> int:
        if self._sql is None:
            return sqlite3.SQLITE_OK
        why_not = self._why_not(action, first or "", second or "", database or "")
        if not why_not:
            return sqlite3.SQLITE_OK
        self.refusal = why_not
        return sqlite3.SQLITE_DENY

    def _why_not(self, action: int, first: str, second: str, database: str) -> str:
        if action == sqlite3.SQLITE_FUNCTION and second.lower() in REFUSED_FUNCTIONS:
            return f"{second}() can't be replicated: {REFUSED_FUNCTIONS[second.lower()]}"
        if action == sqlite3.SQLITE_READ:
            return self._why_not_read(first.lower(), second.lower())
        if action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
            return "ATTACH and DETACH can't be replicated: other files are not"
        if database == "temp" and action not in (sqlite3.SQLITE_READ, sqlite3.SQLITE_UPDATE):  # ALTER looks there
            return "temporary tables, views and triggers can't be replicated: they end with a connection of one node"
        if action == sqlite3.SQLITE_CREATE_VTABLE and second.lower() not in MODULES:
            return f"virtual tables of {second} can't be replicated; those of {', '.join(sorted(MODULES))} can"
        if action == sqlite3.SQLITE_PRAGMA and first.lower() not in READ_PRAGMAS:
            return f"PRAGMA {first} can't be replicated"
        return ""

    def _why_not_read(self, table: str, column: str) -> str:
        if table.startswith("pragma_") and table.removeprefix("pragma_") not in STORED_PRAGMAS | SCHEMA_PRAGMAS:
            return f"{table} can't be replicated: {NO_ANSWER_OF_THE_LOG}"
        of_schema = column == "rootpage" and table.startswith("sqlite_")
        if of_schema and keyword_of(self._sql or "") not in ("ALTER", "DROP"):  # these two look for themselves
            return "rootpage can't be replicated: where a table lies in the file depends on the node"
        return ""


class ReadingGuard:
    """For connections that answer the queries of others: they read this database, and no file beside it.

    refusal: why the last statement was not let through.
    """

    refusal = ""

    def __call__(self, action: int, first: str | None, second: str | None, database: str | None, by: str | None) -> int:
        name = (first or "").lower()
        if action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
            self.refusal = "ATTACH and DETACH are no queries: other files are not replicated"
        elif action != sqlite3.SQLITE_PRAGMA or name in READ_PRAGMAS or (name in ASKED_PRAGMAS and second is None):
            return sqlite3.SQLITE_OK
        else:
            self.refusal = f"PRAGMA {name} is no query: it is for a connection of your own (Database.connect)"
        return sqlite3.SQLITE_DENY
