"""Database: a replicated SQLite database with the interface of sqlite3 and sqlite_utils."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from geraft.app import AppHandle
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

    Each call that writes is one transaction. It blocks until a majority of the nodes has it on disk and the cluster has
    executed it, and returns its results. random(), 'now' and the like come from the log, so that all nodes store the
    same values. A failed statement raises the error of sqlite3 and changes nothing. A statement that can't have the
    same effect on all nodes raises geraft.Refused. Without a leader, or if the outcome is unknown, calls raise the same
    errors as RaftNode.apply().

    Reads see all writes that were acknowledged before they began, unless with_options says otherwise. Each node stores
    the database in a file, `path`, which any tool may read while it is written; connect() and sqlite_utils() open it.

    Objects can be used by any thread, greenlet and forked process. geraft.open and Database.over create them.

    Further restrictions of writes: A write can't read dbstat, rootpage, sqlite_temp_master, pragma_table_list, or
    built-in virtual tables other than json_each, json_tree and the allowed pragma functions. Virtual tables must use
    one of the modules fts3, fts4, fts5, fts5vocab, rtree, rtree_i32 and geopoly. A write can't set a rowid in
    sqlite_sequence or sqlite_stat1, and a trigger can't name sqlite_stat1. A write can't change a shadow table such as
    docs_data, or name one after ON, REFERENCES, TABLE or INTO. `_geraft` must not appear anywhere in the text of a
    statement: pass such a text as a parameter. randomblob() returns at most 1,000,000 bytes.

    Time: In a CHECK constraint, 'now' is the time of the log entry. In an index or a generated column, 'now' is an
    error. In a query, 'now' comes from the clock of the machine that answers. Text that is not UTF-8 raises
    OperationalError in two cases: if it is the argument of a time function, and if it is written together with 'now' to
    a row that has an index on a time function.

    Queries can't use ATTACH, VACUUM, transactions, a PRAGMA that is a setting, the table `_geraft`, or functions and
    virtual tables that reach beyond the database. They may call sqlite_version() and read dbstat. The table `_geraft`
    is hidden when a query reads sqlite_master or table_list directly. It is visible to writes, through views, in
    main.sqlite_master and dbstat, and on direct connections to the file. A function in a query occupies a read thread
    until it returns.

    Limits: One call may take 1,000 million steps of SQLite's virtual machine. It may return 128 MiB, or twice the size
    of the largest call so far, whichever is more. A LIKE or GLOB pattern may have 1,000 bytes. Creating an index on
    plain columns is exempt from the limit on how much one call may add to the database. SQLite may use three quarters
    of the memory of the machine or container, for all databases of the process; a query that needs more fails. Changed
    rows stay in memory until the call ends. A call that exceeds the limit on growth fails with "database or disk is
    full".

    Costs: A write that uses printf() or format() takes a second round of replication, during which no other write runs,
    so prefer `||`. A write to a virtual table is executed twice, because a trial run first measures its cost.

    On all nodes, SQLite runs each insert as if the table had a trigger. This has two effects. REPLACE ... SELECT also
    reads the rows that its own cascade deletes. An insert may miss a foreign key violation if it also supplies a parent
    key that existing rows lacked.

    To detect that their databases differ, nodes compare the results of statements and a changing sample of rows. This
    also works between different versions of SQLite. For a search index or an R-tree, nodes compare the content, and not
    the shadow tables in which SQLite stores it. Shadow tables and their rows in sqlite_stat1 may differ between nodes,
    so do not copy them into other tables. A node logs a warning if another node has a different version of SQLite. The
    results of writes do not depend on the version of Python.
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
        consistency: str = "linearizable",
        exactly_once: bool = False,
    ) -> Self:
        """Open the database of a cluster whose nodes run a DatabaseApp, through a RaftNode or a Client.

        path: the database file of the RaftNode, which connect() opens.

        The other arguments are the same as for with_options(). Closing the database does not close the node or client.
        This method sends no request. Raises ConfigError.
        """
        if path and not is_node(cluster):
            raise ConfigError("path is for a RaftNode: a client has no database file, and may read from any node")
        return cls(ClusterLink.to(cluster, cls, timeout_seconds, consistency, exactly_once), os.fspath(path))

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        consistency: str | None = None,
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
        """Execute one statement and return its rows, including those of RETURNING, its rowcount and lastrowid.

        A SELECT is answered as by query(), without a log entry.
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
        """Execute a script as one transaction. A BEGIN and COMMIT around its statements, as in a dump, are ignored.

        To import a database, pass the joined lines of sqlite3's iterdump(), or the output of the shell's .dump.

        Rows of a dump are inserted in an order that satisfies foreign keys. A dump can't contain virtual tables. A
        script that is not a dump can't turn foreign keys off. An error has a note with the line of the failed
        statement.

        Commands of the sqlite3 shell are rejected with their line number. After PRAGMA defer_foreign_keys = ON, foreign
        keys are checked at the end of the call, which reads the whole database twice.
        """
        statements = split_script(script)
        if statements[:1] != [DEFER_KEYS]:
            return self._write_script(script, statements)
        try:
            return self._write_script(script, statements[1:])  # feature level 2 can't defer keys, and few rows need it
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
        answer = self._link.apply(pack_statements(statements, LOCAL_SQLITE_VERSION if self.path else 0))
        return read_results(answer, name_of)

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
        """The node behind this object, for status, members and snapshots. Raises ConfigError for a client."""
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
