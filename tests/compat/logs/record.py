"""Record logs with the code of a release: python tests/compat/logs/record.py COMMIT NAME...

NAME is "level-" and the feature levels that the logs have in turn, such as level-3 or level-2-7. Writes
NAME.msgpack.xz. A first process of the release writes the entries, and a second one evaluates them as the tests do.
"""

from __future__ import annotations

import lzma
import os
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgpack
from replay import CLASSES, HERE, Log, register_generated_types, replay, replica_of
from scripts import OUTCOME_SCRIPTS, SCRIPTS, Writer

from geraft.core.entries import EntryKind, EntryTime
from geraft.kv import list_pairs
from geraft.pages.commands import Kind, encode_request
from geraft.replicated.encoding import encode_batch
from geraft.sql.statements import Statement, pack_statements, read_results, read_statements

GENERATED = {"structures": 500, "sql": 150, "databases": 80}
"""The machines of the release's tests/differential that generate further logs, and the lengths of these logs."""


def scripted(name: str, levels: Sequence[int]) -> Writer:
    app, script = (SCRIPTS | OUTCOME_SCRIPTS)[name]
    log = Writer(app, has_large_calls=levels in ([1], [2]))
    for level in levels:
        log.raise_level(level)
        if level >= 8 or name != "pantry":
            script(log)
    return log


def generated(machine: str, level: int) -> Writer:
    """Return random calls of all commands. Each entry keeps its index, as later calls contain earlier answers."""
    from differential import generated_log
    from differential.entries import Check

    log = Writer("sql" if machine == "sql" else "Structures")
    is_sql_of_level_1 = (machine, level) == ("sql", 1)
    entries = generated_log(machine, 1, 2 if is_sql_of_level_1 else level, GENERATED[machine])
    for entry in entries if is_sql_of_level_1 else ():  # level 1 would refuse each schema, because of its R-tree
        entry.level, entry.verdict = 1, None
        if entry.command is not None and b"rtree" in entry.command:
            entry.command = pack_statements(one for one in read_statements(entry.command) if "rtree" not in one.sql)
    for entry in entries:
        log.time = EntryTime(round(entry.time.elapsed_seconds * 1e6), round(entry.time.wall_seconds * 1e6))
        if entry.level != log.level:
            log.raise_level(entry.level)
        elif entry.command is not None:
            log.append(EntryKind.COMMAND, entry.command)
        else:
            log.check(full=entry.check is Check.FULL_HASH)
    for entry in entries:
        if entry.verdict is not None:
            log.verdict(entry.index, accepted=entry.verdict)
    return log


def queries_of(log: Writer) -> list[bytes]:
    """Return queries that read the whole state after the log."""
    from differential.structure_calls import StructureCalls

    if log.app == "kv":
        return [list_pairs("")]
    queries = [log.packed("content")] if hasattr(CLASSES.get(log.app), "content") else []
    if log.app in ("Journal", "Tally", "Slate"):
        return queries
    with replica_of(log.app, log.batches) as replica:

        def read(query: bytes) -> bytes:
            queries.append(query)
            return replica.app.process_read(query)

        def select(sql: str) -> Any:
            return read_results(read(pack_statements([Statement(sql)])))[0].rows

        for batch in log.batches:
            list(replica.apply(batch))
        if log.app == "sql":
            schema = select("SELECT type, name, sql FROM sqlite_schema WHERE tbl_name <> '_geraft' ORDER BY name")
            indexes = tuple(f"{name}_" for _, name, sql in schema if "VIRTUAL" in (sql or ""))
            for kind, name, _ in schema:  # the layout of a search index and its statistics depend on the node
                if kind == "table" and not name.startswith(("sqlite_stat", *indexes)):
                    read(pack_statements([Statement(f'SELECT * FROM "{name}"')]))
        else:
            type("Calls", (StructureCalls,), {"kind": CLASSES[log.app]}).read_state(SimpleNamespace(process_read=read))
            queries.append(log.packed("cache_page", "lasting pages", 0, 0))
            queries += [encode_request(Kind.QUERY, status.name) for status in replica.app.database_statuses()]
    return queries


def write(name: str) -> dict[str, Log]:
    levels = [int(level) for level in name.split("-")[1:]]
    scripts = OUTCOME_SCRIPTS if 8 in levels else SCRIPTS if any(levels) else ["cluster", "structures"]
    writers = {script: scripted(script, levels) for script in scripts}
    if len(levels) == 1 and 0 < levels[0] < 8:
        writers |= {f"generated {machine}": generated(machine, levels[0]) for machine in GENERATED}
    for log in writers.values():
        log.check(full=True)
    return {
        name: Log(
            app=log.app,
            batches=list(map(encode_batch, log.batches)),
            queries=queries_of(log),
            results=[],
        )
        for name, log in writers.items()
    }


def evaluate_input() -> None:
    """Read logs from stdin, and print them with their results."""
    register_generated_types()
    logs = msgpack.unpackb(sys.stdin.buffer.read())
    sys.stdout.buffer.write(msgpack.packb({name: {**log, "results": list(replay(log))} for name, log in logs.items()}))


def main() -> None:
    commit, *names = sys.argv[1:]
    if commit == "--write":
        sys.stdout.buffer.write(msgpack.packb(write(*names)))
        return
    if commit == "--evaluate":
        evaluate_input()
        return
    with tempfile.TemporaryDirectory() as source:
        archive = ["git", "archive", commit, "geraft", "tests/differential"]
        files = subprocess.run(archive, cwd=HERE.parents[2], check=True, capture_output=True)
        subprocess.run(["tar", "-x"], cwd=source, input=files.stdout, check=True)
        environment = {**os.environ, "PYTHONPATH": f"{source}:{source}/tests", "GERAFT_PLUGINS_OFF": "all"}
        for name in names:
            logs = b""
            for step in (["--write", name], ["--evaluate"]):
                command = [sys.executable, __file__, *step]
                logs = subprocess.run(command, env=environment, input=logs, stdout=subprocess.PIPE, check=True).stdout
            versions = [*sys.version_info[:2], *sqlite3.sqlite_version_info[:2]]
            recording = msgpack.packb({"commit": commit, "versions": versions, "logs": msgpack.unpackb(logs)})
            size_bytes = Path(HERE, f"{name}.msgpack.xz").write_bytes(lzma.compress(recording))
            print(f"{name}.msgpack.xz: {size_bytes} bytes", flush=True)


if __name__ == "__main__":
    main()
