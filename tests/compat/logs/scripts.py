"""The calls that aim at the rules of the feature levels. record.py runs each script at each level."""

from __future__ import annotations

import math
import re
from typing import Any

from replay import CLASSES, replica_of

from geraft.core.entries import EntryBatch, EntryKind, EntryTime, StateCheck
from geraft.kv import put
from geraft.objects.calls import pack_batch, seal_method
from geraft.objects.values import pack
from geraft.pages.commands import COMMIT_HEAD, DROPPED, NO_TOKEN, Kind, encode_request
from geraft.pages.deltas import PAGE_BYTES, encode_whole
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import EntryVerdict, encode_level, encode_session_write, encode_verdict
from geraft.replicated.sessions import (
    SessionLimits,
    close_session_command,
    expire_sessions_command,
    open_session_command,
)
from geraft.sql.schema_rules import LARGEST_ID_ERROR
from geraft.sql.statements import Statement, pack_statements

MIB = 1024 * 1024


class Writer:
    """Appends entries to a log, as a leader does. has_large_calls: whether to include calls that take long."""

    def __init__(self, app: str, *, has_large_calls: bool = False) -> None:
        self.app = app
        self.has_large_calls = has_large_calls
        self.batches: list[EntryBatch] = []
        self.level = 0
        self.time = EntryTime(0, 1_800_000_000_000_000)

    @property
    def next_index(self) -> int:
        return len(self.batches) + 1

    @property
    def wall_seconds(self) -> float:
        return self.time.wall_us / 1_000_000

    def append(self, kind: EntryKind, command: bytes = b"", check: StateCheck | None = None) -> None:
        self.batches.append(
            EntryBatch(term=1, first_index=self.next_index, kind=kind, commands=(command,), time=self.time, check=check)
        )

    def pass_time(self, seconds: float, wall_seconds: float | None = None) -> None:
        """Advance the time of the next entries. wall_seconds: the step of the date and time, if it differs."""
        wall_seconds = seconds if wall_seconds is None else wall_seconds
        self.time = EntryTime(self.time.elapsed_us + int(seconds * 1e6), self.time.wall_us + int(wall_seconds * 1e6))

    def raise_level(self, level: int) -> None:
        self.level = level
        if level == 1:  # it has no entry of its own, and begins with the first session that has a name
            self.session(open_session_command(SessionLimits(), 2**63))
        elif level:
            self.append(EntryKind.LEVEL, encode_level(level, f"identity of level {level}"))

    def check(self, *, full: bool = False) -> None:
        self.append(EntryKind.NOOP, check=StateCheck(full))

    def verdict(self, index: int, *, accepted: bool) -> None:
        self.append(EntryKind.VERDICT, encode_verdict(EntryVerdict(index, accepted)))

    def session(self, command: bytes) -> None:
        self.append(EntryKind.SESSION, command)

    def write(self, command: bytes, *, is_checked: bool = True) -> None:
        self.pass_time(0.001)
        for entry in self.outcomes(command) if self.level >= 8 and self.app in CLASSES else [command]:
            self.append(EntryKind.COMMAND, entry)
        if is_checked:
            self.check()

    def outcomes(self, *calls: bytes) -> list[bytes]:
        """Return the entries of a leader's turn with these calls of the user's commands; for level 8 and above."""
        from geraft.objects.state_machine.runner import RunPlan

        self.append(EntryKind.NOOP)  # the calls run at the time of their entries
        with replica_of(self.app, self.batches) as replica:
            for batch in self.batches:
                list(replica.apply(batch))
            app = replica.app.app
            return app.run_calls(RunPlan(1, app.context.time, self.next_index, seconds_max=math.inf), list(calls))

    def packed(self, name: str, *arguments: Any) -> bytes:
        """Encode a call without the checks of a caller."""
        kind = CLASSES[self.app]
        return pack([seal_method(kind._geraft_name, getattr(kind, name).before(len(arguments))), *arguments])

    def call(self, name: str, *arguments: Any) -> None:
        self.write(self.packed(name, *arguments))

    def sql(self, *statements: str) -> None:
        self.write(pack_statements(map(Statement, statements)))


def nested(depth: int) -> tuple[Any, ...]:
    return (nested(depth - 1),) if depth > 1 else ()


def cluster(log: Writer) -> None:
    """Sessions, positions of feeds, access rules and generations."""

    def open_session(limits: SessionLimits) -> int:
        name = 2**40 + log.next_index if log.level else 0
        log.session(open_session_command(limits, name))
        return name or log.next_index - 1

    def write(session: int, number: int, answered_below: int = 1) -> None:
        log.pass_time(0.5)
        log.session(encode_session_write(session, number, answered_below, put(f"key {number}", b"%d" % session)))

    def mark(**fields: Any) -> None:
        log.session(pb.SessionCommand(feed=pb.FeedMark(name="geraft-backup", **fields)).SerializeToString())

    few = SessionLimits(sessions_max=3, writes_max=2)
    busy = open_session(few)
    for number in (1, 1, 2, 3):  # a repetition, and one write too many
        write(busy, number)
    idle = [open_session(few) for _ in range(3)]  # the last one needs the place of another
    for session in (busy, *idle):
        write(session, 3, answered_below=3)
    write(idle[-1], 1)
    log.session(close_session_command(idle[-1]))
    write(idle[-1], 4)

    large = open_session(SessionLimits(table_bytes_max=2000))
    for number in range(1, 20):
        write(large, number)

    log.pass_time(1, wall_seconds=-100)
    log.write(put("the date", b"has gone back"))
    if not log.level:
        return
    mark(reader=1, opens=True, index=2)
    mark(reader=1, index=10**6, wall_us=5, error="the bucket is full")
    mark(reader=2, index=3)
    mark(reader=2, opens=True)
    rule = pb.AccessRule(client="ann", read=["a"], write=["a/b"])
    log.session(pb.SessionCommand(act=pb.AdminAct(who="root", did="allow", access=rule)).SerializeToString())
    log.session(expire_sessions_command(int(log.wall_seconds) + 1000))
    write(large, 20)
    mark(reader=2, index=4)
    mark(reader=3, opens=True, index=1)


def journal(log: Writer) -> None:
    log.call("book", {"plain": [1, 2.5, None]})
    log.call("draw")
    log.call("hold", "seat", 5.0)
    log.call("hold", "seat", 5.0)
    log.call("fail")
    log.pass_time(10, wall_seconds=-100)
    log.call("book", "the date has gone back")
    log.write(pack_batch([log.packed("hold", "seat", 5.0), log.packed("hold", "seat", 1.0), log.packed("draw")]))
    log.write(pack_batch([log.packed("book", "undone"), log.packed("fail")]))
    for costly in (nested(31), [2**20_000], {(2**61 - 1) * number for number in range(1, 400)}):
        log.call("measure", costly)
        log.write(pack_batch([log.packed("measure", costly)]))
    if log.level >= 8:
        log.pass_time(10)
        (changes_of_time_passed,) = log.outcomes()
        log.append(EntryKind.COMMAND, changes_of_time_passed)
    if log.has_large_calls:
        log.write(pack_batch([log.packed("pad", 64 * MIB), log.packed("draw")]))


def tally(log: Writer) -> None:
    log.call("mark", "first")
    log.call("mark", "second")


def market(log: Writer) -> None:
    for key in "abc":
        log.call("keep_page", key, 4100)
        log.call("add_page", key, 4100)
    log.call("tag", [300, 8, 1, -1, 16])
    log.call("tag", ["cleo", "ann", "bob"])
    for place in ("value", "key", "member"):
        log.write(log.packed("store_range", place), is_checked=False)
        log.call("drop_ranges")
    for value in ("first", {"second": [2]}):
        log.call("book", value)
    for count in (1, 10, 2):
        log.call("order", "tea", count)
    log.pass_time(5, wall_seconds=100)
    log.call("order", "rice", 1)


def pantry(log: Writer) -> None:
    log.call("store", "top", "tea")
    log.write(pack_batch([log.packed("store", "top", "rice"), log.packed("store", "new", "oil")]))
    log.append(EntryKind.COMMAND, log.packed("store", "top", "a call that the leader has not run"))
    log.append(EntryKind.COMMAND, log.packed("cache_set", "pages", {"built in": 1}))
    log.pass_time(10)
    session = 2**40
    log.session(open_session_command(SessionLimits(), session))
    (outcome,) = log.outcomes(log.packed("store", "bottom", "flour"))
    for _ in range(2):  # the session answers the repetition
        log.session(encode_session_write(session, 1, 1, outcome))
    outcomes = log.outcomes(log.packed("store", "top", "expired"), log.packed("store", "top", "skipped"))
    for writer, outcome in zip((session + 1, session), outcomes, strict=True):  # the first session does not exist
        log.session(encode_session_write(writer, 2, 1, outcome))
    log.call("clear_out")
    log.call("clear_out")


def slate(log: Writer) -> None:
    for text in ("first", "", " second", None):
        log.call("write", text)


def structures(log: Writer) -> None:
    for wrong in (("queue_put", "wrong queue", "ab"), ("set_add", "s", "ab")):
        log.call(*wrong)
        log.write(pack_batch([log.packed(*wrong)]))
    log.call("dicts_change", [], [("changed", "key", [log.next_index], 0), ("", "key", [1], 0)])
    log.call("change_and_put", [], [("changed", "key", [log.next_index], 0)], [("", ["message"], 0, 0)])
    log.call("list_insert", "unordered", [2.0, math.nan, 1.0])
    log.call("list_sort", "unordered")
    if log.has_large_calls:
        log.call("list_insert", "long", [0] * 30_000)
        log.write(pack_batch([log.packed("list_sort", "long")] * 840))
        log.call("delete", "long")

    for value in (1, 2):
        log.call("cache_set", "pages", {"brief": value, "deleted": value}, 60.0)
    log.call("cache_set", "lasting pages", {"overwritten": 1})
    log.call("cache_set", "lasting pages", {"overwritten": 2})
    log.call("cache_delete", "pages", ["deleted"])
    if log.level >= 6:
        log.call("cache_fill", "pages", [("deleted", "outdated", 0, 0), ("new", "filled", 0, 0)], 0, 3)
    log.pass_time(1, wall_seconds=100)
    log.call("cache_add", "pages", "brief", "again")

    log.call("claim", "lock", "report", b"first", 100.0)
    log.call("claims_renew", [("report", b"first", 5.0)])
    log.pass_time(10)
    log.call("claim", "lock", "report", b"second", 5.0)

    for claim in (b"first", b"second"):  # release 0.2.0 has written wait_seconds at level 1 too
        log.call("queue_take", "tasks", claim, 50.0, 0, 60.0)
    log.call("queue_put", "tasks", ["task"])
    log.call("queue_take", "tasks", b"first", 50.0)
    log.call("queue_put", "jobs", ["job"])
    log.call("queue_take", "jobs", b"released", 50.0)
    log.call("claim_end", "jobs", b"released")
    log.call("queue_take", "jobs", b"next", 50.0)

    log.call("once_begin", "hourly")
    began = log.wall_seconds
    log.pass_time(1, wall_seconds=4 * 3600)  # the clock runs ahead
    for hours in (1, 2, 3):
        log.call("once_take", "hourly", began + hours * 3600, b"%d" % hours, 5.0)
    log.pass_time(10, wall_seconds=-2.5 * 3600)
    log.call("once_take", "hourly", began + 1.25 * 3600, b"corrected", 5.0)
    log.pass_time(200)


def databases(log: Writer) -> None:
    def commit(name: str, token: bytes) -> None:
        log.write(encode_request(Kind.ACQUIRE, name, token, b"a writer"))
        pages = encode_whole(1, token * (PAGE_BYTES // len(token)))
        log.write(encode_request(Kind.COMMIT, name, token, COMMIT_HEAD.pack(0, NO_TOKEN, 1, 0) + pages))

    log.call("counter_add", "beside", 1)
    name, token = f"of_level_{log.level}", b"%16d" % log.level
    commit(name, token)
    for asked in (token, NO_TOKEN):
        log.write(encode_request(Kind.RELEASE, name, token, asked))
    commit(f"dropped_{log.level}", DROPPED + bytes(8))
    for number in range(100 if log.level >= 3 else 0):
        log.write(encode_request(Kind.ACQUIRE, f"empty_{number}", token), is_checked=False)
    log.pass_time(10)


SQL_CALLS = (
    "CREATE TABLE dogs (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, born TEXT DEFAULT CURRENT_TIMESTAMP)",
    "INSERT INTO dogs (name) VALUES ('rex'), (hex(randomblob(4))) RETURNING *",
    # The lists of tables
    "SELECT name FROM sqlite_master",
    "SELECT name FROM main.sqlite_schema WHERE printf('%s', name) LIKE '%geraft'",
    "SELECT count(*) > 0 FROM sqlite_temp_master",
    "SELECT count(*) FROM pragma_table_list WHERE name LIKE '%geraft' AND schema = 'main'",
    "SELECT name FROM pragma_table_list('dogs')",
    "PRAGMA table_list(dogs)",
    "SELECT name FROM pragma_table_info('_ge' || 'raft')",
    "CREATE VIEW names AS SELECT name FROM sqlite_master; SELECT count(*) FROM names",
    "CREATE TABLE dbstat (a); INSERT INTO dbstat VALUES (1); SELECT a FROM dbstat",
    "CREATE TABLE pragma_notes (a); SELECT a FROM pragma_notes",
    # Functions
    "SELECT instr(CAST(x'ff41' AS TEXT), 'A'), hex(replace(CAST(x'ff41' AS TEXT), 'A', 'B')), trim(' a ')",
    "SELECT 'a' LIKE hex(zeroblob(600))",
    "SELECT fts5(1)",
    "CREATE TABLE stamps (a, b DEFAULT (fts5_source_id() > ''))",
    "INSERT INTO stamps (a) VALUES (1) RETURNING b",
    # Sizes
    "SELECT length(zeroblob(200000000))",
    "SELECT length(zeroblob(2000000000))",
    # Foreign keys and checks
    "CREATE TABLE toys (dog REFERENCES dogs)",
    "PRAGMA defer_foreign_keys = ON; INSERT INTO toys VALUES (77); INSERT INTO dogs (id) VALUES (77)",
    "ALTER TABLE dogs ADD COLUMN legs DEFAULT 4 CHECK (legs > 0)",
    # Row ids
    "UPDATE sqlite_sequence SET seq = seq + 1 WHERE rowid = 1",
    "UPDATE sqlite_sequence SET rowid = rowid + 1",
    "INSERT INTO sqlite_sequence (rowid, name, seq) VALUES (50, 'other', 1)",
    "CREATE TABLE ids (id INTEGER PRIMARY KEY)",
    "INSERT INTO ids VALUES (9223372036854775807), (1); DELETE FROM ids",
    f"CREATE TRIGGER alike BEFORE INSERT ON ids WHEN new.id = 5 BEGIN SELECT raise(ABORT, '{LARGEST_ID_ERROR}'); END",
    "INSERT INTO ids VALUES (5)",
    # 'now' in indexes
    "CREATE TABLE days (day); CREATE INDEX by_day ON days (date(day))",
    "INSERT INTO days VALUES ('now')",
    "CREATE TABLE times (at); INSERT INTO times VALUES ('now'); CREATE INDEX by_time ON times (datetime(at))",
    "DELETE FROM times WHERE at = 'now'",
    # Search indexes, statistics and counters
    "CREATE VIRTUAL TABLE texts USING fts5(body)",
    "CREATE TABLE notes (note)",
    "INSERT INTO texts (rowid, body) VALUES (7, 'a text'); INSERT INTO notes VALUES (last_insert_rowid() || changes())",
    "INSERT INTO texts (body) VALUES ('more'); INSERT INTO notes VALUES (1); SELECT last_insert_rowid(), changes()",
    "INSERT INTO texts (body) VALUES ('a'), ('b'); UPDATE notes SET note = changes(); SELECT last_insert_rowid()",
    "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
    "UPDATE texts_content SET c0 = c0",
    "CREATE TRIGGER shadow AFTER INSERT ON toys BEGIN DELETE FROM later_data; END",
    "CREATE VIRTUAL TABLE later USING fts5(body)",
    "INSERT INTO notes VALUES (3), (4), (5); ANALYZE; SELECT changes()",
    "SELECT rowid FROM texts('text')",
)
"""One call for each item, with one or more statements."""


def sql(log: Writer) -> None:
    log.check(full=True)  # the node commits, so that its internal table has rows
    for call in SQL_CALLS:
        log.sql(*re.split(r"; (?!END)", call))
    if log.level >= 2:  # the leader has run out of time
        is_long = log.level >= 3
        log.sql(f"INSERT INTO notes VALUES (length(hex(zeroblob({MIB}))))" if is_long else "DROP TABLE notes")
        log.verdict(log.next_index - 2, accepted=False)
    if log.has_large_calls:
        log.sql(f"SELECT zeroblob({65 * MIB}) FROM (VALUES (1), (2))")


SCRIPTS = {
    "cluster": ("kv", cluster),
    "journal": ("Journal", journal),
    "tally": ("Tally", tally),
    "market": ("Market", market),
    "structures": ("Structures", structures),
    "databases": ("Structures", databases),
    "sql": ("sql", sql),
}
"""The app and the script of each log, by the name of the log."""
OUTCOME_SCRIPTS = {name: SCRIPTS[name] for name in ("journal", "market")}
OUTCOME_SCRIPTS |= {"pantry": ("Pantry", pantry), "slate": ("Slate", slate)}
"""The scripts for level 8, which changes only how the commands of a user's class are applied."""
