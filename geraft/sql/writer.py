"""StatementWriter: executes the statements of the log on one connection, many log entries in one transaction."""

from __future__ import annotations

import contextlib
import sqlite3
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import NamedTuple
from zlib import crc32

from geraft.app import LogTime
from geraft.common.level_rules import RULES, Rules
from geraft.common.logs import Logger
from geraft.errors import ArgumentRefused, Refused
from geraft.replicated.costly_commands import Exhausted, LeaderFirst
from geraft.replicated.unknown_commands import UnknownCommandGuard
from geraft.sql import counters, limits
from geraft.sql.authorizers import WriteAuthorizer
from geraft.sql.functions import DeterministicFunctions
from geraft.sql.level_2 import LinearTextFunctions, hide_internal_table, rewrite_schema_names, show_internal_table
from geraft.sql.light_calls import (
    ATTEMPT_SECONDS,
    CHECKS,
    CONFIRMED_PART,
    LEADER_MARGIN,
    LIGHT_BUDGETS,
    LIGHT_KEYWORDS,
    NATIVE_BUDGETS,
    REFUSED_ANSWER,
    Budget,
    CostlyCall,
    Deadline,
    OverBudget,
    Program,
    TrialEnded,
    deadline,
)
from geraft.sql.limits import GrowthLimit, creates_column_index
from geraft.sql.queries import fetch_result, packed_size
from geraft.sql.result import Result
from geraft.sql.schema_rules import ID_MAX, LARGEST_ID_ERROR, SchemaRules
from geraft.sql.statements import (
    DEFER_PRAGMA,
    INTERNAL_PREFIX,
    LOCAL_SQLITE_VERSION,
    MalformedStatements,
    Statement,
    check_replicable,
    for_any_python,
    pack_error,
    pack_results,
    pragma_of,
    pragma_refusal,
    unpack_statements,
)
from geraft.sql.stored_times import has_index_on_now

log = Logger(__name__)

FIRST_RULES = RULES[1]
"""The rules of a log up to its first entry that raises the feature level."""

READ_SCHEMA = "SELECT 1 FROM main.sqlite_master LIMIT 0"
"""Makes SQLite read the schema into its memory, if it is not there."""

STEPS_PER_CHECK = 1_000_000
"""Steps of SQLite's virtual machine between two calls of the progress handler."""
STEPS_PER_CHECK_MIN = 1000
"""Minimum number of steps of SQLite's virtual machine between two calls of the progress handler.

A call with many statements uses a short interval, because SQLite does not count the incomplete interval at the end of
each statement.
"""
CHECKS_MAX = 1000
"""Maximum number of calls of the progress handler during one call.

A call that takes CHECKS_MAX * STEPS_PER_CHECK steps (about a minute) is refused on every node. Otherwise an endless
statement in the log would block all nodes permanently, even after a restart. In logs of feature level 1, the limit
applies to each statement of a call.
"""

NODE_ERRORS = frozenset(
    {
        *(sqlite3.SQLITE_PERM, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_NOMEM),
        *(sqlite3.SQLITE_READONLY, sqlite3.SQLITE_INTERRUPT, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CORRUPT),
        *(sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_NOTADB),
    }
)
"""SQLite errors caused by this machine and not by the statement. The node retries the entry.

SQLITE_FULL is not listed. It can mean a full disk, or a table that has run out of rowids. During a statement it always
means the latter, because nothing is written to the disk before the commit. Running out of rowids happens on all nodes
alike.
"""


class Entry(NamedTuple):
    """A log entry with statements. rules: the rules of the feature level at which the log holds it."""

    request: bytes
    entry_index: int
    time: LogTime
    rules: Rules


class _NearLimit(Exception):
    """A coarse count of steps or growth came close to the limit, so the call must run again with an exact count."""


class StatementWriter:
    """Executes log entries in one open transaction until the next commit. Only one thread may use it at a time.

    Each entry is a savepoint, so a failed entry is rolled back alone. If SQLite rolls back the whole transaction, for a
    full disk or by the conflict clause ROLLBACK, the earlier entries are executed again.
    """

    def __init__(self, connection: sqlite3.Connection, path: str, connect: Callable[[], sqlite3.Connection]) -> None:
        """Take ownership of the connection, which is open on the database at `path`.

        connect: a function that opens another connection with the same settings.
        """
        self._path = path
        self._connect = connect
        self._functions = DeterministicFunctions()
        self.rules = FIRST_RULES
        """The rules that apply to the next entries."""
        self.longest_call_bytes = 0
        self._budget: Budget | None = None  # the budget of the running call, if it has to be light
        self._deadline: Deadline | None = None  # the deadline of the running attempt
        self._uses_virtual_table = False  # whether the running call has used one
        self._defers_keys = False  # whether the running call has deferred foreign keys
        self._missing_keys: Counter[tuple[object, ...]] = (
            Counter()
        )  # violations of foreign keys before it deferred them
        self._reads_counters = False  # whether the running call may read last_insert_rowid() or changes()
        self._uncommitted: list[Entry] = []  # to execute again if the transaction is lost
        self._checks = 0  # by the progress handler in the running call; without bounded_sql, in the running statement
        self._counts_exactly = False
        self._exact_runs = count()
        self.unknown_commands = UnknownCommandGuard(log)
        self._other_sqlite_version = 0  # the first differing version that another node has reported
        self.results_checksum: int | None = None
        """Checksum of all results since the last state hash; None until the first state hash is computed."""
        try:
            self._take_over(connection)
            self._begin_transaction()
        except BaseException:
            self._functions.close()
            raise

    def _take_over(self, connection: sqlite3.Connection) -> None:
        """Configure a new connection for FIRST_RULES, and write with it from now on."""
        self.connection = connection
        self._cursor = connection.cursor()
        """A cursor for the node's internal statements. It is reused because creating a cursor takes longer than
        running such a statement."""
        self._schema_rules = SchemaRules(connection, self._functions)
        self._authorizer = WriteAuthorizer(connection, self._schema_rules, FIRST_RULES)
        self._growth = GrowthLimit(connection)
        self._configured_rules: Rules | None = FIRST_RULES  # None if unknown
        self._has_text_functions = False  # the replacements of level_2.py
        self._value_bytes_max = 0
        """The present size limit of values on the connection; 0 if SQLite's default applies."""
        self._data_version = 0  # changes when another connection writes
        self._checks_max = CHECKS_MAX
        self._steps_per_check = STEPS_PER_CHECK
        self._steps_set_for: tuple[int, Budget | None, bool] = 1, None, False
        connection.execute(f"CREATE TABLE temp.{counters.SCRATCH_TABLE} (id INTEGER PRIMARY KEY)")
        self._functions.install(connection)
        connection.set_authorizer(self._authorizer)
        connection.set_progress_handler(self._check_steps, STEPS_PER_CHECK)

    def _begin_entry(self, request: bytes, entry_index: int, time: LogTime) -> Entry:
        if self._has_text_functions and not self.rules.rewritten_sql:
            # Only a new connection has the built-in functions again.
            old, connection = self.connection, self._connect()
            self._schema_rules.close()
            self._take_over(connection)
            old.close()
        self.ensure_transaction()
        return Entry(request, entry_index, time, self.rules)

    @property
    def longest_call_bytes(self) -> int:
        """Size of the longest call under the rule bounded_sql, the same on every node."""
        return self._longest_call_bytes

    @longest_call_bytes.setter
    def longest_call_bytes(self, size_bytes: int) -> None:
        self._longest_call_bytes = size_bytes
        self._full_value_bytes = limits.value_limit_bytes(size_bytes)

    def execute(self, request: bytes, entry_index: int, time: LogTime) -> bytes:
        """Execute the statements of one log entry and return their packed results, or the packed error.

        Raises errors that the statements did not cause, such as a full disk. Then the entry has had no effect and may
        be executed again.
        """
        entry = self._begin_entry(request, entry_index, time)
        return self._record(entry, *self._apply(entry))

    def execute_light(self, request: bytes, entry_index: int, time: LogTime, leader: LeaderFirst) -> bytes:
        """Execute the statements like execute(), but only within the budgets for light calls (light_calls.py).

        Raises CostlyCall if the statements exceed these budgets. Used under the rule bounded_sql.
        """
        entry = self._begin_entry(request, entry_index, time)
        as_leader = leader if leader.leads else None
        for budget in LIGHT_BUDGETS if entry.rules.rewritten_sql else LIGHT_BUDGETS[:NATIVE_BUDGETS]:
            try:
                return self._record(entry, *self._apply(entry, budget, as_leader))
            except OverBudget as over:
                if over.takes_many_steps:
                    break  # the budgets for longer values have fewer steps
                self.ensure_transaction()  # SQLite rolls it back after some errors
            except TrialEnded:
                # Logs of level 2 may hold a verdict on this call, because 0.2.0 counted more steps for virtual tables.
                needs_verdict = entry.rules.rewritten_sql or self._is_near_budget
                self.ensure_transaction()
                return self._record(entry, *self._apply(entry, None, as_leader if needs_verdict else None))
        raise CostlyCall(as_leader is not None)

    def attempt(self, request: bytes, entry_index: int, time: LogTime, leader: LeaderFirst) -> bytes:
        """Execute a costly call on the leader, before the other nodes do.

        This works like execute(), but the effect is kept only after the log has accepted the call. Raises Exhausted if
        the statements take more than ATTEMPT_SECONDS or too much memory.
        """
        entry = self._begin_entry(request, entry_index, time)
        with deadline(self.connection, ATTEMPT_SECONDS, lambda: leader.propose_refusal(entry_index)) as self._deadline:
            try:
                applied = self._apply(entry, None, leader)
            except MemoryError as error:
                raise Exhausted("it needs more memory than this node has") from error
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_INTERRUPT or not self._deadline.has_passed:
                    raise
                raise Exhausted(f"it takes more than {ATTEMPT_SECONDS:.0f} s") from error
            finally:
                self._deadline = None
        return self._record(entry, *applied)

    def _record(self, entry: Entry, answer: bytes, changed: bool) -> bytes:
        """Keep an executed entry until the next commit, and return its answer."""
        if changed:
            self._uncommitted.append(entry)
            if self.results_checksum is not None:
                self.results_checksum = crc32(answer, self.results_checksum)
        return answer

    def commit(self) -> None:
        """Commit the transaction and begin the next one. If the commit fails, ensure_transaction() executes the
        transaction's entries again."""
        self.connection.execute("COMMIT")
        self._uncommitted.clear()
        with contextlib.suppress(sqlite3.OperationalError):  # the next write tries again and raises
            self._begin_transaction()

    def discard(self) -> None:
        """Roll back all entries since the last commit and lift all limits."""
        self.results_checksum = None
        self._roll_back()
        self._uncommitted.clear()
        self._schema_rules.disable()
        self._growth.lift()
        self.lift_value_limit()

    def note_new_content(self) -> None:
        """Note that a snapshot replaces the database. That uses further connections, which are no other program."""
        self._data_version = 0

    def close(self) -> None:
        self.discard()
        self.connection.close()
        self._schema_rules.close()
        self._functions.close()

    def ensure_transaction(self) -> None:
        """Begin a transaction if none is open, and execute the entries since the last commit again."""
        if self.connection.in_transaction:
            return
        self._configured_rules = None  # the rollback has undone the configuration since the last commit
        self._begin_transaction()
        try:
            for entry in self._uncommitted:
                self._apply_exactly(entry)  # coarse counting could raise _NearLimit and start all of this again
        except BaseException:
            self._roll_back()
            raise

    def _begin_transaction(self) -> None:
        """Begin a transaction that locks the database at once, so that no other program can write to it.

        Such a write would exist on this node only, and replicated statements would then have other results here.
        """
        connection = self.connection
        connection.execute("BEGIN IMMEDIATE")
        (version,) = connection.execute("PRAGMA data_version").fetchone()
        if version != self._data_version:
            if self._data_version:
                log.error(
                    "%s was written to by another program, so it differs from the databases of the other nodes. Stop"
                    " this node, remove the file and start the node: it creates the file again",
                    self._path,
                )
            self._data_version = version

    def lift_value_limit(self) -> None:
        """Let the node's own statements read and store values of any size that SQLite allows."""
        if self._value_bytes_max:
            self._value_bytes_max = 0
            limits.lift_limits(self.connection)

    def lift_growth_limit(self) -> bool:
        """Let the node's own records grow without a limit. Return whether a limit was in force."""
        return self._growth.lift()

    def _roll_back(self) -> None:
        self._configured_rules = None
        with contextlib.suppress(sqlite3.Error):
            self.connection.rollback()

    def _apply(
        self, entry: Entry, budget: Budget | None = None, leader: LeaderFirst | None = None
    ) -> tuple[bytes, bool]:
        """Execute an entry; return its packed answer and whether it had an effect. Errors that are local to this
        node are raised.

        budget: the limits for a light call. If the entry exceeds them, OverBudget is raised.
        leader: the object through which the leader logs its verdict on the entry; None on other nodes.
        """
        request, index, time, rules = entry
        try:
            sqlite, statements = unpack_statements(request)
        except MalformedStatements as error:
            self.unknown_commands.report(
                f"it is no SQL: {error}",
                "If the directory belongs to another app, stop this node and open the directory with that app",
                knows_any=self.has_user_tables,
            )
            return pack_error(Refused(str(error))), False
        if sqlite != LOCAL_SQLITE_VERSION and sqlite and not self._other_sqlite_version:
            self._report_other_version(sqlite)
        if rules is not self._configured_rules:
            self._configure(rules)
        self._functions.begin(index, time, rules)
        self._budget = budget
        if not rules.bounded_sql:
            return self._run_all(entry, statements)
        if self._schema_rules.is_outdated:
            self.lift_value_limit()  # the schema may have long texts
            self._schema_rules.begin()
            self.connection.execute(READ_SCHEMA)
        else:
            self._schema_rules.begin()
        growth, pages_max = self._growth, 0
        if len(statements) == 1 and creates_column_index(statements[0].sql):
            growth.lift()
        else:
            if not self._counts_exactly:
                growth.begin()
            if self._counts_exactly or growth.needs_exact_limit:
                pages_max = growth.begin_exactly()
        self._checks = 0
        self._limit_steps(len(statements), budget, leader is not None)
        if len(request) > self._longest_call_bytes:
            self.longest_call_bytes = len(request)
        if budget is not None:
            value_bytes = budget.value_bytes
        else:
            value_bytes = self._full_value_bytes if rules.rewritten_sql else limits.SQLITE_VALUE_BYTES_MAX
        if self._value_bytes_max != value_bytes:
            self._value_bytes_max = value_bytes
            limits.apply_limits(self.connection, value_bytes)
        return self._run_all(entry, statements, pages_max, leader)

    def _run_all(
        self, entry: Entry, statements: list[Statement], pages_max: int = 0, leader: LeaderFirst | None = None
    ) -> tuple[bytes, bool]:
        """Execute all statements or none. Return the packed answer, and whether the statements had an effect.

        pages_max: the exact growth limit from GrowthLimit.begin_exactly(), or 0 if the coarse limit applies.
        """
        execute = self._cursor.execute
        execute("SAVEPOINT entry")
        results: list[Result] = []
        self._uses_virtual_table = False
        self._reads_counters = self._schema_rules.reads_counters or any(
            counters.may_read(one.sql) for one in statements
        )
        try:
            execute(counters.RESET_LAST_ID)
            bytes_left = self._full_value_bytes if entry.rules.bounded_sql else None
            for statement in statements:
                result = self._run(statement, bytes_left)
                if bytes_left is not None and result.rows:
                    bytes_left -= packed_size(result.rows)
                results.append(result)
            if self._uses_virtual_table:
                if self._budget is not None:
                    raise TrialEnded
                self._flush_virtual_tables()
            if self._defers_keys:
                self._check_deferred_keys()
            if pages_max and not self._growth.is_within(pages_max):
                raise _database_full()
            answer = pack_results(results)
            if leader is not None and not self._is_accepted(leader, entry.entry_index):
                self._undo_entry()
                return REFUSED_ANSWER, False
            execute("RELEASE entry")
        except _NearLimit:
            self._undo_entry()
            return self._apply_exactly(entry, self._budget, leader)
        except BaseException as error:
            self._undo_entry()
            failed = _answer_to(error, len(results) + 1 if 1 < len(statements) > len(results) else 0)
            if failed is None:
                raise
            if self._uses_virtual_table and self._budget is not None:
                raise TrialEnded from error
            if leader is not None and not self._is_accepted(leader, entry.entry_index):
                return REFUSED_ANSWER, False
            return failed, False
        return answer, True

    def _flush_virtual_tables(self) -> None:
        """Make search indexes write their buffered changes, so that these do not count towards the limits of the next
        call.
        """
        self._cursor.execute("SAVEPOINT flush")
        self._cursor.execute("RELEASE flush")

    def _read_program(self, statement: Statement, keyword: str) -> Program:
        """Return the features that the statement uses, without affecting the counters or the count of steps."""
        checks, cursor = self._checks, self._cursor
        before = counters.read(cursor) if self._reads_counters else None
        if before is not None and self._uses_virtual_table and self._authorizer.rules.native_sql:
            self._flush_virtual_tables()  # the id triggers would cause it in the statement, resetting the counters
        self._authorizer.begin(statement.sql)
        try:
            sql = rewrite_schema_names(statement.sql) if self._authorizer.rules.rewritten_sql else statement.sql
            program = self._schema_rules.program_of(sql, keyword, statement.parameters, statement.many)
        finally:
            self._authorizer.begin(None)
        if before is not None:
            counters.restore(cursor, *before)
        self._checks = checks
        return program

    def _check_deferred_keys(self) -> None:
        """Check all deferred foreign keys now. SQLite itself would check them only at the commit, and one commit
        covers several calls."""
        self._end_deferral()
        if self._find_missing_keys() - self._missing_keys:
            error = sqlite3.IntegrityError("FOREIGN KEY constraint failed")
            error.sqlite_errorcode = sqlite3.SQLITE_CONSTRAINT_FOREIGNKEY
            error.sqlite_errorname = "SQLITE_CONSTRAINT_FOREIGNKEY"
            raise error

    def _find_missing_keys(self) -> Counter[tuple[object, ...]]:
        """Return the table, rowid and parent table of each row that violates a foreign key."""
        with contextlib.closing(self.connection.execute("PRAGMA main.foreign_key_check")) as violations:
            return Counter(row[:3] for row in violations)

    def _end_deferral(self) -> None:
        self._defers_keys = False
        self.connection.execute(f"PRAGMA {DEFER_PRAGMA} = OFF")  # also resets SQLite's count of missing keys

    @property
    def _is_near_budget(self) -> bool:
        """Whether the call has taken so many steps that other nodes may classify it as costly. Used only on the
        leader."""
        return self._checks * CONFIRMED_PART * LEADER_MARGIN >= self._checks_max

    def _is_accepted(self, leader: LeaderFirst, index: int) -> bool:
        """Return whether the entry is accepted. Used only on the leader.

        If other nodes may classify the entry as costly, this first appends the leader's verdict on it to the log.
        """
        if self._budget is not None and not self._is_near_budget:
            return True
        if self._deadline is not None:
            self._deadline.lift()
        return leader.accept(index)

    def _configure(self, rules: Rules) -> None:
        """Configure the connection for the rules of a feature level."""
        connection = self.connection
        self.lift_value_limit()
        self._flush_virtual_tables()
        if rules.rewritten_sql:
            hide_internal_table(connection)
        else:
            show_internal_table(connection)
        # Entries that are executed again after the level has risen have succeeded, and so don't need these functions.
        if rules.rewritten_sql and self.rules.rewritten_sql and not self._has_text_functions:
            self._has_text_functions = True
            LinearTextFunctions(connection, self._functions.built_in)
        if rules.bounded_sql:
            self._schema_rules.enable(rules)
        else:
            self._schema_rules.disable()
            self._growth.lift()
            self._limit_steps(1, None, False)
        self._authorizer.rules = rules
        connection.set_authorizer(self._authorizer)  # discards prepared statements, which were authorized before
        self._configured_rules = rules

    def _limit_steps(self, statements: int, budget: Budget | None, is_leader: bool) -> None:
        """Set the interval of SQLite's progress handler, and the maximum number of its calls.

        statements: the number of statements in the call.
        """
        wanted = statements, budget, is_leader
        if wanted == self._steps_set_for:
            return
        self._steps_set_for = wanted
        if budget is None:
            steps_max = STEPS_PER_CHECK * CHECKS_MAX
            steps = min(STEPS_PER_CHECK, max(STEPS_PER_CHECK_MIN, steps_max // max(statements, 1)))
        else:
            steps_max = budget.steps * (LEADER_MARGIN if is_leader else 1)
            steps = max(budget.steps // (CHECKS * max(statements, 1)), 1)
        self._checks_max = steps_max // steps
        if steps != self._steps_per_check:
            self._steps_per_check = steps
            self.connection.set_progress_handler(self._check_steps, steps)

    @property
    def has_user_tables(self) -> bool:
        """Whether the database holds anything besides the node's internal table."""
        named = "SELECT 1 FROM sqlite_schema WHERE tbl_name != ? AND name NOT LIKE 'sqlite_%' LIMIT 1"
        return self.connection.execute(named, (INTERNAL_PREFIX,)).fetchone() is not None

    def _report_other_version(self, sqlite: int) -> None:
        self._other_sqlite_version = sqlite
        other, own = (f"{number // 1_000_000}.{number // 1000 % 1000}" for number in (sqlite, LOCAL_SQLITE_VERSION))
        log.warning(
            "%s: another node has SQLite %s, and this node has %s. Install the same version on all nodes: statements"
            " may have other results in another version",
            self._path,
            other,
            own,
        )

    def _run(self, statement: Statement, result_bytes_max: int | None) -> Result:
        keyword = check_replicable(statement.sql)
        sql, parameters, many = statement = for_any_python(statement)
        authorizer, functions, connection = self._authorizer, self._functions, self.connection
        rules = authorizer.rules
        if keyword == "PRAGMA" and pragma_of(sql)[0] == DEFER_PRAGMA:
            if not rules.native_sql:
                raise pragma_refusal(DEFER_PRAGMA)
            if not self._defers_keys:
                self._missing_keys = self._find_missing_keys()
            self._defers_keys = True
        if self._budget is not None and keyword not in LIGHT_KEYWORDS:
            raise CostlyCall(is_certain=True)
        if rules.bounded_sql:
            self._schema_rules.check(sql, keyword)
            program = self._read_program(statement, keyword)
            if program.uses_printf and self._budget is not None:
                raise CostlyCall(is_certain=True)
            self._uses_virtual_table |= program.uses_virtual_table
        else:
            self._checks = 0
        functions.begin_statement()
        authorizer.begin(sql)
        if rules.rewritten_sql:
            sql = rewrite_schema_names(sql)
        try:
            # A new text is prepared again, which resets SQLite's step counter. The comment stands in front, as SQLite
            # may store a comment after a definition.
            text = f"-- {next(self._exact_runs)}\n{sql}" if self._counts_exactly else sql
            cursor = (connection.executemany if many else connection.execute)(text, parameters)
            result = fetch_result(cursor, result_bytes_max)
        except sqlite3.Error as error:
            if self._checks >= self._checks_allowed:
                if self._budget is not None:
                    raise OverBudget(takes_many_steps=True) from error
                if not self._counts_exactly:
                    raise _NearLimit from error
                raise Refused(
                    f"it takes more than {CHECKS_MAX * STEPS_PER_CHECK:,} steps: do it in parts, if it ends at all"
                ) from error
            if functions.error is not None and not authorizer.refusal:
                raise functions.error from error
            if refusal := authorizer.refusal or self._exceeded_limit(error) or self._describe_outdated_index(error):
                raise Refused(refusal) from error
            raise
        finally:
            authorizer.begin(None)
        if keyword == "ANALYZE":
            self._delete_internal_statistics()
        if rules.bounded_sql and (
            keyword not in LIGHT_KEYWORDS or authorizer.creates_tables or program.uses_virtual_table
        ):
            checks = self._checks
            self._schema_rules.check_result(sql, keyword, program, creates_tables=authorizer.creates_tables)
            authorizer.creates_tables = False
            self._checks = checks  # steps of the node's own statements do not count
        if result.lastrowid == ID_MAX:
            raise Refused(LARGEST_ID_ERROR)
        return result

    def _describe_outdated_index(self, error: sqlite3.Error) -> str:
        """Describe an error caused by an index that stored values of 'now' before feature level 3; "" for other
        errors.

        Such an error occurs on all nodes. It must become the entry's result, because retrying the entry would block the
        cluster permanently.
        """
        code = getattr(error, "sqlite_errorcode", None)
        if code == sqlite3.SQLITE_CORRUPT:  # a partial index has kept the entry of a deleted row
            self._authorizer.begin(None)
            if not has_index_on_now(self.connection):
                return ""
            self._roll_back()  # after this error SQLite refuses all writes of the transaction
        elif code != sqlite3.SQLITE_CORRUPT_INDEX or not self._functions.used_now:
            return ""
        return "an index that was computed from 'now' does not match its table any more: drop that index"

    def _exceeded_limit(self, error: sqlite3.Error) -> str:
        """Return a description of the geraft limit that caused the error; "" for other errors.

        Raises _NearLimit if the call has to run again with an exact count.
        """
        if not self._authorizer.rules.bounded_sql:
            return ""
        code = getattr(error, "sqlite_errorcode", None)
        if code == sqlite3.SQLITE_CONSTRAINT_TRIGGER and str(error) == LARGEST_ID_ERROR:
            return LARGEST_ID_ERROR
        if self._budget is not None and code in (sqlite3.SQLITE_TOOBIG, sqlite3.SQLITE_CORRUPT_VTAB):
            raise OverBudget(takes_many_steps=False) from error  # a search index may have lost a long value
        if code == sqlite3.SQLITE_TOOBIG and self._authorizer.rules.rewritten_sql:
            return limits.TOO_BIG
        if code == sqlite3.SQLITE_FULL:
            if not self._counts_exactly:
                raise _NearLimit from error
            raise _database_full() from error
        return ""

    @property
    def _checks_allowed(self) -> int:
        return self._checks_max if self._counts_exactly or self._budget is not None else self._checks_max - 1

    def _check_steps(self) -> bool:
        """Progress handler of SQLite. Returns whether to interrupt a statement that has taken too many steps."""
        self._checks += 1
        return self._authorizer.is_active and self._checks >= self._checks_allowed

    def _apply_exactly(
        self, entry: Entry, budget: Budget | None = None, leader: LeaderFirst | None = None
    ) -> tuple[bytes, bool]:
        """Execute the entry again and count its steps and pages exactly, so that all nodes get the same numbers.

        When SQLite reuses a prepared statement, it continues the step count of the previous execution. The normal,
        coarse count can therefore be wrong by one interval of the progress handler. So the coarse limit is one interval
        lower, and only this exact run may refuse an entry.
        """
        self.ensure_transaction()
        self._counts_exactly = True
        try:
            return self._apply(entry, budget, leader)
        finally:
            self._counts_exactly = False

    def _delete_internal_statistics(self) -> None:
        """Delete the statistics that ANALYZE has collected for the internal table, whose rows differ between nodes."""
        tables = "SELECT name FROM sqlite_schema WHERE name LIKE 'sqlite_stat_'"
        for (name,) in self.connection.execute(tables).fetchall():
            self.connection.execute(f"DELETE FROM {name} WHERE tbl = '{INTERNAL_PREFIX}'")
        if self._authorizer.rules.bounded_sql:
            self.connection.execute(counters.RESET_CHANGES)

    def _undo_entry(self) -> None:
        """Roll back to the savepoint of the entry.

        If that fails, or SQLite has rolled back the whole transaction, ensure_transaction() executes the earlier
        entries again.
        """
        connection = self.connection
        if self._deadline is not None:
            self._deadline.lift()  # an interrupted rollback would leave a part of the entry
        self._schema_rules.entry_undone()
        try:
            if connection.in_transaction:
                connection.execute("ROLLBACK TO entry")
                connection.execute("RELEASE entry")
            if self._defers_keys:
                self._end_deferral()
        except sqlite3.Error:
            self._roll_back()


def _database_full() -> sqlite3.OperationalError:
    """Create the error for a call that exceeds the growth limit.

    The error is the same whether SQLite ran out of pages or reused free ones, because the number of free pages differs
    between nodes.
    """
    error = sqlite3.OperationalError(
        f"database or disk is full: {limits.TOO_MUCH_ADDED}; or else a table has no id left"
    )
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
    return error


def _answer_to(error: BaseException, place: int) -> bytes | None:
    """Return the packed error if it occurs on all nodes; None if the error is local to this node.

    place: the number of the failed statement in the call.
    """
    if isinstance(error, ArgumentRefused | ValueError | TypeError):  # raised by sqlite3 for invalid parameters
        return pack_error(sqlite3.ProgrammingError(str(error)), place)
    if not isinstance(error, sqlite3.Error | OverflowError | Refused):
        return None
    code = getattr(error, "sqlite_errorcode", None)
    # A corrupt search index is no error of this node: statements have written to its tables, on every node.
    if code is not None and code & 0xFF in NODE_ERRORS and code != sqlite3.SQLITE_CORRUPT_VTAB:
        return None
    return pack_error(error, place)
