"""A worker of list_run.py: opens a node's directory, runs transactions in two threads, and writes a journal.

Its argument is a Settings in JSON. Lines on stdin: "freeze" makes it stop itself (SIGSTOP) before its next commit of an
append, "rest" suspends its transactions, and "work" resumes them. It exits when stdin closes.

In CACHE_MODES, the calls of cache_calls.py take the place of transactions. The line "read" suspends the writes among
them, and "write" resumes these.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import Any, NamedTuple

import cache_calls
from list_history import Read, Transaction

import geraft
import geraft.db
import geraft.db.link  # a mutation needs a loaded module
import geraft.opening
from geraft import signals
from geraft.core import lease_holders
from geraft.errors import GeraftError, NothingHappened
from geraft.node.sole_voter_reader import SoleVoterReader
from geraft.runtime.reads import sole_voter
from geraft.structures import Structures

CONFIG = geraft.Config(compaction_log_bytes=300_000, trailing_entries=10, state_check_entries=100)
WORKERS, THREADS = 6, 2
CACHE_MODES = tuple(cache_calls.LOADS)
LEASE_MODES = ("lease", "lease cache", "sparse cache")
GROWTH_MODES = ("growing database", "growing cache")
READERS = 3
"""In these modes, each machine has a further worker that only reads, and that never takes its node over."""
SCHEMA = """CREATE TABLE IF NOT EXISTS lists (id INTEGER PRIMARY KEY, items TEXT, padding DEFAULT (zeroblob(3000)));
CREATE TABLE IF NOT EXISTS ballast (id INTEGER PRIMARY KEY, data BLOB)"""
"""Each list has a page of its own, so a commit on a wrong base mixes the pages of two versions."""
APPEND = "INSERT INTO lists (id, items) VALUES (?, ?) ON CONFLICT DO UPDATE SET items = items || excluded.items"
STORE = "INSERT INTO lists (id, items) VALUES (?, ?) ON CONFLICT DO UPDATE SET items = excluded.items"
FILL_300_PAGES = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)
REPLACE INTO ballast SELECT i, randomblob(3000) FROM n"""
KINDS = {"write": 40, "deferred write": 8, "large write": 1, "single write": 12}
KINDS |= {"read": 14, "locked read": 15, "single read": 10}
"""The weight of each kind of transaction. A single one is one statement with autocommit."""
READER_KINDS = {"read": 1, "single read": 3}
ROUND_SECONDS, BURST_SECONDS = 3.0, 0.6
"""Each round begins with a burst, in which one caller runs alone and without pauses."""


class Settings(NamedTuple):
    """mode: "default", "overlap", "read committed", or one of LEASE_MODES or GROWTH_MODES.

    mutations: for break_in_one_place.
    """

    name: str
    place: int
    seed: int
    mode: str
    directory: str
    members: dict[str, str]
    dial: dict[str, str]
    mutations: list[list[str]]

    @property
    def is_reader(self) -> bool:
        return self.place >= WORKERS


class SqlDriver:
    """Runs transactions through geraft.db."""

    errors: type[Exception] = geraft.db.ClusterError

    def __init__(self, store: Structures, **options: Any) -> None:
        self._connection = geraft.db.connect(store, isolation_level=None, **options)
        self.execute = self._connection.execute

    @contextmanager
    def transaction(self, kind: str, commits: bool) -> Iterator[None]:
        self.execute("BEGIN" if kind in ("read", "deferred write") else "BEGIN IMMEDIATE")
        yield
        self.execute("COMMIT" if commits else "ROLLBACK")

    def read(self, key: int, *, for_update: bool) -> str:
        return "".join(items for (items,) in self.execute("SELECT items FROM lists WHERE id = ?", (key,)))

    def recover(self) -> None:
        self._connection.rollback()


class DjangoDriver:
    """Runs transactions through Django's backend, with read committed."""

    def __init__(self) -> None:
        from django import db

        self._db, self.errors = db, db.OperationalError

    @classmethod
    def set_up(cls, store: Structures, directory: str) -> None:
        import django
        from django.conf import settings
        from django.db import models
        from geraft_django import opened

        entry = {"ENGINE": "geraft_django.db", "OPTIONS": {"isolation_level": "read committed"}}
        settings.configure(DATABASES={"default": entry}, GERAFT={"DIRECTORY": directory})
        django.setup()
        opened._in_tests.append(store)

        class List(models.Model):
            items = models.TextField()

            class Meta:
                app_label, db_table = "lists", "lists"

        cls._lists = List.objects

    def execute(self, sql: str, parameters: Any = ()) -> None:
        self._db.connection.cursor().execute(sql.replace("?", "%s"), parameters)

    @contextmanager
    def transaction(self, kind: str, commits: bool) -> Iterator[None]:
        with self._db.transaction.atomic():
            with self._db.transaction.atomic():
                yield
            self._db.transaction.set_rollback(not commits)

    def read(self, key: int, *, for_update: bool) -> str:
        rows = self._lists.select_for_update() if for_update else self._lists
        return "".join(row.items for row in rows.filter(id=key))

    def recover(self) -> None:
        self._db.connection.close()


class Worker:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._journal = os.open(f"{settings.directory}-{settings.name}.journal", os.O_WRONLY | os.O_APPEND)
        self._works, self._freezes = threading.Event(), threading.Semaphore(0)
        self._only_reads = threading.Event()

    def _note(self, **line: Any) -> None:
        os.write(self._journal, json.dumps(line).encode() + b"\n")

    def _note_signal(self, name: str, node: Any, **_: Any) -> None:
        if isinstance(node, geraft.RaftNode):  # attached processes get the signals of the owner too
            self._note(event=name)

    def run(self) -> None:
        settings = self._settings
        for name in ("snapshot_installed", "state_diverged", "apply_failed"):
            getattr(signals, name).connect(partial(self._note_signal, name), weak=False)
        geraft.opening.RaftNode = partial(geraft.RaftNode, dial=settings.dial)  # geraft.open has no such argument
        if settings.mode in GROWTH_MODES:
            sole_voter.SHOWN_SECONDS = 3600  # so that no history is correct only because a record has expired
            SoleVoterReader.count_read = lambda _: self._note(event="reads without a message")
        id = os.path.basename(settings.directory)
        store = geraft.open(
            settings.directory,
            Structures,
            id=id,
            members=settings.members,
            config=replace(CONFIG, trailing_entries=1) if settings.mode == "sparse cache" else CONFIG,
            role="attach" if settings.is_reader else "",
            timeout_seconds=120,
        )
        if settings.mode in LEASE_MODES and not settings.is_reader:
            threading.Thread(target=self._count_local_reads, args=(store.node,), daemon=True).start()
        if settings.mode == "read committed":
            DjangoDriver.set_up(store, settings.directory)
        if settings.mode in CACHE_MODES:
            cache_calls.mark_kept_reads()
        for thread in range(THREADS):
            threading.Thread(target=self._call, args=(store, thread), daemon=True).start()
        orders = {"work": self._works.set, "rest": self._rest, "freeze": self._freezes.release}
        orders |= {"read": self._only_reads.set, "write": self._only_reads.clear}
        for line in sys.stdin:
            orders[line.strip()]()

    def _rest(self) -> None:
        self._works.clear()
        self._note(event="rests")

    def _count_local_reads(self, opened: geraft.OpenedNode) -> None:
        """Note how many reads of this machine the lease has covered, while this process runs the node."""
        noted_count = 0
        while True:
            time.sleep(0.1)  # the interval of the samples
            if (node := opened.raft_node) is not None:
                with suppress(GeraftError):  # the node is starting, or this process was stopped
                    status = node.status()
                    self._note(event=f"local reads of {status.role}s", count=status.lease_reads_local - noted_count)
                    noted_count = status.lease_reads_local

    def _call(self, store: Structures, thread: int) -> None:
        settings = self._settings
        run_once: Callable[[Random, str], None]
        if settings.mode in CACHE_MODES:
            run_once = partial(self._call_cache, cache_calls.open_cache(store, settings.mode))
        elif settings.mode == "read committed":
            run_once = partial(self._run_transaction, DjangoDriver())
        else:
            options = {"overlap": {"overlap": True}, "lease": {"consistency": "lease"}}.get(settings.mode, {})
            run_once = partial(self._run_transaction, SqlDriver(store, **options))
        random = Random(f"{settings.seed} {settings.name} {thread}")
        for number in count():
            self._works.wait()
            round, seconds = divmod(time.monotonic(), ROUND_SECONDS)
            if settings.mode in CACHE_MODES:
                if random.random() < 0.3:  # calls come in runs, as those of a request do
                    time.sleep(random.uniform(0, 0.15))  # varies the timing of the calls
            elif settings.is_reader:
                time.sleep(random.uniform(0, 0.05))  # about twenty reads in each lease
            elif seconds > BURST_SECONDS:
                time.sleep(random.uniform(0, 0.3))  # so that the queue of writers is sometimes empty
            elif (round % WORKERS, thread) != (settings.place, 0):
                time.sleep(BURST_SECONDS - seconds)  # another caller has its burst
            if self._works.is_set():
                run_once(random, f"{settings.name}.{thread}.{number}")

    def _call_cache(self, cache: Any, random: Random, id: str) -> None:
        settings = self._settings
        may_write = not (settings.is_reader or self._only_reads.is_set())
        one = cache_calls.draw_call(id, random, cache_calls.LOADS[settings.mode], may_write=may_write)
        if one.writes:
            self._note(**vars(one))
        try:
            one.result = cache_calls.make_call(cache, one)
            one.outcome = "committed"
        except GeraftError as error:
            one.outcome = "failed" if isinstance(error, NothingHappened) else "unknown"
            self._note(event=type(error).__name__)
        one.ended = time.monotonic()
        self._note(**vars(one))

    def _run_transaction(self, driver: SqlDriver | DjangoDriver, random: Random, id: str) -> None:
        """Run a random transaction. It is in the journal before it begins, in case the process is killed."""
        kinds = READER_KINDS if self._settings.is_reader else KINDS
        (kind,) = random.choices(list(kinds), list(kinds.values()))
        is_single, writes = kind.startswith("single"), kind.endswith("write")
        commits = is_single or random.random() < (0.9 if writes else 0.5)
        one = Transaction(id, time.monotonic())
        one.overlaps = self._settings.mode == "overlap" and kind not in ("read", "single read")
        keys = [_draw_key(one, random) for _ in range(1 if is_single else random.randint(2, 5))]
        values = [f"{id}-{n}" if writes and (is_single or random.random() < 0.6) else "" for n in range(len(keys))]
        one.appends = [(key, value) for key, value in zip(keys, values, strict=True) if value]
        self._note(**vars(one))

        def read(step: int, *, for_update: bool) -> str:
            began, key = time.monotonic(), keys[step]
            items = driver.read(key, for_update=for_update)
            one.reads.append(Read(key, items.split(), began, sum(keys[n] == key for n in range(step) if values[n])))
            return items

        try:
            with nullcontext() if is_single else driver.transaction(kind, commits):
                for step, value in enumerate(values):
                    if not value:
                        read(step, for_update=kind == "locked read")
                    elif is_single or random.random() < 0.5:
                        driver.execute(APPEND, (keys[step], f" {value}"))
                    else:
                        driver.execute(STORE, (keys[step], f"{read(step, for_update=True)} {value}"))
                if kind == "large write":
                    driver.execute(FILL_300_PAGES)
                if kind == "write" and commits and one.appends and self._freezes.acquire(blocking=False):
                    self._note(event="freezes")
                    signal.raise_signal(signal.SIGSTOP)
            one.outcome = "committed" if commits else "rolled back"
        except driver.errors as error:
            cause = error if isinstance(error, geraft.db.ClusterError) else error.__cause__
            if not isinstance(cause, geraft.db.ClusterError):
                raise
            one.outcome = "unknown" if isinstance(cause, geraft.db.CommitUnknown) else "failed"
            self._note(event=type(cause).__name__)
            driver.recover()
        one.ended = time.monotonic()
        self._note(**vars(one))


def _draw_key(one: Transaction, random: Random) -> int:
    """Return a key from a range that moves with the time, which keeps the history of each key short."""
    return int(one.began) + random.randrange(6)


def _fail(error: Any) -> None:
    logging.error("the worker failed", exc_info=error.exc_value)
    os._exit(1)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(name)s %(message)s")
    threading.excepthook = _fail
    given = Settings(*json.loads(sys.argv[1]))
    # On a busy machine all holders are slow, and would soon be refused for so long that few reads use a lease.
    lease_holders.TOLERATED_SECONDS = 0.2
    lease_holders.REFUSAL_SECONDS_MAX = lease_holders.FIRST_REFUSAL_SECONDS
    if given.mutations:
        import broken_package

        gc.unfreeze()  # the fork server has frozen the functions of geraft, which hides them
        broken_package.may_be_broken()
        for mutation in given.mutations:
            broken_package.break_in_one_place(*mutation)
    Worker(given).run()
    os._exit(0)
