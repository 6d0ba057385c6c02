"""Database: a replicated SQLite database with the interface of sqlite3 and sqlite_utils."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

from geraft.app import AppHandle
from geraft.calls.request_writes import record_write
from geraft.errors import ArgumentRefused, ConfigError, Refused
from geraft.objects.link import Cluster, ClusterLink, is_node
from geraft.sql.result import Result
from geraft.sql.scripts import DEFER_KEYS, line_of, split_script
from geraft.sql.snapshots import connect
from geraft.sql.statements import (
    LOCAL_SQLITE_VERSION,
    Parameters,
    Statement,
    check_replicable,
    is_read_only,
    make_statement,
    pack_statements,
    read_results,
)

if TYPE_CHECKING:
    import sqlite_utils

    from geraft.node.opened_node import OpenedNode
    from geraft.node.raft_node import RaftNode
    from geraft.sql.app import DatabaseApp


class Database(AppHandle):
    """A SQLite database that is replicated to every node of a cluster.

        db = geraft.open("n1", geraft.sql.Database, id="n1", members={...})
        db.execute("create table dogs (id integer primary key, name text, born text default current_timestamp)")
        db.execute("insert into dogs (name) values (?)", ["Cleo"]).lastrowid
        db.query("select * from dogs")

    Each call that writes is one transaction. The call returns its results once a majority of the nodes has the
    transaction on disk and the cluster has executed it. Values such as random() and 'now' are derived from the log, so
    that all nodes store the same values. A failed statement raises the error of sqlite3 and changes nothing. A
    statement that can't have the same effect on all nodes raises geraft.Refused. Without a leader, or if the outcome is
    unknown, calls raise the same errors as RaftNode.apply().

    Reads see all writes that were acknowledged before they began, unless you choose a weaker consistency in
    with_options(). Each node stores the database in the file at `path`. Any tool may read that file, even while the
    node writes to it. The methods connect() and sqlite_utils() open the file. If you delete the file while the node is
    stopped, the node rebuilds it at its next start.

    Get a Database object from geraft.open or Database.over. Any thread, greenlet or forked process can use the object.

    Statements that write have further restrictions. They can't read `dbstat`, the column `rootpage`, sqlite_temp_master
    or pragma_table_list. Of SQLite's built-in virtual tables, they can read only json_each, json_tree and the pragma
    functions that geraft allows. Virtual tables must use one of the modules fts3, fts4, fts5, fts5vocab, rtree,
    rtree_i32 and geopoly. A write can't set a rowid in sqlite_sequence or sqlite_stat1, and a trigger can't refer to
    sqlite_stat1. SQLite keeps the content of a virtual table in shadow tables, such as docs_data for the table `docs`.
    A write can't change a shadow table, or use its name after ON, REFERENCES, TABLE or INTO. The SQL text must not
    contain `_geraft` anywhere. If a value contains that word, pass the value as a parameter. randomblob() returns at
    most 1,000,000 bytes.

    The meaning of SQLite's time value 'now' depends on where you use it. In a CHECK constraint, 'now' is the time of
    the log entry. In an index or a generated column, 'now' is an error. In a query, 'now' comes from the clock of the
    machine that answers. A time function raises OperationalError if its argument is text that is not valid UTF-8. If a
    table has an index on a time function, writing both such text and 'now' to one row raises the same error.

    Queries can't use ATTACH, VACUUM, transactions, or a PRAGMA that is a setting. They also can't use functions or
    virtual tables that access anything outside the database. They may call sqlite_version() and read `dbstat`. An SQL
    function in a query occupies one of the node's threads for reads until the function returns.

    Queries can't use geraft's internal table `_geraft`. A query that reads sqlite_master or table_list directly does
    not see that table listed. The table is still listed if a write or a view reads the schema. It also appears in
    main.sqlite_master, in `dbstat`, and on direct connections to the database file.

    Limits: One call may take 1,000 million steps of SQLite's virtual machine. Its results are limited to 128 MiB. If a
    call has ever sent more than half that amount, the limit is twice the size of the largest such call. A LIKE or GLOB
    pattern may have 1,000 bytes. SQLite may use three quarters of the memory of the machine or container, in total for
    all databases of the process. A query that needs more memory fails.

    The amount of data that one call may add to the database is limited, because changed rows stay in memory until the
    call ends. A call that exceeds this limit fails with "database or disk is full". The limit does not apply to
    creating an index on plain columns.

    SQLite can't be interrupted inside a single SQL function, and instr(), replace() or trim() may run for hours on
    values of several megabytes. If such a write uses a value of more than 1 MiB, the cluster refuses the write after 50
    seconds. The function keeps running, however, so restart the node that ran it. If the write uses only smaller
    values, every node runs it, and is delayed by it.

    Costs: A write that uses printf() or format() needs an extra round trip between the nodes, during which no other
    write runs. So prefer the operator `||` for building strings. A write to a virtual table is executed twice, because
    a trial run first measures its cost.

    On all nodes, SQLite runs each insert as if the table had a trigger, which changes the result in two cases. First,
    the SELECT of a REPLACE ... SELECT also sees rows that the same statement deletes through a cascading foreign key.
    The second case arises when existing rows refer to a missing parent row. If an insert adds that parent row, SQLite
    may overlook a new foreign key violation in the same insert.

    To detect whether their databases differ, nodes compare the results of statements and a changing sample of rows.
    This also works between different versions of SQLite. For a search index or an R-tree, nodes compare the content,
    and not the shadow tables in which SQLite stores it. Shadow tables and their rows in sqlite_stat1 may differ between
    nodes, so do not copy them into other tables. A node logs a warning if another node has a different version of
    SQLite. The results of writes do not depend on the version of Python.
    """

    def __init__(self, link: ClusterLink, path: str) -> None:
        self._link = link
        self.path = path
        """Database file of the node in this process; "" if there is none, as with a Client."""

    @classmethod
    def make_app(cls) -> DatabaseApp:
        from geraft.sql.app import DatabaseApp

        return DatabaseApp()

    @classmethod
    def of_node(cls, node: OpenedNode) -> Self:
        from geraft.sql.app import FILE_NAME

        return cls(ClusterLink.to(node, cls, owned=True), os.path.join(os.path.dirname(node.lock_path), FILE_NAME))

    @classmethod
    def over(
        cls,
        cluster: Cluster,
        *,
        path: str | os.PathLike[str] = "",
        timeout_seconds: float | None = None,
        consistency: Literal["linearizable", "lease", "stale"] = "linearizable",
        exactly_once: bool = False,
    ) -> Self:
        """Open a cluster's database through a RaftNode or a Client. The nodes must run DatabaseApp as their state
        machine.

        path: the database file of the RaftNode, which connect() opens.

        The other arguments are the same as for with_options(). Closing the database does not close the node or client.
        This method does not contact the cluster. Raises ConfigError for invalid arguments, such as a `path` together
        with a client.
        """
        if path and not is_node(cluster):
            raise ConfigError("path is for a RaftNode: a client has no database file, and may read from any node")
        return cls(ClusterLink.to(cluster, cls, timeout_seconds, consistency, exactly_once), os.fspath(path))

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        consistency: Literal["linearizable", "lease", "stale"] | None = None,
        exactly_once: bool | None = None,
        min_index: int | None = None,
        max_age_seconds: float | None = None,
    ) -> Self:
        """Return the same database with other options, see ReplicatedObject.with_options.

        db.with_options(exactly_once=True).execute("insert ...") retries until the outcome is known and takes effect
        once. db.with_options(consistency="stale").query("select ...") is answered by this node without asking the
        leader.
        """
        changed = self._link.changed(timeout_seconds, consistency, exactly_once, min_index, max_age_seconds)
        return type(self)(changed, self.path)

    # Writes

    def execute(self, sql: str, parameters: Parameters = ()) -> Result:
        """Execute one statement. The result has `rowcount`, `lastrowid` and the rows, including the rows of a RETURNING
        clause.

        A SELECT runs in the same way as in query(), and adds no entry to the log.
        """
        statement = make_statement(sql, parameters)
        if is_read_only(statement.sql):
            return self._read(statement)
        return self._write([statement])[0]

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> Result:
        """Execute a statement once for each item of `parameters`, in one transaction. The result has the total
        rowcount.

        The whole call is one log entry, whose size is limited by Config.message_bytes_max: pass thousands of rows, not
        millions.
        """
        return self._write([make_statement(sql, parameters, many=True)])[0]

    def executescript(self, script: str) -> list[Result]:
        """Execute a script as one transaction. If the script is enclosed in BEGIN and COMMIT, as an SQL dump is, these
        two statements are ignored.

        To import a database, pass the joined lines of sqlite3's iterdump(), or the output of `.dump` in the sqlite3
        shell.

        Rows of a dump are inserted in an order that satisfies foreign keys. A dump can't contain virtual tables. A
        script that is not a dump can't turn foreign keys off. If a statement fails, a note on the exception gives its
        line number.

        If the script contains a command of the sqlite3 shell, the call raises an error with the line number. After
        `PRAGMA defer_foreign_keys = ON`, foreign keys are checked at the end of the call. Such a call reads the whole
        database twice.
        """
        statements = split_script(script)
        if statements[:1] != [DEFER_KEYS]:
            return self._write_script(script, statements)
        try:
            return self._write_script(script, statements[1:])  # deferring is slow, and few scripts need it
        except sqlite3.IntegrityError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_CONSTRAINT_FOREIGNKEY:
                raise
            return self._write_script(script, statements)[1:]

    def _write_script(self, script: str, statements: list[str]) -> list[Result]:
        def name_of(place: int) -> str:
            line = line_of(script, statements, place - 1)
            return f"the statement on line {line} of the script" if line else "a statement of the script"

        return self._write([make_statement(one) for one in statements], name_of) if statements else []

    def transaction(self, statements: Iterable[str | tuple[str, Parameters]]) -> list[Result]:
        """Execute several statements as one transaction, all or none of them, and return the result of each.

            db.transaction([
                ("update accounts set cents = cents - ? where name = ?", [500, "ann"]),
                ("update accounts set cents = cents + ? where name = ?", [500, "bob"]),
            ])

        To make the transaction conditional on the data, use a CHECK constraint or a trigger with RAISE(ABORT, ...).
        """
        if isinstance(statements, str):
            raise ArgumentRefused("statements must be a list: write [sql], or call executescript")
        checked = [make_statement(one) if isinstance(one, str) else make_statement(*one) for one in statements]
        return self._write(checked) if checked else []

    def _write(self, statements: list[Statement], name_of: Callable[[int], str] | None = None) -> list[Result]:
        for place, one in enumerate(statements, 1):
            try:
                check_replicable(one.sql)
            except Refused as error:
                if name_of is not None:
                    error.add_note(f"{name_of(place)} was refused, and nothing of the script was executed")
                raise
        command = pack_statements(statements, LOCAL_SQLITE_VERSION if self.path else 0)
        return record_write(lambda: read_results(self._link.apply(command), name_of), refusals=(sqlite3.Error,))

    # Reads

    def query(self, sql: str, parameters: Parameters = ()) -> list[dict[str, Any]]:
        """Return the rows of a SELECT as dicts, as sqlite_utils does. The query runs on a read-only connection."""
        return self._read(make_statement(sql, parameters)).dicts()

    def _read(self, statement: Statement) -> Result:
        return read_results(self._link.read(pack_statements([statement])))[0]

    def catch_up(self) -> None:
        """Block until the file at `path` has all acknowledged writes. Raises the errors of RaftNode.read."""
        self._link.catch_up()

    def connect(self, *, stale: bool = False) -> sqlite3.Connection:
        """Open a read-only connection to the database file of the node in this process.

        The connection sees all writes that were acknowledged before this call, and sees later writes once the node has
        executed them. catch_up() waits for the writes acknowledged so far.

        stale: whether to open the file as it is, without waiting for earlier writes.

        End transactions soon, because SQLite can't reuse the space of its WAL while a transaction is open. The process
        logs a warning once the WAL reaches 256 MB. Raises ConfigError if this process has no database file.
        """
        if not self.path:
            raise ConfigError("this database is reached through a client, which has no file: use query(), or pass path")
        if not stale:
            self.catch_up()
        return connect(self.path, "ro")

    def sqlite_utils(self, *, stale: bool = False) -> sqlite_utils.Database:
        """Open a connection as connect() does, and return it as a sqlite_utils.Database for reading."""
        from sqlite_utils import Database as Utilities

        return Utilities(self.connect(stale=stale), execute_plugins=False)

    # The node

    @property
    def node(self) -> RaftNode | OpenedNode:
        """The node that this object uses. Its methods report the status, and manage members and snapshots. Raises
        ConfigError if the database was opened through a client.
        """
        return self._link.node()

    def close(self) -> None:
        """Stop the node if geraft.open started it for this object."""
        self._link.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
