"""Authorizers: SQLite calls them for each action of a statement that it prepares, and they deny forbidden actions.

WriteAuthorizer denies actions whose effect may differ between nodes. QueryAuthorizer denies actions that read outside
this database or change the process.

Writes and queries are checked against allowlists of names. Writes in logs of feature level 1, which lacks the rule
bounded_sql, are checked only against denylists. The error text of a refused write is the result of a log entry and must
be the same on all nodes, so the texts of a released level never change.
"""

from __future__ import annotations

import re
import sqlite3

from geraft.common.level_rules import Rules
from geraft.sql.level_2 import LISTS_OF_TABLES, SCHEMA_TABLES, SCHEMA_VIEW, TABLES_VIEW, VIEWS
from geraft.sql.schema_rules import ID_TRIGGER, OWN_IDS_ERROR, SchemaRules, module_of
from geraft.sql.statements import DEFER_PRAGMA, INTERNAL_PREFIX, SCHEMA_PRAGMAS, STORED_PRAGMAS, code_of, keyword_of

# Functions. Check those of a new SQLite release before adding them. --------------------------------------------------


def _names(listed: str) -> frozenset[str]:
    return frozenset(listed.split())


DETERMINISTIC_FUNCTIONS = (
    _names(
        """-> ->> abs changes char coalesce concat concat_ws format glob hex if ifnull iif instr last_insert_rowid
        length like likelihood likely lower ltrim match max min nullif octet_length printf quote random randomblob
        replace round rtrim sign soundex substr substring subtype trim typeof unhex unicode unistr unistr_quote unlikely
        upper zeroblob"""
    )
    # Date and time, which come from the log in writes.
    | _names("current_date current_time current_timestamp date datetime julianday strftime time timediff unixepoch")
    # Aggregates and window functions.
    | _names(
        """avg count group_concat median percentile percentile_cont percentile_disc string_agg sum total
        cume_dist dense_rank first_value lag last_value lead nth_value ntile percent_rank rank row_number"""
    )
    | _names(
        """acos acosh asin asinh atan atan2 atanh ceil ceiling cos cosh degrees exp floor ln log log10 log2 mod pi pow
        power radians sin sinh sqrt tan tanh trunc"""
    )
    | _names(
        """json json_array json_array_insert json_array_length json_error_position json_extract json_group_array
        json_group_object json_insert json_object json_patch json_pretty json_quote json_remove json_replace json_set
        json_type json_valid jsonb jsonb_array jsonb_array_insert jsonb_extract jsonb_group_array jsonb_group_object
        jsonb_insert jsonb_object jsonb_patch jsonb_remove jsonb_replace jsonb_set"""
    )
    # Search indexes, R-trees and polygons.
    | _names(
        """bm25 fts5_get_locale fts5_insttoken fts5_locale highlight matchinfo offsets optimize snippet
        rtreecheck rtreedepth rtreenode
        geopoly_area geopoly_bbox geopoly_blob geopoly_ccw geopoly_contains_point geopoly_group_bbox geopoly_json
        geopoly_overlap geopoly_regular geopoly_svg geopoly_within geopoly_xform"""
    )
)
"""SQL functions that have the same result on every node. Some of them are deterministic only because geraft replaces
them (functions.py)."""

QUERY_ONLY_FUNCTIONS = _names(
    """fts5_source_id regexp sqlite_compileoption_get sqlite_compileoption_used sqlite_offset sqlite_source_id
    sqlite_version total_changes"""
)
"""Functions for queries only: their result depends on the node, or they may never end."""

DEPENDS_ON_NODE = "its answer depends on the node"
REFUSED_FUNCTIONS = {
    "load_extension": "a node may lack the file",
    "fts3_tokenizer": "a node may lack the tokenizer",
    **dict.fromkeys(
        (
            *("sqlite_version", "sqlite_source_id", "sqlite_compileoption_get", "sqlite_compileoption_used"),
            *("sqlite_offset", "sqlite_log", "total_changes"),
        ),
        DEPENDS_ON_NODE,
    ),
}
"""SQL functions that writes may not call at any feature level. Maps each name to the reason."""

# Virtual tables and PRAGMAs ------------------------------------------------------------------------------------------

MODULES = frozenset({"fts3", "fts4", "fts5", "fts5vocab", "geopoly", "rtree", "rtree_i32"})
"""The SQLite modules whose virtual tables keep their content in the database. Other modules read files or the state
of the process."""
EPONYMOUS_MODULES = frozenset({"bytecode", "dbstat", "json_each", "json_tree", "tables_used"})
"""Modules whose virtual tables exist without CREATE, and that queries may read."""
R_TREES = frozenset({"geopoly", "rtree", "rtree_i32"})
"""Modules that read PRAGMA page_size when a table is created. New databases have the same page size on all nodes."""

READ_PRAGMAS = STORED_PRAGMAS | SCHEMA_PRAGMAS | {"data_version"}
"""PRAGMAs that any statement may read. FTS5 reads data_version by itself."""
QUERY_ONLY_PRAGMAS = frozenset(
    {
        *("collation_list", "compile_options", "encoding", "foreign_keys", "freelist_count", "function_list"),
        *("integrity_check", "module_list", "page_count", "page_size", "pragma_list", "quick_check"),
    }
)
"""PRAGMAs for queries only: they describe the file and the SQLite library of one node."""


def foreign_modules(connection: sqlite3.Connection) -> frozenset[str]:
    """Return the names of this SQLite library's modules whose virtual tables expose more than the database's
    content, such as statements, raw pages or files."""
    found = {name.lower() for (name,) in connection.execute("PRAGMA module_list")}
    return frozenset(found - MODULES - EPONYMOUS_MODULES)


RESERVED_NAMES = f"names that begin with {INTERNAL_PREFIX} belong to the node"
LISTS_OF_CONNECTION = frozenset({"pragma_table_list", "sqlite_temp_master", "sqlite_temp_schema"})
"""Tables whose rows, or their order, depend on what the connection has executed before."""


class WriteAuthorizer:
    """The SQLite authorizer of the connection that executes the statements of the log.

    The authorizer costs little, because SQLite calls it only while preparing a statement, and reuses prepared
    statements. Install the authorizer again after a change of the feature level, so that SQLite prepares all statements
    again.
    """

    def __init__(self, connection: sqlite3.Connection, schema: SchemaRules, rules: Rules) -> None:
        self._schema = schema
        self.refusal = ""
        """Why the last denied statement was denied."""
        self.creates_tables = False
        """Whether a statement has created tables. A write to a virtual table may also create tables."""
        self.rules = rules
        self._sql: str | None = None
        self._foreign_modules = foreign_modules(connection) | {"bytecode", "dbstat", "tables_used"}

    def begin(self, sql: str | None) -> None:
        """Apply the rules to the statement `sql` from now on. Pass None for the node's internal statements, which
        may do anything."""
        self._sql = sql
        self.refusal = ""

    @property
    def is_active(self) -> bool:
        """Whether the running statement comes from the log, rather than being an internal statement of the node."""
        return self._sql is not None

    def __call__(self, action: int, first: str | None, second: str | None, database: str | None, by: str | None) -> int:
        if self._sql is None:
            return sqlite3.SQLITE_OK
        reason = ""
        if self.rules.bounded_sql:
            by = (by or "").lower()
            if by in (SCHEMA_VIEW, TABLES_VIEW) or by.startswith(ID_TRIGGER):
                return sqlite3.SQLITE_OK
            if action in (sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_CREATE_VTABLE):
                self.creates_tables = True
            elif self._is_exempt(action, first or "", second or "", database or ""):
                return sqlite3.SQLITE_OK
            reason = self._deny_unlisted(action, (first or "").lower(), (second or "").lower(), by)
        reason = reason or self._deny(action, first or "", second or "", database or "")
        if not reason:
            return sqlite3.SQLITE_OK
        if not self._is_denial_ignored(action, first or ""):
            self.refusal = reason
        return sqlite3.SQLITE_DENY

    def _is_denial_ignored(self, action: int, first: str) -> bool:
        """Return whether SQLite continues without an error if this action is denied.

        That is the case when FTS3 or FTS4 reads PRAGMA page_size, which they do when a node first uses one of their
        tables.
        """
        if action != sqlite3.SQLITE_PRAGMA or first != "page_size":
            return False
        sql = self._sql or ""
        return keyword_of(sql) not in ("", "EXPLAIN", "PRAGMA") and module_of(sql) not in R_TREES

    def _deny(self, action: int, first: str, second: str, database: str) -> str:
        """Reason to deny an action on every feature level; "" if there is none."""
        if action == sqlite3.SQLITE_FUNCTION and second.lower() in REFUSED_FUNCTIONS:
            return f"{second}() can't be replicated: {REFUSED_FUNCTIONS[second.lower()]}"
        if action == sqlite3.SQLITE_READ:
            return self._deny_read(first.lower(), second.lower())
        if action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
            return "ATTACH and DETACH can't be replicated: other files are not"
        if database == "temp" and action not in (sqlite3.SQLITE_READ, sqlite3.SQLITE_UPDATE):  # ALTER does these two
            return "temporary tables, views and triggers can't be replicated: they end with a connection of one node"
        if action == sqlite3.SQLITE_CREATE_VTABLE and second.lower() not in MODULES:
            return f"virtual tables of {second} can't be replicated; those of {', '.join(sorted(MODULES))} can"
        if action == sqlite3.SQLITE_PRAGMA and first.lower() not in READ_PRAGMAS:
            return f"PRAGMA {first} can't be replicated"
        return ""

    def _deny_read(self, table: str, column: str) -> str:
        if table.startswith("pragma_") and table.removeprefix("pragma_") not in STORED_PRAGMAS | SCHEMA_PRAGMAS:
            return f"{table} can't be replicated: {DEPENDS_ON_NODE}"
        is_root_page = column == "rootpage" and table.startswith(("sqlite_", INTERNAL_PREFIX))
        if is_root_page and not self._only_sqlite_reads_schema:
            return "rootpage can't be replicated: where a table lies in the file depends on the node"
        return ""

    def _is_exempt(self, action: int, first: str, second: str, database: str) -> bool:
        """Return whether the action is allowed although the lists of names deny it. Such an action is harmless, or
        SQLite performs it internally."""
        if self.rules.native_sql:
            if action == sqlite3.SQLITE_READ and self._is_table_of_user(first.lower()):
                return True
            if action == sqlite3.SQLITE_PRAGMA and first.lower() == DEFER_PRAGMA:
                return keyword_of(self._sql or "") == "PRAGMA"  # EXPLAIN would defer them too, unnoticed by the writer
            if first in ("pragma_quick_check", "quick_check") and keyword_of(self._sql or "") == "ALTER":
                return True  # ADD COLUMN checks the stored rows
        if action == sqlite3.SQLITE_PRAGMA:
            return first == "page_size" and not second and module_of(self._sql or "") in R_TREES
        if action == sqlite3.SQLITE_DROP_TEMP_TRIGGER:
            return self._only_sqlite_reads_schema and first.startswith(ID_TRIGGER)
        is_temporary = action == sqlite3.SQLITE_DELETE and database == "temp" and first.startswith("sqlite_temp_")
        return is_temporary and self._only_sqlite_reads_schema

    def _is_table_of_user(self, table: str) -> bool:
        """Return whether `table` refers to a user's table, although a built-in virtual table has the same name.

        If the statement qualifies the name with a schema, it does not count as the user's table.
        """
        if table not in self._schema.table_names or not (table in self._foreign_modules or table.startswith("pragma_")):
            return False
        return re.search(rf"\.\s*{re.escape(table)}\b", code_of(self._sql or ""), re.I) is None

    @property
    def _only_sqlite_reads_schema(self) -> bool:
        """Return whether the statement is an ALTER or DROP. Such a statement can't contain a query, so any read of
        the schema comes from SQLite itself."""
        return keyword_of(self._sql or "") in ("ALTER", "DROP")

    def _deny_unlisted(self, action: int, first: str, second: str, by: str) -> str:
        """Reason to deny an action under the rule bounded_sql; "" if there is none. Names are in lower case."""
        if self._only_sqlite_reads_schema:
            return ""
        if (
            action == sqlite3.SQLITE_FUNCTION
            and second not in DETERMINISTIC_FUNCTIONS
            and second not in REFUSED_FUNCTIONS
        ):
            return f"{second}() can't be replicated: it is none of the functions that are the same on every node"
        if action in (sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT):
            return "a statement can't begin or end a transaction: each call is one"
        if action == sqlite3.SQLITE_READ and first in self._foreign_modules:
            return f"{first} can't be replicated: {DEPENDS_ON_NODE}"
        if action == sqlite3.SQLITE_READ and first.startswith(INTERNAL_PREFIX) and first not in VIEWS:
            return RESERVED_NAMES
        if self.rules.rewritten_sql:
            if action == sqlite3.SQLITE_READ and first in LISTS_OF_TABLES and (by or first not in SCHEMA_TABLES):
                return f"{first} can only be read by a statement itself, and without arguments"
            return RESERVED_NAMES if action == sqlite3.SQLITE_PRAGMA and INTERNAL_PREFIX in second else ""
        if (action == sqlite3.SQLITE_READ and first in LISTS_OF_CONNECTION) or (
            action == sqlite3.SQLITE_PRAGMA and first == "table_list"
        ):
            return f"{first} can't be replicated: {DEPENDS_ON_NODE}"
        if action == sqlite3.SQLITE_UPDATE and second == "rowid" and first.startswith("sqlite_"):
            return OWN_IDS_ERROR
        return ""


class QueryAuthorizer:
    """Authorizer of a connection that answers queries: they read this database and don't change the process."""

    refusal = ""
    """Why the last denied statement was denied."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._foreign_modules = foreign_modules(connection)

    def __call__(self, action: int, first: str | None, second: str | None, database: str | None, by: str | None) -> int:
        reason = self._deny(action, (first or "").lower(), second and second.lower())
        if not reason:
            return sqlite3.SQLITE_OK
        self.refusal = reason
        return sqlite3.SQLITE_DENY

    def _deny(self, action: int, first: str, second: str | None) -> str:
        if action == sqlite3.SQLITE_READ:
            if first in self._foreign_modules:
                return f"{first} is not part of the database"
            return RESERVED_NAMES if first.startswith(INTERNAL_PREFIX) else ""
        if action == sqlite3.SQLITE_FUNCTION:
            if second not in DETERMINISTIC_FUNCTIONS and second not in QUERY_ONLY_FUNCTIONS:
                return f"queries can't call {second}(): it is not on the list of allowed functions"
        elif action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
            return "queries can't use ATTACH and DETACH: other files are not replicated"
        elif action == sqlite3.SQLITE_PRAGMA and first not in READ_PRAGMAS:
            is_allowed = first in QUERY_ONLY_PRAGMAS and second is None
            if not is_allowed:
                return f"queries can't use PRAGMA {first}: open a connection of your own with Database.connect"
        return ""
