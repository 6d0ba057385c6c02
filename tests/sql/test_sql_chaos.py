"""Three nodes of a database are killed at random while all of them write. In the end their databases are equal."""

from __future__ import annotations

import contextlib
import json
import random
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

import geraft
from geraft.sql import Database
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.long

SECONDS = 60.0
IDS = ("n1", "n2", "n3")
WRITER = """
import json, random, sys, time
import geraft, geraft.sql

directory, id, members = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
config = geraft.Config(compaction_log_bytes=30_000, trailing_entries=10)
db = geraft.open(directory, geraft.sql.Database, id=id, members=members, config=config)
db = db.with_options(exactly_once=True, timeout_seconds=60)
columns = "id integer primary key, who, n, chance default (random()), at default current_timestamp"
db.execute(f"create table if not exists t ({columns})")
db.execute("create table if not exists totals (who primary key, total)")
who = f"{id}-{time.time()}"
for n in range(1, 1_000_000):
    db.transaction([
        ("insert into t (who, n) values (?, ?)", [who, n]),
        ("insert into totals values (?, 1) on conflict do update set total = total + 1", [who]),
    ])
    print(who, n, flush=True)
    time.sleep(random.random() * 0.01)
"""


@pytest.mark.real_limits
@pytest.mark.parametrize("seed", [1, 2])
def test_databases_are_equal_after_random_kills(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    members = dict(zip(IDS, free_addresses(3), strict=True))
    reported: list[Path] = []
    writers: dict[str, subprocess.Popen[bytes]] = {}

    def start(id: str) -> None:
        reported.append(tmp_path / f"reported-{len(reported)}")
        command = [sys.executable, "-c", WRITER, str(tmp_path / id), id, json.dumps(members)]
        with reported[-1].open("wb") as output, (tmp_path / f"{id}.log").open("ab") as errors:
            writers[id] = subprocess.Popen(command, stdout=output, stderr=errors)

    def kill(id: str) -> None:
        writers[id].kill()
        writers[id].wait()

    try:
        for id in IDS:
            start(id)
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            time.sleep(rng.uniform(1, 4))
            victims = rng.sample(IDS, rng.choice((1, 1, 2)))
            for id in victims:
                kill(id)
            time.sleep(rng.uniform(0, 2))
            for id in victims:
                start(id)
    finally:
        for id in IDS:
            kill(id)
    with contextlib.ExitStack() as stack:
        found = []
        nodes = [
            stack.enter_context(geraft.open(tmp_path / id, Database, id=id, members=members)).with_options(
                timeout_seconds=60.0
            )
            for id in IDS
        ]
        for db in nodes:
            with contextlib.closing(db.connect()) as reader:
                rows = reader.execute("select * from t order by id").fetchall()
                found.append((rows, reader.execute("select * from totals order by who").fetchall()))
    assert found[0] == found[1] == found[2]
    rows, totals = found[0]
    written = Counter(who for _, who, *_ in rows)
    assert written == dict(totals)
    assert len({(who, n) for _, who, n, *_ in rows}) == len(rows), "no write was applied twice"
    # A killed writer may leave an incomplete last line.
    acknowledged = dict(line.split() for path in reported for line in path.read_text().split("\n")[:-1])
    assert acknowledged and all(written[who] >= int(n) for who, n in acknowledged.items()), "no write is lost"
