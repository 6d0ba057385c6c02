"""Database: a SQLite database that every node holds alike, for people who know sqlite3 and sqlite-utils."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from geraft.app import AppHandle
from geraft.errors import ArgumentRefused, ConfigError
from geraft.objects.link import Cluster, Link
from geraft.sql.result import Result
from geraft.sql.scripts import split_script
from geraft.sql.snapshots import connect
from geraft.sql.statements import (
    OWN_SQLITE,
    Parameters,
    Statement,
    check_statement,
    checked_statement,
    is_read,
    pack_statements,
    read_results,
)

if TYPE_CHECKING:
    import sqlite_utils

    from geraft.node.opened_node import OpenedNode
    from geraft.node.raft_node import RaftNode
    from geraft.sql.app import DatabaseApp


class Database(AppHandle):
    """A SQLite database that every node of a cluster holds alike.

        db = geraft.open("n1", geraft.sql.Database, id="n1", members={...})
        db.execute("create table dogs (id integer primary key, name text, born text default current_timestamp)")
        db.execute("insert into dogs (name) values (?)", ["Cleo"]).lastrowid
        db.query("select * from dogs")

    Each call that writes is a transaction. It blocks until a majority of the nodes has it on disk, and this cluster has
    done it; then its results are here. random(), 'now' and the like come from the log, so that all nodes store the
    same. A statement that fails raises the error of sqlite3 and changes nothing; what can't be the same on all nodes
    raises geraft.Refused. Raises as RaftNode.apply besides, when there is no leader or the outcome is unknown.

    Reads have all that was answered before they began, unless with_options says otherwise. Each node has the database
    in a file, `path`, which any tool may read while it is written: connect() and sqlite_utils() open it.

    Any thread, any greenlet, any process. geraft.open and Database.over make it.
    """

    def __init__(self, link: Link, path: str) -> None:
        self._link = link
        self.path = path
        """The file of the node here; "" if there is none, as for a Client."""

    @classmethod
    def make_app(cls) -> DatabaseApp:
        from geraft.sql.app import DatabaseApp

        return DatabaseApp()

    @classmethod
    def of_node(cls, node: OpenedNode) -> Self:
        from geraft.sql.app import FILE_NAME

        return cls(Link.to(node, cls, owned=True), os.path.join(os.path.dirname(node.lock_path), FILE_NAME))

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
        """The database of a cluster whose nodes run a DatabaseApp, reached through a RaftNode or a Client.

        path: the database file of that node, so that connect() can read it. The rest is as in with_options. What is
        given stays yours to close. Asks nobody yet. Raises ConfigError.
        """
        if path and not hasattr(cluster, "session"):
            raise ConfigError("path is the file of a node: a client is no node, and may ask another one")
        return cls(Link.to(cluster, cls, timeout_seconds, consistency, exactly_once), os.fspath(path))

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        consistency: str | None = None,
        exactly_once: bool | None = None,
        min_index: int | None = None,
        max_age_seconds: float | None = None,
    ) -> Self:
        """The same database, called in another way, as ReplicatedObject.with_options tells.

        So db.with_options(exactly_once=True).execute("insert ...") is repeated until its outcome is known, and done
        once; db.with_options(consistency="stale").query("select ...") is answered here, without asking a leader.
        """
        changed = self._link.changed(timeout_seconds, consistency, exactly_once, min_index, max_age_seconds)
        return type(self)(changed, self.path)

    # Writes

    def execute(self, sql: str, parameters: Parameters = ()) -> Result:
        """Do one statement. Gives its rows, RETURNING among them, rowcount and lastrowid.

        A SELECT is answered as by query(), without an entry in the log.
        """
        statement = checked_statement(sql, parameters)
        if is_read(sql):
            return self._read(statement)
        return self._write([statement])[0]

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> Result:
        """Do a statement once for each of the parameters, all or none of them. Gives their rowcount.

        All travel as one entry of the log, which may be as large as Config.message_bytes_max: give thousands of rows,
        not millions.
        """
        return self._write([checked_statement(sql, parameters, many=True)])[0]

    def executescript(self, script: str) -> list[Result]:
        """Do all statements of a script, or none. A BEGIN and COMMIT around them, as in a dump, is left out.

        The rows of a dump come in an order that foreign keys allow. It can't bring virtual tables.
        """
        return self.transaction(split_script(script))

    def transaction(self, statements: Iterable[str | tuple[str, Parameters]]) -> list[Result]:
        """Do several statements, all or none of them, and nothing else in between. Gives the result of each.

            db.transaction([
                ("update accounts set cents = cents - ? where name = ?", [500, "ann"]),
                ("update accounts set cents = cents + ? where name = ?", [500, "bob"]),
            ])

        A CHECK or a trigger with RAISE(ABORT, ...) makes it depend on what it finds.
        """
        if isinstance(statements, str):
            raise ArgumentRefused("statements must be a list of them: write [sql], or call executescript")
        checked = [checked_statement(one) if isinstance(one, str) else checked_statement(*one) for one in statements]
        return self._write(checked) if checked else []

    def _write(self, statements: list[Statement]) -> list[Result]:
        for one in statements:
            check_statement(one.sql)
        return read_results(self._link.apply(pack_statements(statements, OWN_SQLITE if self.path else 0)))

    # Reads

    def query(self, sql: str, parameters: Parameters = ()) -> list[dict[str, Any]]:
        """The rows of a SELECT, each as a dict, as sqlite_utils has them. It runs on a read-only connection."""
        return self._read(checked_statement(sql, parameters)).dicts()

    def _read(self, statement: Statement) -> Result:
        return read_results(self._link.read(pack_statements([statement])))[0]

    def catch_up(self) -> None:
        """Block until the file at `path` has all writes that were answered before. Raises as RaftNode.read."""
        self._link.catch_up()

    def connect(self, *, stale: bool = False) -> sqlite3.Connection:
        """A read-only connection to the file of the node here, which has all writes that were answered before.

        It sees later ones as they come; catch_up() waits for those answered by now. stale: take the file as it is, and
        ask nobody. A transaction that is left open keeps SQLite from using its WAL again, so end it soon. Raises
        ConfigError if there is no file here.
        """
        if not self.path:
            raise ConfigError("this database is reached through a client, which has no file: use query(), or pass path")
        if not stale:
            self.catch_up()
        return connect(self.path, "ro")

    def sqlite_utils(self, *, stale: bool = False) -> sqlite_utils.Database:
        """The same as a sqlite_utils.Database, to read from."""
        from sqlite_utils import Database as Utilities

        return Utilities(self.connect(stale=stale), execute_plugins=False)

    # The node

    @property
    def node(self) -> RaftNode | OpenedNode:
        """The node through which it is reached, for status, members, snapshots. Raises ConfigError for a client."""
        return self._link.node()

    def close(self) -> None:
        """End the node, if geraft.open started it for this object."""
        self._link.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
