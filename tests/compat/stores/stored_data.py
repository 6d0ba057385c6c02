"""Writes every kind of stored data with one release, and reads it with a later one.

    PYTHONPATH=RELEASE python stored_data.py PART DIRECTORY

writes one part into the new directory, prints as JSON what it holds, and ends like a process that was killed. add.py
calls it for all parts. test_stores.py reads each part with the present code: `read_PART(directory, held)` gives the
same values. The writers use only public names, and a release writes what it has: a part that needs a later one ends
with ImportError.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from decimal import Decimal
from hashlib import sha256
from pathlib import Path
from typing import Any

os.environ["GERAFT_PLUGINS_OFF"] = "all"  # stored data must not depend on the installed plugins

from geraft import Config, FileRepository, FileStorage, RaftHost, RaftNode, RocksdbStorage, SqliteStorage, to_raft_app
from geraft.errors import BootstrapRefused, GeraftError, MembershipPending
from geraft.kv import KeyValueApp, decode_pairs, list_pairs, put

Held = dict[str, Any]
TIMEOUT_SECONDS = 60.0
KEY = "11" * 32
ANY_ADDRESS = "127.0.0.1:0"


def address(number: int) -> str:
    """Return an address for a node that writes. Nodes that read listen elsewhere."""
    return f"127.0.0.1:{7700 + number}"


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the nodes did not get that far")
        time.sleep(0.05)


def _wait_for_newest_level(node: Any) -> None:
    """Wait until the feature level has risen. A query may be answered before that."""
    wait_until(lambda: (status := node.status()).feature_level == status.feature_level_supported)


def pairs_of(node: RaftNode, consistency: str = "linearizable") -> dict[str, str]:
    encoded = node.read(list_pairs(""), consistency, TIMEOUT_SECONDS)
    return {key: value.decode("latin-1") for key, value in dict(decode_pairs(encoded)).items()}


def _restore(backup: Path, options: list[str]) -> None:
    """Run `geraft restore` in this process, because a new one costs more than the restore."""
    from click.testing import CliRunner

    from geraft.cli import main

    done = CliRunner().invoke(main, ["restore", str(backup), *options], catch_exceptions=False)
    assert done.exit_code == 0, done.output


# A cluster with one kind of store for each member, whose members changed, and a backup of it --------------------------

STORES: dict[str, Any] = {"n1": SqliteStorage, "n2": FileStorage, "n3": SqliteStorage, "n4": RocksdbStorage}


def node_of(directory: Path, id: str, **options: Any) -> RaftNode:
    app = to_raft_app(KeyValueApp(), FileRepository(str(directory / f"{id}-snapshots")))
    config = Config(trailing_entries=5, acceptable_pause_seconds=3)
    return RaftNode(app, STORES[id](str(directory / id)), id=id, config=config, **options)


def _removed(node: RaftNode, id: str) -> bool:
    """Whether the member was removed; False while another membership change is in progress."""
    try:
        node.remove_server(id, timeout_seconds=TIMEOUT_SECONDS)
    except MembershipPending:
        return False
    return True


def write_cluster(directory: Path) -> Held:
    members = {id: address(number) for number, id in enumerate(STORES)}
    founders = {id: members[id] for id in ("n1", "n2", "n3")}
    nodes = {id: node_of(directory, id, bootstrap=founders) for id in founders}
    starts = [threading.Thread(target=node.start) for node in nodes.values()]
    for start in starts:
        start.start()
    for start in starts:
        start.join()
    first = nodes["n1"]
    first.wait_for_leader(TIMEOUT_SECONDS)
    for number in range(40):
        first.apply(put(f"plain {number}", b"%d" % number), TIMEOUT_SECONDS)
    with first.session() as session:
        for number in range(10):
            session.apply(put(f"once {number}", b"\x00\xff"), TIMEOUT_SECONDS)
    nodes["n4"] = node_of(directory, "n4", listen=members["n4"], join=[members["n1"]]).start()
    wait_until(lambda: len(first.cluster_info().members) == 4 and not first.cluster_info().learners)
    wait_until(lambda: _removed(first, "n3"))
    nodes.pop("n3").stop()
    for _ in range(2):  # the log is cut behind the older of two snapshots
        index = first.commit(put("plain 0", b"changed"), TIMEOUT_SECONDS)
        for node in nodes.values():
            wait_until(lambda node=node, index=index: node.status().last_applied >= index)
            node.take_snapshot()
    wait_until(lambda: all(node.status().log_base_index > 0 for node in nodes.values()))
    backup = [sys.executable, "-m", "geraft", "backup", str(directory / "backup"), "--seeds", members["n1"]]
    subprocess.run(backup, check=True, stdout=sys.stderr)
    backed_up = pairs_of(first)
    first.session().apply(put("last", b"in a session that stays open"), TIMEOUT_SECONDS)
    index = first.commit(put("last of all", b""), TIMEOUT_SECONDS)
    wait_until(lambda: all(node.status().last_applied >= index for node in nodes.values()))
    return {
        "members": {member.id: member.address for member in first.cluster_info().members},
        "cluster": first.status().cluster_id,
        "states": {id: pairs_of(node, "stale") for id, node in nodes.items()},
        "backup": backed_up,
    }


def read_cluster(directory: Path, held: Held) -> Held:
    from geraft.testing.cluster import free_addresses

    addresses = dict(zip(held["members"], free_addresses(len(held["members"])), strict=True))
    dial = {held["members"][id]: addresses[id] for id in addresses}
    with ExitStack() as stack:
        nodes = {
            id: stack.enter_context(node_of(directory, id, listen=addresses[id], dial=dial)) for id in held["members"]
        }
        index = nodes["n1"].commit(put("plain 1", b"1"), TIMEOUT_SECONDS)
        wait_until(lambda: all(node.status().last_applied >= index for node in nodes.values()))
        found = {
            "members": {member.id: member.address for member in nodes["n1"].cluster_info().members},
            "cluster": nodes["n1"].status().cluster_id,
            "states": {id: pairs_of(node, "stale") for id, node in nodes.items()},
        }
    restored = directory / f"restored {time.time_ns()}"
    options = ["--id", "r1", "--data-dir", str(restored), "--bootstrap", f"r1={address(9)}"]
    _restore(directory / "backup", options)
    (log,) = (path for path in restored.iterdir() if path.name in ("log", "log.db"))
    app = to_raft_app(KeyValueApp(), FileRepository(str(restored / "snapshots")))
    with RaftNode(app, SqliteStorage(str(log)), id="r1", listen=ANY_ADDRESS) as node:
        return {**found, "backup": pairs_of(node)}


# Groups that share a process, one with encrypted snapshots ------------------------------------------------------------


def group_node(host: RaftHost, directory: Path, group: str, **options: Any) -> RaftNode:
    repository: Any = FileRepository(str(directory / f"{group}-snapshots"))
    if group == "secret":
        from geraft.security.at_rest import EncryptedRepository

        (directory / "key").write_text(KEY + "\n")
        repository = EncryptedRepository(repository, str(directory / "key"))
    app = to_raft_app(KeyValueApp(), repository)
    config = Config(trailing_entries=1)
    return host.node(group, app, SqliteStorage(str(directory / f"{group}.db")), id="n1", config=config, **options)


def write_groups(directory: Path) -> Held:
    host, held = RaftHost(address(0)).start(), {}
    for group in ("ann", "secret"):
        try:
            node = group_node(host, directory, group, bootstrap={"n1": address(0)}).start()
        except ImportError:
            continue  # a release without encryption
        for key in ("whose", "whose", "last"):
            node.apply(put(key, group.encode()), TIMEOUT_SECONDS)
            if key == "whose":
                node.take_snapshot()
        held[group] = pairs_of(node)
    return held


def read_groups(directory: Path, held: Held) -> Held:
    with RaftHost(ANY_ADDRESS) as host:
        return {group: pairs_of(group_node(host, directory, group).start()) for group in held}


# Structures -----------------------------------------------------------------------------------------------------------


def write_structures(directory: Path) -> Held:
    import geraft
    from geraft.structures import Structures

    store = geraft.open(directory / "n1", Structures, id="n1", members={"n1": address(0)})
    accounts = store.dict("accounts")
    accounts.update({f"k{number}": number for number in range(100)})
    accounts.update({("tuple", 1): [1, 2.5, None, True], "bytes": b"\x00\xff", "text": "żółć", "big": 2**80})
    accounts.set("lasting", "yes", ttl_seconds=10_000_000)
    store.cache("pages", 100).set_many({f"/{number}": "page" for number in range(10)})
    store.set("tags").update(["a", "b", ("c", 1)])
    store.list("lines").extend(["first", "second", {"third": 3}])
    store.sorted_set("scores").update({"ann": 3, "bob": 1.5, "cem": 7})
    store.counter("tickets").add(41)
    store.event("ready").set()
    store.flags("features").set("search", share=0.1, subjects=["ann"])
    jobs = store.queue("jobs", attempts_max=1)
    jobs.put_many([{"order": number} for number in range(5)])
    jobs.put({"order": "soon"}, priority=-1)
    jobs.put({"order": "later"}, delay_seconds=10_000_000)
    try:
        with jobs.take():
            raise RuntimeError("a dead letter")
    except RuntimeError:
        pass
    limiter = store.rate_limiter("mails", 100, 100_000_000)
    for _ in range(40):
        limiter.acquire()
    with store.lock("report") as lock:
        token = lock.token
    store.node.take_snapshot()
    accounts["after"] = "the snapshot"
    store.with_options(exactly_once=True).counter("tickets").add(1)
    return {**_structures(store), "jobs": [{"order": number} for number in range(5)], "token": list(token)}


def _structures(store: Any) -> Held:
    """Return the state that can be read without a change. The order of sets is not stored."""
    accounts = store.dict("accounts")
    return {
        "accounts": sorted(map(repr, accounts.copy().items())),
        "has an end": accounts.ttl_seconds("lasting") > 9_000_000,
        "pages": sorted(store.cache("pages", 100).get_many([f"/{number}" for number in range(10)]).items()),
        "tags": sorted(map(repr, store.set("tags").copy())),
        "lines": store.list("lines").copy(),
        "scores": store.sorted_set("scores").top(3),
        "tickets": store.counter("tickets").value,
        "ready": store.event("ready").is_set(),
        "search": [store.flags("features").is_on("search", subject) for subject in ("ann", "bob", "cem")],
        "dead letters": [letter.value for letter in store.queue("jobs", attempts_max=1).dead_letters()],
        "left of the limit": round(store.rate_limiter("mails", 100, 100_000_000).left()),
    }


def read_structures(directory: Path, held: Held) -> Held:
    import geraft
    from geraft.structures import Structures

    with geraft.open(directory / "n1", Structures, id="n1", listen=ANY_ADDRESS) as store:
        _wait_for_newest_level(store.node)
        found = _structures(store)
        jobs = store.queue("jobs", attempts_max=1)
        with store.lock("report") as lock:
            is_higher = list(lock.token) > held["token"]
        taken = [jobs.get(timeout=TIMEOUT_SECONDS) for _ in range(5)]
        jobs.put_many(taken)
        return {
            **found,
            "jobs": taken,
            "token": held["token"] if is_higher else list(lock.token),
        }


# SQL ------------------------------------------------------------------------------------------------------------------


def _tables(database: Any) -> list[str]:
    """Return the database as SQL, without geraft's own tables."""
    return [line for line in database.connect().iterdump() if "_geraft" not in line]


def write_sql(directory: Path) -> Held:
    import geraft
    import geraft.sql

    database = geraft.open(directory / "n1", geraft.sql.Database, id="n1", members={"n1": address(0)})
    database.executescript(
        "create table dogs (id integer primary key, name text not null unique, weight real, born text default"
        " current_timestamp, picture blob);"
        "create index by_weight on dogs (weight);"
        "create view heavy as select name from dogs where weight > 10;"
        "create table log (dog integer references dogs, what text);"
        "create trigger noted after insert on dogs begin insert into log values (new.id, 'came'); end;"
    )
    dogs = [(f"dog {number}", number / 2, b"\x00" * number) for number in range(40)]
    database.executemany("insert into dogs (name, weight, picture) values (?, ?, ?)", dogs)
    database.execute("insert into dogs (name, weight) values (hex(randomblob(8)), 99.5)")
    database.node.take_snapshot()
    statements = ("update dogs set weight = weight + 1 where id < 9", "delete from log where dog > 9")
    database.transaction([(statement, ()) for statement in statements])
    return {"tables": _tables(database)}


def read_sql(directory: Path, held: Held) -> Held:
    import geraft
    import geraft.sql

    with geraft.open(directory / "n1", geraft.sql.Database, id="n1", listen=ANY_ADDRESS) as database:
        _wait_for_newest_level(database.node)
        found = {"tables": _tables(database)}
        database.execute("insert into dogs (name) values ('new')")
        assert database.execute("select what from log order by rowid desc").fetchone()[0] == "came"
        database.execute("delete from log where rowid = (select max(rowid) from log)")
        database.execute("delete from dogs where name = 'new'")
        return found


# Objects and feeds ----------------------------------------------------------------------------------------------------


def write_objects(directory: Path) -> Held:
    from bank import Bank

    import geraft

    bank = geraft.open(directory / "n1", Bank, id="n1", members={"n1": address(0)})
    positions = {}
    for number in range(60):
        bank.deposit(f"client {number % 20}", number + 1)
    for name, count in (("search", 40), ("mails", 20)):
        with bank.node.feed(name, after=0, shared=name == "mails", timeout_seconds=TIMEOUT_SECONDS) as feed:
            for _ in range(count):
                next(feed)
            feed.acknowledge()
            positions[name] = feed.position
    bank.node.take_snapshot()
    bank.hold("seat", 10_000_000.0)
    once = bank.with_options(exactly_once=True)
    for _ in range(5):
        once.deposit("once", 5)
    return {"accounts": bank.all(), "drawn": bank.draw(), "seats": bank.seats(), "feeds": positions}


def read_objects(directory: Path, held: Held) -> Held:
    from bank import Bank

    import geraft

    with geraft.open(directory / "n1", Bank, id="n1", listen=ANY_ADDRESS) as bank:
        _wait_for_newest_level(bank.node)
        return {
            "accounts": bank.all(),
            "drawn": bank.last_drawn(),
            "seats": bank.seats(),
            "feeds": dict(_positions(bank.node, held["feeds"])),
        }


def _positions(node: Any, names: Any) -> Iterator[tuple[str, int]]:
    """Yield the index before the first item of each feed."""
    for name in names:
        with node.feed(name, shared=name == "mails", timeout_seconds=TIMEOUT_SECONDS) as feed:
            yield name, next(feed).index - 1


# Databases of geraft.db, and a backup of them -------------------------------------------------------------------------

DATABASES = ("default", "Archive", "late")
"""The name of a page store escapes capital letters. The database `late` is in no snapshot."""


def _databases(store: Any) -> Held:
    """Return the content of each database and of the structures. A digest stands for the rows."""
    import geraft.db

    found: Held = {"beside": store.dict("beside").copy()}
    for name in DATABASES:
        with closing(geraft.db.connect(store, name)) as connection:
            tables = [table for (table,) in connection.execute("select name from sqlite_master where type = 'table'")]
            rows = {table: connection.execute(f"select * from {table}").fetchall() for table in tables}
            found[name] = {
                "schema": [sql for (sql,) in connection.execute("select sql from sqlite_master where sql not null")],
                "rows": {table: [len(one), sha256(repr(one).encode()).hexdigest()] for table, one in rows.items()},
                "integrity": connection.execute("pragma integrity_check").fetchone()[0],
            }
    return found


def write_databases(directory: Path) -> Held:
    import geraft.db
    from geraft.structures import Structures

    config = Config(trailing_entries=1, command_bytes_max=64 * 1024)  # a larger transaction stages its pages
    store = geraft.open(directory / "n1", Structures, id="n1", members={"n1": address(0)}, config=config)
    shop, archive, late = (geraft.db.connect(store, name, isolation_level=None) for name in DATABASES)
    shop.executescript(
        "create table orders (id integer primary key, item text not null unique, price real, picture blob);"
        "create index by_price on orders (price);"
        "create table log (id integer references orders, what text);"
        "create trigger noted after insert on orders begin insert into log values (new.id, 'came'); end;"
    )
    insert = "insert into orders (item, price, picture) values (?, ?, ?)"
    for number in range(20):
        shop.execute(insert, (f"żółć {number}", number / 2, bytes([number]) * 300))
    archive.execute("create table years as select 2025 as year")
    store.node.take_snapshot()
    archive.execute("insert into years values (2026)")
    store.dict("beside")["before"] = "the snapshot"
    store.node.take_snapshot()  # the log is cut behind the older of two snapshots
    wait_until(lambda: store.node.status().log_base_index > 0)
    backup = [sys.executable, "-m", "geraft", "backup", str(directory / "backup"), "--seeds", address(0)]
    subprocess.run(backup, check=True, stdout=sys.stderr)
    backed_up = _databases(store)

    shop.execute("update orders set price = price + 1 where id < 9")
    shop.execute(insert, ("large", None, b"\x00\xff" * 50_000))
    shop.execute("delete from log where id > 15")
    late.execute("create table notes as select 'after the snapshot' as note")
    store.dict("beside")["after"] = "the snapshot"
    committed = _databases(store)
    archive.execute("begin immediate")  # the process ends with the write lease, and without a commit
    archive.execute("delete from years")
    return {"with its page stores": committed, "from snapshot and log": committed, "backup": backed_up}


def read_databases(directory: Path, held: Held) -> Held:
    import geraft.db
    from geraft.structures import Structures

    rebuilt, restored = (directory / f"{name} {time.time_ns()}" for name in ("rebuilt", "restored"))
    shutil.copytree(directory / "n1", rebuilt, ignore=shutil.ignore_patterns("databases", "*.sock"))
    options = ["--id", "n1", "--data-dir", str(restored), "--bootstrap", f"n1={address(9)}"]
    options += ["--app", "geraft.structures:Structures"]
    _restore(directory / "backup", options)
    found = {}
    for how, path in (
        ("with its page stores", directory / "n1"),
        ("from snapshot and log", rebuilt),
        ("backup", restored),
    ):
        with geraft.open(path, Structures, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS) as store:
            found[how] = _databases(store)
            with closing(geraft.db.connect(store, isolation_level=None)) as connection:  # it can still be written
                connection.executescript("create table new (id); drop table new")
    return found


# Models of Django and SQLAlchemy, in directories that only their settings name ----------------------------------------

ALIASES = ("default", "archive")


def _django_model(directory: Path) -> Any:
    import django
    from django.conf import settings
    from django.db import models

    settings.configure(
        INSTALLED_APPS=["geraft_django"],
        SECRET_KEY=KEY,
        GERAFT={"DIRECTORY": directory / "django"},
        DATABASES={alias: {"ENGINE": "geraft_django.db"} for alias in ALIASES},
    )
    django.setup()

    class Order(models.Model):
        id = models.AutoField(primary_key=True)
        price = models.DecimalField(max_digits=8, decimal_places=2)
        placed = models.DateTimeField()
        items = models.JSONField()

        class Meta:
            app_label = "shop"

    return Order


def _sqlalchemy_table(directory: Path) -> tuple[Any, Any]:
    from sqlalchemy import JSON, Column, DateTime, MetaData, Table, create_engine

    (directory / "sqlalchemy").mkdir(exist_ok=True)
    table = Table("stock", MetaData(), Column("counted", DateTime), Column("items", JSON))
    return create_engine(f"geraft://{directory}/sqlalchemy"), table


def _models(model: Any, engine: Any, table: Any) -> Held:
    found = {alias: [list(map(str, row)) for row in model.objects.using(alias).values_list()] for alias in ALIASES}
    with engine.connect() as connection:
        return {**found, "stock": [list(map(str, row)) for row in connection.execute(table.select())]}


def write_models(directory: Path) -> Held:
    from django.db import connections

    import geraft.db  # noqa: F401  # a release without databases ends here

    model, (engine, table) = _django_model(directory), _sqlalchemy_table(directory)
    placed = datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC)
    for alias in ALIASES:
        with connections[alias].schema_editor() as editor:
            editor.create_model(model)
        model.objects.using(alias).create(price=Decimal("1.50"), placed=placed, items={alias: [1, None]})
    with engine.begin() as connection:
        table.create(connection)
        connection.execute(table.insert().values(counted=placed, items={"tea": 5}))
    return _models(model, engine, table)


def read_models(directory: Path, held: Held) -> Held:
    return _models(_django_model(directory), *_sqlalchemy_table(directory))


# Outcomes of calls that are in no snapshot ----------------------------------------------------------------------------


def write_outcomes(directory: Path) -> Held:
    from till import Till

    import geraft

    till = geraft.open(directory / "n1", Till, id="n1", members={"n1": address(0)})
    for call, argument in ((till.add, 500), (till.add, -1), (till.split, 0), (till.note, "counted"), (till.add, 20)):
        with suppress(GeraftError, ZeroDivisionError):
            call(argument)
        time.sleep(0.2)  # within a burst of writes, a node does not record the hash of each state
    return till.content()


def read_outcomes(directory: Path, held: Held) -> Held:
    from till import Till

    import geraft

    with geraft.open(directory / "n1", Till, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS) as till:
        _wait_for_newest_level(till.node)
        return till.content()


# Uploads --------------------------------------------------------------------------------------------------------------


def _uploads(files: Any, folder: str = ".") -> Held:
    """Return the ETag, size, time and digest of each file below the folder."""
    from geraft.db.uploads import Upload

    folders, names = files.listdir(folder)
    found: Held = {name: _uploads(files, f"{folder}/{name}") for name in folders}
    for name in names:
        file = Upload(files, f"{folder}/{name}")
        found[name] = [file.id, file.size, file.modified, sha256(file.read()).hexdigest()]
    return found


def write_uploads(directory: Path) -> Held:
    import geraft
    from geraft.db.uploads import CHUNK_BYTES, Uploads
    from geraft.structures import Structures

    store = geraft.open(directory / "n1", Structures, id="n1", members={"n1": address(0)})
    files = Uploads(store)
    files.save("pictures/2026/żółć.png", [b"\x00" * CHUNK_BYTES, b"the second chunk"])
    for name in ("empty", "replaced.txt", "deleted.txt"):
        files.save(name, [])
    store.node.take_snapshot()
    files.save("replaced.txt", [b"after the snapshot"], overwrite=True, mtime=1_700_000_000.5)
    files.delete("deleted.txt")
    return _uploads(files)


def read_uploads(directory: Path, held: Held) -> Held:
    import geraft
    from geraft.db.uploads import Upload, Uploads
    from geraft.structures import Structures

    with geraft.open(
        directory / "n1", Structures, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS
    ) as store:
        files = Uploads(store)
        assert Upload(files, files.save("new", [b"content"])).read() == b"content"
        files.delete("new")  # also removes unfinished uploads, and must spare the stored files
        return _uploads(files)


# A continuous backup, plain and encrypted: a full backup, and the later writes in segments ----------------------------


def _notes(store: Any) -> Held:
    import geraft.db

    with closing(geraft.db.connect(store)) as connection:
        rows = [note for (note,) in connection.execute("select note from notes")]
    return {"rows": rows, "list": store.list("notes").copy()}


def write_continuous_backup(directory: Path, key_file: str = "") -> Held:
    import geraft.db
    from geraft import ContinuousBackup
    from geraft.structures import Structures

    def add(store: Any, note: str) -> None:
        with closing(geraft.db.connect(store, isolation_level=None)) as connection:
            connection.execute("create table if not exists notes (note)")
            connection.execute("insert into notes values (?)", (note,))
        store.list("notes").append(note)

    def wait_until_saved(node: Any) -> None:
        index = node.status().last_applied
        wait_until(lambda: any(feed.index >= index for feed in node.status().feeds))

    with geraft.open(directory / "n1", Structures, id="n1", members={"n1": address(0)}) as store:
        add(store, "in the full backup")
    backup = ContinuousBackup(str(directory / "bucket"), key_file)
    with geraft.open(directory / "n1", Structures, id="n1", backup=backup) as store:
        wait_until_saved(store.node)
        add(store, "in a segment")
        wait_until_saved(store.node)
        add(store, "before the moment")
        held = {"moment": datetime.now(UTC).isoformat(), "earlier": _notes(store)}
        time.sleep(0.05)  # the next entry must have a later time
        add(store, "after the moment")
        wait_until_saved(store.node)
        held["newest"] = _notes(store)
    shutil.rmtree(directory / "n1")
    return held


def read_continuous_backup(directory: Path, held: Held, *key_option: str) -> Held:
    import geraft
    from geraft.structures import Structures

    found = {"moment": held["moment"]}
    for name, time_option in (("earlier", ["--at", held["moment"]]), ("newest", [])):
        restored = directory / f"restored {time.time_ns()}"
        options = ["--id", "n1", "--data-dir", str(restored), "--bootstrap", f"n1={address(9)}"]
        options += ["--app", "geraft.structures:Structures", *time_option, *key_option]
        _restore(directory / "bucket", options)
        with geraft.open(restored, Structures, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS) as store:
            found[name] = _notes(store)
    return found


def write_encrypted_backup(directory: Path) -> Held:
    (directory / "key").write_text(KEY + "\n")
    return write_continuous_backup(directory, str(directory / "key"))


def read_encrypted_backup(directory: Path, held: Held) -> Held:
    return read_continuous_backup(directory, held, "--key-file", str(directory / "key"))


# Three voters with cleaned page files, snapshots that refer to these files, and read leases ---------------------------

VOTERS = {f"n{number + 1}": address(number) for number in range(3)}


def _data_files(directory: Path) -> set[Path]:
    return set(directory.glob("*/databases/default.*.data"))


def _open_voters(directory: Path, stack: ExitStack) -> list[Any]:
    import geraft
    from geraft.structures import Structures

    config = Config(trailing_entries=1, acceptable_pause_seconds=TIMEOUT_SECONDS)
    stores = [
        stack.enter_context(geraft.open(directory / id, Structures, id=id, members=VOTERS, config=config))
        for id in VOTERS
    ]
    stores[0].node.wait_for_leader(TIMEOUT_SECONDS)
    return stores


def _execute(stores: list[Any], sql: str, name: str = "default") -> None:
    """Execute a script, and wait until each voter has applied it."""
    import geraft.db

    with closing(geraft.db.connect(stores[0], name, isolation_level=None)) as connection:
        connection.executescript(sql)
    for store in stores:
        _databases(store)


def _take_snapshots(stores: list[Any], note: str) -> None:
    _execute(stores, f"insert into notes values ('{note}')")
    for store in stores:
        store.node.take_snapshot()


def _hold_leases(stores: list[Any]) -> bool:
    """Make a lease read on each node, and return whether all of them hold a read lease."""
    for store in stores:
        store.with_options(consistency="lease").dict("beside").copy()
    return all(store.node.status().has_read_lease for store in stores)


def write_three_voters(directory: Path) -> Held:
    """Each start of a node begins a new data file, so cleaning empties the small file of the previous start."""
    import geraft.pages.files  # noqa: F401  # a release without page files ends here

    with ExitStack() as stack:
        stores = _open_voters(directory, stack)
        _execute(
            stores, "create table kept as select 'only cleaning moves this row' as note; create table notes (note)"
        )
        _execute(stores, "create table years as select 2025 as year", "Archive")
        stores[0].dict("beside")["before"] = "the snapshots"
        _take_snapshots(stores, "first start")
    first_files = _data_files(directory)

    with ExitStack() as stack:
        stores = _open_voters(directory, stack)
        _databases(stores[0])
        assert first_files <= _data_files(directory), "the start has rebuilt the files"
        while first_files & _data_files(directory):
            _take_snapshots(stores, "second start")

    stores = _open_voters(directory, ExitStack())
    wait_until(lambda: _hold_leases(stores))
    _execute(stores, "insert into notes values ('third start')")
    wait_until(lambda: sum(b"only cleaning" in path.read_bytes() for path in _data_files(directory)) == 2 * len(VOTERS))
    _take_snapshots(stores, "third start")  # the older snapshot still needs the file that has just been cleaned
    stores[0].dict("beside")["after"] = "the snapshots"
    _execute(stores, "create table notes as select 'after the snapshots' as note", "late")
    _execute(stores, "insert into notes values ('after the snapshots')")
    held = {id: _databases(store) for id, store in zip(VOTERS, stores, strict=True)}
    wait_until(lambda: _hold_leases(stores))
    return {"voters": held, "deleted files": sorted(str(path.relative_to(directory)) for path in first_files)}


def read_three_voters(directory: Path, held: Held) -> Held:
    from geraft.objects.factory import app_from_factory
    from geraft.structures import Structures
    from geraft.testing.cluster import free_addresses

    dial = dict(zip(VOTERS.values(), free_addresses(len(VOTERS)), strict=True))
    with ExitStack() as stack:
        stores = []
        for id, stored_address in VOTERS.items():  # geraft.open can't dial other addresses
            app, storage = to_raft_app(app_from_factory(Structures)), SqliteStorage(str(directory / id / "log.db"))
            node = stack.enter_context(RaftNode(app, storage, id=id, listen=dial[stored_address], dial=dial))
            stores.append(Structures.over(node, timeout_seconds=TIMEOUT_SECONDS))
        for store in stores:
            store.node.wait_for_leader(TIMEOUT_SECONDS)
            store.node.tune(acceptable_pause_seconds=TIMEOUT_SECONDS)  # at the start, it would delay the election
        found = {id: _databases(store) for id, store in zip(VOTERS, stores, strict=True)}
        _execute(stores, "create table new (id); drop table new")
        return {**held, "voters": found}


# Class attributes and global variables that only snapshots have -------------------------------------------------------


def _cut_log(node: Any, write: Callable[[], object]) -> None:
    """Make two snapshots with a write before each, so that only snapshots have the effect of all earlier entries."""
    index = node.status().last_applied
    for _ in range(2):
        write()
        node.take_snapshot()
    wait_until(lambda: node.status().log_base_index >= index)


def write_variables(directory: Path) -> Held:
    import geraft.objects.carried_variables  # a release whose snapshots lack such variables ends here
    from shop import Shop

    shop = geraft.open(directory / "n1", Shop, id="n1", members={"n1": address(0)}, config=Config(trailing_entries=1))
    shop.remove_banner()
    shop.order("tea")
    _cut_log(shop.node, lambda: shop.order("rice"))
    shop.pay(1)
    return shop.content()


def read_variables(directory: Path, held: Held) -> Held:
    from shop import Shop

    import geraft

    with geraft.open(directory / "n1", Shop, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS) as shop:
        _wait_for_newest_level(shop.node)
        return shop.content()


# Deletions from caches, and the fills that they drop ------------------------------------------------------------------

FILLED_KEYS = ("filled early", "filled late", "deleted early", "deleted late", "missed again")
"""An early event is only in the snapshots, and a late one only in the log."""


def _fill(store: Any, name: str, keys: Iterable[str], deletion_count: int) -> None:
    """Write the fills of a request that has missed the keys when the cluster had counted so many deletions."""
    store.cache_fill(name, [(key, "value", 0, deletion_count) for key in keys], 0, 3)


def _cached_keys(store: Any) -> Held:
    return {name: sorted(store.cache(name).get_many(FILLED_KEYS)) for name in ("pages", "cleared")}


def write_caches(directory: Path) -> Held:
    import geraft.structures.base.deletions  # a release without fills ends here
    from geraft.structures import Structures

    config = Config(trailing_entries=1)
    store = geraft.open(directory / "n1", Structures, id="n1", members={"n1": address(0)}, config=config)
    _fill(store, "pages", ["filled early"], deletion_count=0)
    store.cache("pages").delete_many(["deleted early", "missed again"])
    store.cache("cleared").clear()
    _cut_log(store.node, store.counter("snapshots").add)
    store.cache("pages").delete("deleted late")
    for name in ("pages", "cleared"):
        _fill(store, name, ["filled late", "deleted early", "deleted late"], deletion_count=0)
    _fill(store, "pages", ["missed again"], deletion_count=3)
    return _cached_keys(store)


def read_caches(directory: Path, held: Held) -> Held:
    import geraft
    from geraft.structures import Structures

    with geraft.open(
        directory / "n1", Structures, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS
    ) as store:
        return _cached_keys(store)


# A node that has run with the setting `learner` -----------------------------------------------------------------------


def _sqlite_node(directory: Path, id: str, kind: type[KeyValueApp] = KeyValueApp, **options: Any) -> RaftNode:
    (directory / id).mkdir(exist_ok=True)
    storage = SqliteStorage(str(directory / id / "log.db"))
    return RaftNode(to_raft_app(kind()), storage, id=id, config=Config(trailing_entries=1), **options)


def write_learner(directory: Path) -> Held:
    from geraft.storage.newcomer_mark import LearnerMark  # noqa: F401  # a release without log.db.learner ends here

    voter = _sqlite_node(directory, "n1", bootstrap={"n1": address(0)}).start()
    voter.apply(put("before", b"the learner"), TIMEOUT_SECONDS)
    learner = _sqlite_node(directory, "n2", listen=address(1), join=[address(0)], learner=True).start()
    wait_until(lambda: voter.cluster_info().learners)

    def write() -> None:
        index = voter.commit(put("after", b"the learner"), TIMEOUT_SECONDS)
        wait_until(lambda: learner.status().last_applied >= index)

    write()
    _cut_log(learner, write)  # the entry that added the node would also show that it has never voted
    return pairs_of(learner)


def read_learner(directory: Path, held: Held) -> Held:
    """Start the learner without its setting, and wait until it has become a voter."""
    from geraft.testing.cluster import free_addresses

    first, second = free_addresses(2)
    dial = {address(0): first, address(1): second}
    with (
        _sqlite_node(directory, "n1", listen=first, dial=dial) as voter,
        _sqlite_node(directory, "n2", listen=second, join=[first], dial=dial) as learner,
    ):
        voter.wait_for_leader(TIMEOUT_SECONDS)
        wait_until(lambda: not voter.cluster_info().learners)
        return pairs_of(learner)


# A Flask site with a class of its own ---------------------------------------------------------------------------------


def _site_store(directory: Path) -> Any:
    """Open the site's node. Its class has no commands of its own, so only the file own-class reveals the class."""
    from flask import Flask
    from geraft_flask import Geraft

    from geraft.structures import Structures

    app = Flask("site")
    app.config.update(SECRET_KEY=KEY, GERAFT_DIRECTORY=str(directory / "n1"))
    return Geraft(app, type("SiteStore", (Structures,), {})).object


def write_own_class(directory: Path) -> Held:
    import geraft.frameworks.own_class  # noqa: F401  # a release without that file ends here

    stock = _site_store(directory).dict("stock")
    stock["tea"] = 5
    return stock.copy()


def read_own_class(directory: Path, held: Held) -> Held:
    with _site_store(directory) as store:
        return store.dict("stock").copy()


# Declared variables, in snapshots and in a log without a snapshot -----------------------------------------------------


def _fill_depot(directory: Path, *, has_snapshots: bool) -> Held:
    import geraft.objects.declared_variables  # a release without declarations ends here

    # isort: split
    from depot import Depot

    config = Config(trailing_entries=1)
    depot = geraft.open(directory / "n1", Depot, id="n1", members={"n1": address(0)}, config=config)
    depot.remove_banner()
    depot.order("tea")
    if has_snapshots:
        _cut_log(depot.node, lambda: depot.order("rice"))
    with suppress(GeraftError, ValueError):  # the replay must undo this call too
        depot.order("tea")
    depot.pay("tea")
    return depot.content()


def write_declared_variables(directory: Path) -> Held:
    return _fill_depot(directory, has_snapshots=True)


def read_declared_variables(directory: Path, held: Held) -> Held:
    from depot import Depot

    import geraft

    with geraft.open(directory / "n1", Depot, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS) as depot:
        _wait_for_newest_level(depot.node)
        return depot.content()


def write_declared_from_start(directory: Path) -> Held:
    return _fill_depot(directory, has_snapshots=False)


read_declared_from_start = read_declared_variables


# A commit record of two terms, and a copy of the log from the first term ----------------------------------------------


def write_commit_record(directory: Path) -> Held:
    import geraft.runtime.commit_record  # noqa: F401  # a release without log.db.commit ends here

    for start in ("first", "second"):
        with _sqlite_node(directory, "n1", bootstrap={"n1": address(0)}) as node:
            node.apply(put(start, b"start"), TIMEOUT_SECONDS)
            held = pairs_of(node)
        if start == "first":
            shutil.copy(directory / "n1" / "log.db", directory / "older.db")
    return held


def read_commit_record(directory: Path, held: Held) -> Held:
    with _sqlite_node(directory, "n1", listen=ANY_ADDRESS) as node:
        node.wait_for_leader(TIMEOUT_SECONDS)
        return pairs_of(node)


# A snapshot of another log, in a repository from which the node can't move it -----------------------------------------


def _bucket_node(directory: Path, log_name: str, **options: Any) -> RaftNode:
    repository = FileRepository(str(directory / "bucket"))
    repository.local_directory = ""  # as for a bucket
    storage = SqliteStorage(str(directory / log_name))
    return RaftNode(to_raft_app(KeyValueApp(), repository), storage, id="n1", **options)


def _bucket_content(node: RaftNode, directory: Path) -> Held:
    return {"pairs": pairs_of(node), "snapshots": FileRepository(str(directory / "bucket")).indexes()}


def write_spared_snapshots(directory: Path) -> Held:
    import geraft.storage.spared_snapshots  # noqa: F401  # a release without log.db.spared ends here

    with _bucket_node(directory, "log.db", bootstrap={"n1": address(0)}) as node:
        for number in range(5):  # a snapshot beyond the end of the log would keep the node from starting
            node.apply(put("own", b"%d" % number), TIMEOUT_SECONDS)
    with _bucket_node(directory, "other.db", bootstrap={"n1": address(0)}) as node:
        node.apply(put("foreign", b""), TIMEOUT_SECONDS)
        node.take_snapshot()
    for path in list(directory.glob("other.db*")):
        path.unlink()
    node = _bucket_node(directory, "log.db").start()
    node.apply(put("own", b"last"), TIMEOUT_SECONDS)
    node.take_snapshot()  # from now on, only the list protects the foreign snapshot
    return _bucket_content(node, directory)


def read_spared_snapshots(directory: Path, held: Held) -> Held:
    with _bucket_node(directory, "log.db", listen=ANY_ADDRESS) as node:
        node.wait_for_leader(TIMEOUT_SECONDS)
        return _bucket_content(node, directory)


# The second of three machines, which waits for its vote, and the voter that its recovery has superseded ---------------


def _machine(directory: Path, id: str, **options: Any) -> RaftNode:
    """Return a node with the cluster's secret, which admits a machine that the list of the voter lacks."""
    return _sqlite_node(directory, id, secret=(directory / "secret").read_text(), **options)


def _start_two_of_three(directory: Path) -> tuple[RaftNode, RaftNode]:
    import geraft.runtime.startup.vote_deferral  # noqa: F401  # a release that defers no vote ends here
    from geraft.security.secret import new_secret

    (directory / "secret").write_text(new_secret())
    voter = _machine(directory, "n1", bootstrap={"n1": address(0)}).start()
    voter.apply(put("before", b"the second machine"), TIMEOUT_SECONDS)
    learner = _machine(directory, "n2", bootstrap=VOTERS).start()
    wait_until(lambda: learner.status().vote_error and not learner.status().not_ready_reason)
    return voter, learner


def _roles(node: RaftNode) -> Held:
    info = node.cluster_info()
    return {"pairs": pairs_of(node), "members": len(info.members), "learners": len(info.learners)}


def write_deferred_vote(directory: Path) -> Held:
    _, learner = _start_two_of_three(directory)
    return _roles(learner)


def read_deferred_vote(directory: Path, held: Held) -> Held:
    """Start the learner without its member list, and wait until it has either deferred its vote or obtained it."""
    from geraft.runtime.startup.vote_deferral import NO_PARTNER
    from geraft.testing.cluster import free_addresses

    first, second = free_addresses(2)
    dial = {address(0): first, address(1): second}
    with (
        _machine(directory, "n1", listen=first, dial=dial) as voter,
        _machine(directory, "n2", listen=second, dial=dial) as learner,
    ):
        voter.wait_for_leader(TIMEOUT_SECONDS)
        wait_until(lambda: NO_PARTNER in learner.status().vote_error or not learner.cluster_info().learners)
        return _roles(learner)


def _state_unless_refused(directory: Path, id: str, **options: Any) -> Held | str:
    try:
        with _machine(directory, id, **options) as node:
            node.wait_for_leader(TIMEOUT_SECONDS)
            return pairs_of(node)
    except BootstrapRefused:
        return "refused"


def write_superseded_voter(directory: Path) -> Held:
    voter, learner = _start_two_of_three(directory)
    from geraft.recovery import recover

    voter.stop()
    learner.stop()
    recover(SqliteStorage(str(directory / "n2" / "log.db")))
    recovered = _machine(directory, "n2", bootstrap=VOTERS).start()
    recovered.apply(put("after", b"the recovery"), TIMEOUT_SECONDS)
    return {"n1": _state_unless_refused(directory, "n1", bootstrap={"n1": address(0)}), "n2": pairs_of(recovered)}


def read_superseded_voter(directory: Path, held: Held) -> Held:
    """Start one node at a time, so that only the mark can stop n1."""
    from geraft.testing.cluster import free_addresses

    dial = dict(zip(VOTERS.values(), free_addresses(len(VOTERS)), strict=True))
    return {id: _state_unless_refused(directory, id, listen=dial[VOTERS[id]], dial=dial) for id in held}


# The last known address of a host name --------------------------------------------------------------------------------

HOST_NAME = "n1.invalid"
NAMED_ADDRESS = address(0).replace("127.0.0.1", HOST_NAME)


def _replace_name_server(ip: str | None) -> None:
    """Let this process resolve HOST_NAME to the address. With None, its lookups fail."""
    getaddrinfo = socket.getaddrinfo

    def look_up(host: str, *arguments: Any, **options: Any) -> Any:
        if host == HOST_NAME and ip is None:
            raise socket.gaierror(socket.EAI_AGAIN, "the name server is down")
        return getaddrinfo(ip if host == HOST_NAME else host, *arguments, **options)

    socket.getaddrinfo = look_up


def write_addresses(directory: Path) -> Held:
    import geraft.transport.protocol.address_file  # noqa: F401  # a release without log.db.addresses ends here

    _replace_name_server("127.0.0.1")
    _sqlite_node(directory, "n1", bootstrap={"n1": NAMED_ADDRESS}, insecure=True).start()
    wait_until((directory / "n1" / "log.db.addresses").exists)
    return {NAMED_ADDRESS: [["127.0.0.1", 7700]]}


def read_addresses(directory: Path, held: Held) -> Held:
    from geraft.transport.protocol.resolver import NameNotResolved, resolve

    _replace_name_server(None)
    with _sqlite_node(directory, "n1", listen=ANY_ADDRESS, insecure=True):
        try:
            return {NAMED_ADDRESS: resolve(NAMED_ADDRESS)}
        except NameNotResolved:
            return {NAMED_ADDRESS: []}


# The settings of a site's backup, for programs that have only a URL ---------------------------------------------------


def write_backup_settings(directory: Path) -> Held:
    from flask import Flask
    from geraft_flask import Geraft

    import geraft.settings.backup_record  # noqa: F401  # a release without the file backup-settings ends here

    (directory / "key").write_text(KEY + "\n")
    held = {"key_file": str(directory / "key"), "keep_days": 30.5}
    app = Flask("site")
    app.config.update(SECRET_KEY=KEY, GERAFT_DIRECTORY=str(directory / "n1"))
    app.config.update({f"GERAFT_BACKUP_{name.upper()}": value for name, value in held.items()})
    app.config.update(GERAFT_BACKUP_URL="memory://bucket")
    Geraft(app).object.dict("stock")["tea"] = 5
    return held


def read_backup_settings(directory: Path, held: Held) -> Held:
    """Return the backup settings of a program that has no key file, and a shorter retention."""
    from geraft import ContinuousBackup
    from geraft.settings.backup_record import with_recorded_settings

    os.environ["GERAFT_BACKUP_KEEP_DAYS"] = "1"
    backup = with_recorded_settings(str(directory / "n1"), ContinuousBackup("memory://bucket", keep_days=1))
    return {"key_file": backup.key_file, "keep_days": backup.keep_days}


# The commands of feature level 7, in snapshots and in the log ---------------------------------------------------------

PHASES = ("early", "late")
"""The early commands are only in the snapshots, and the late ones only in the log."""


def _use_level_7(store: Any, phase: str) -> None:
    store.cache("limited", bytes_max=10_000).set_many({f"{phase} {number}": bytes(4100) for number in range(2)})
    store.cache("limited", bytes_max=10_000).add(f"{phase} added", bytes(4100))
    for name, seconds in ((f"{phase} brief", 0.5), (f"{phase} lasting", 10_000_000)):
        store.dicts_change_and_expire([], [(name, "key", ["value"], 0)], [(name, [], seconds)])
    for name in (f"{phase} alone", f"{phase} in a group"):
        store.claim("lock", name, b"claim", 0.5)
    store.claims_renew_in_groups([], [(phase.encode(), 10_000_000, 1, 0, [(f"{phase} in a group", [b"claim"])], [])])


def _effects_of_level_7(store: Any) -> Held:
    dicts = [f"{phase} {kind}" for phase in PHASES for kind in ("brief", "lasting")]
    locks = [f"{phase} {kind}" for phase in PHASES for kind in ("alone", "in a group")]
    keys = [f"{phase} {key}" for phase in PHASES for key in (0, 1, "added")]
    return {
        "cached": sorted(store.cache("limited").get_many(keys)),
        "expiring dicts": [name for name in dicts if store.dict(name) and store.dict(name).ttl_seconds("key")],
        "held locks": [name for name in locks if store.lock(name).locked()],
    }


def write_level_7(directory: Path) -> Held:
    import geraft.structures.coordination.lease_groups  # a release without level 7 ends here
    from geraft.structures import Structures

    config = Config(trailing_entries=1)
    store = geraft.open(directory / "n1", Structures, id="n1", members={"n1": address(0)}, config=config)
    _use_level_7(store, "early")
    _cut_log(store.node, store.counter("snapshots").add)
    _use_level_7(store, "late")
    wait_until(lambda: not store.lock("late alone").locked())
    return _effects_of_level_7(store)


def read_level_7(directory: Path, held: Held) -> Held:
    from geraft.structures import Structures

    with _open(directory, Structures) as store:
        return _effects_of_level_7(store)


def _open(directory: Path, kind: type) -> Any:
    import geraft

    return geraft.open(directory / "n1", kind, id="n1", listen=ANY_ADDRESS, timeout_seconds=TIMEOUT_SECONDS)


# A subclass of Structures with calls after its last snapshot ----------------------------------------------------------


def _sales(stall: Any) -> Held:
    return {
        "served": stall.served(),
        "stock": stall.dict("stock").copy(),
        "sales": stall.counter("sales").value,
        "deliveries": stall.queue("deliveries").qsize(),
        "receipts": list(stall.cache("receipts").get_many(["ann", "bob", "cem", "dan"])),
    }


def write_subclass(directory: Path) -> Held:
    import geraft.structures.collections.cache_sizes  # a release without limits in bytes ends here

    # isort: split
    from stall import Stall

    stall = geraft.open(directory / "n1", Stall, id="n1", members={"n1": address(0)}, config=Config(trailing_entries=1))
    stall.dict("stock")["tea"] = 5
    stall.sell("ann", "tea")
    _cut_log(stall.node, stall.counter("snapshots").add)
    stall.sell("bob", "tea")
    with suppress(GeraftError):  # the replay must undo this call too
        stall.sell("cem", "rice")
    stall.sell("dan", "tea")
    return _sales(stall)


def read_subclass(directory: Path, held: Held) -> Held:
    from stall import Stall

    with _open(directory, Stall) as stall:
        _wait_for_newest_level(stall.node)
        return _sales(stall)


# A checkpoint between the snapshot and the end of the log -------------------------------------------------------------


def write_checkpoint(directory: Path) -> Held:
    import geraft.db
    import geraft.pages.checkpoints  # a release without checkpoints ends here
    from geraft.structures import Structures

    config = Config(compaction_log_bytes=128 * 1024)
    store = geraft.open(directory / "n1", Structures, id="n1", members={"n1": address(0)}, config=config)
    connection = geraft.db.connect(store, isolation_level=None)
    connection.execute("create table notes (note, filler)")

    def add(note: str, size_kib: int) -> None:
        store.dict("beside")[note] = size_kib
        connection.execute("insert into notes values (?, ?)", (note, b"\xff" * size_kib * 1024))

    add("in the snapshot", 600)
    store.node.take_snapshot()
    add("in the checkpoint", 200)  # too little for another snapshot
    index = store.node.status().last_applied
    checkpoints = FileRepository(str(directory / "n1" / "databases" / "checkpoint"))
    wait_until(lambda: max(checkpoints.indexes(), default=0) >= index)
    add("in the log", 0)
    return _databases(store)


def read_checkpoint(directory: Path, held: Held) -> Held:
    from geraft.structures import Structures

    with _open(directory, Structures) as store:
        return _databases(store)


# The record of an app that declares its name --------------------------------------------------------------------------


def _named_node(directory: Path, name: str, **options: Any) -> RaftNode:
    class NamedApp(KeyValueApp, name=name):
        pass

    return RaftNode(to_raft_app(NamedApp()), SqliteStorage(str(directory / "log.db")), id="n1", **options)


def write_app_record(directory: Path) -> Held:
    import geraft.storage.app_record  # noqa: F401  # a release without log.db.app ends here

    node = _named_node(directory, "stock", bootstrap={"n1": address(0)}).start()
    node.apply(put("tea", b"5"), TIMEOUT_SECONDS)
    return {"orders": "refused", "stock": pairs_of(node)}


def read_app_record(directory: Path, held: Held) -> Held:
    """Return what an app of each name finds."""
    from geraft.errors import StorageForeign

    found: Held = {}
    for name in held:
        try:
            with _named_node(directory, name, listen=ANY_ADDRESS) as node:
                found[name] = pairs_of(node)
        except StorageForeign:
            found[name] = "refused"
    return found


# A voter in quarantine ------------------------------------------------------------------------------------------------


class WrongApp(KeyValueApp):
    def state_hash(self, entry_index: int, anew: bool) -> bytes:
        return b"another state"


def write_quarantine(directory: Path) -> Held:
    import geraft.storage.quarantine_record  # noqa: F401  # a release without log.db.diverged ends here

    nodes = []
    for id in VOTERS:
        (directory / id).mkdir()
        app = to_raft_app(WrongApp() if id == "n3" else KeyValueApp())
        config = Config(state_check_entries=5, leader_priority=int(id != "n3"))
        storage = SqliteStorage(str(directory / id / "log.db"))
        nodes.append(RaftNode(app, storage, id=id, bootstrap=VOTERS, config=config).start())

    def is_marked() -> bool:
        nodes[0].apply(put("key", b"value"), TIMEOUT_SECONDS)
        return (directory / "n3" / "log.db.diverged").exists()

    nodes[0].wait_for_leader(TIMEOUT_SECONDS)
    wait_until(is_marked)
    return {"on probation": ["n3"], "pairs": pairs_of(nodes[0])}


def read_quarantine(directory: Path, held: Held) -> Held:
    """Start n3 without the others, so that no check ends its probation."""
    from geraft.testing.cluster import free_addresses

    dial = dict(zip(VOTERS.values(), free_addresses(len(VOTERS)), strict=True))
    on_probation = []
    for ids in (["n3"], ["n1", "n2"]):
        with ExitStack() as stack:
            kind = WrongApp if ids == ["n3"] else KeyValueApp
            nodes = [
                stack.enter_context(_sqlite_node(directory, id, kind, listen=dial[VOTERS[id]], dial=dial)) for id in ids
            ]
            on_probation += [id for id, node in zip(ids, nodes, strict=True) if node.status().state_error]
            if len(nodes) > 1:
                nodes[0].wait_for_leader(TIMEOUT_SECONDS)
                pairs = pairs_of(nodes[0])
    return {"on probation": on_probation, "pairs": pairs}


# Two copies of a log store that have run separately, and differ in their tags -----------------------------------------

COPIES = ("original", "copy")


def write_copy_tags(directory: Path) -> Held:
    import geraft.storage.copy_tags  # noqa: F401  # a release without tags ends here

    (directory / "original").mkdir()
    with _sqlite_node(directory / "original", "n1", bootstrap={"n1": address(0)}) as node:
        node.apply(put("before", b"the copy"), TIMEOUT_SECONDS)
    shutil.copytree(directory / "original", directory / "copy")
    held = {}
    for name in COPIES:
        with _sqlite_node(directory / name, "n1", listen=ANY_ADDRESS) as node:
            node.apply(put("in the file of", name.encode()), TIMEOUT_SECONDS)
        node = _sqlite_node(directory / name, "n1", listen=ANY_ADDRESS).start()
        node.apply(put("in the WAL of", name.encode()), TIMEOUT_SECONDS)
        held[name] = pairs_of(node)
    return held


def read_copy_tags(directory: Path, held: Held) -> Held:
    found = {}
    for name in COPIES:
        with _sqlite_node(directory / name, "n1", listen=ANY_ADDRESS) as node:
            found[name] = pairs_of(node)
    return found


# Pickles of geraft's own classes in the cache and a session of a Django site ------------------------------------------


def _django_cache_and_sessions(directory: Path) -> tuple[Any, Any]:
    import django
    from django.conf import settings

    settings.configure(
        INSTALLED_APPS=["geraft_django"],
        SECRET_KEY=KEY,
        GERAFT={"DIRECTORY": directory / "n1"},
        CACHES={"default": {"BACKEND": "geraft_django.cache.GeraftCache"}},
        SESSION_COOKIE_AGE=100_000_000,
    )
    django.setup()
    from django.core.cache import cache
    from geraft_django.sessions import SessionStore

    return cache, SessionStore


def _records() -> dict[str, Any]:
    """Return a record of each class that 0.8.0 pickles under an earlier path. Each field holds its own name."""
    from geraft.runtime.reports import measurements, status
    from geraft.structures.collections import flags
    from geraft.structures.coordination import elections, lease_renewer, once
    from geraft.structures.queueing import queue_state, queues

    records = {}
    for module in (measurements, status, flags, elections, lease_renewer, once, queue_state, queues):
        for name, kind in vars(module).items():
            is_own = isinstance(kind, type) and sys.modules[kind.__module__] is module
            if is_own and (fields := getattr(kind, "_fields", None) or getattr(kind, "__dataclass_fields__", None)):
                records[name] = kind(**{field: field for field in fields})
    return records


def _described(record: Any, fields: Iterable[str]) -> Held:
    return {"class": type(record).__name__, "fields": {field: getattr(record, field, None) for field in fields}}


def write_pickles(directory: Path) -> Held:
    import geraft.storage.app_record  # noqa: F401  # earlier releases pickle the same paths

    cache, session_class = _django_cache_and_sessions(directory)
    records, session = _records(), session_class()
    cache.set_many(records, timeout=None)
    session.update(records)
    session.save()
    described = {
        name: _described(record, getattr(record, "_fields", None) or record.__dataclass_fields__)
        for name, record in records.items()
    }
    return {"session key": session.session_key, "cache": described, "session": described}


def read_pickles(directory: Path, held: Held) -> Held:
    cache, session_class = _django_cache_and_sessions(directory)
    found = {"session key": held["session key"]}
    for place, values in (("cache", cache), ("session", session_class(held["session key"]))):
        found[place] = {name: _described(values.get(name), one["fields"]) for name, one in held[place].items()}
    return found


PARTS = (
    *("cluster", "groups", "structures", "sql", "objects", "databases", "models"),
    *("outcomes", "uploads", "continuous_backup", "encrypted_backup", "three_voters"),
    *("variables", "caches", "learner", "own_class"),
    *("declared_variables", "declared_from_start", "commit_record", "spared_snapshots"),
    *("deferred_vote", "superseded_voter", "addresses", "backup_settings"),
    *("level_7", "subclass", "checkpoint", "app_record", "quarantine", "copy_tags", "pickles"),
)


def _disguise_machine() -> None:
    """Let log.db.clock name no real machine. On that machine, the stored items would age, and finally expire."""
    with suppress(ImportError):
        from geraft.runtime import clock_anchor

        clock_anchor.clock_identity = lambda: b"stored boot"
        clock_anchor.machine_identity = lambda: b"stored machine"


def main() -> None:
    part, directory = sys.argv[1], Path(sys.argv[2])
    directory.mkdir(parents=True)
    _disguise_machine()
    print(json.dumps(globals()[f"write_{part}"](directory), default=repr), flush=True)
    os._exit(0)  # leaves the content of write-ahead logs where it is


if __name__ == "__main__":
    main()
