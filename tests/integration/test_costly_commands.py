"""Commands that would each stop every node: three real ones refuse them, answer others, and restart with them.

The commands are bytes made here, as the classes for callers would refuse to send most of them.
"""

from __future__ import annotations

import re
import resource
import shutil
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgpack
import pytest
from chosen_keys import chosen_keys

from geraft import Client
from geraft.errors import AnswerForgotten, CommandFailed, Refused
from geraft.kv import decode_value, get, put
from geraft.objects.calls import pack_batch, read_answer, seal_method
from geraft.objects.omitted import VARIABLE
from geraft.objects.values import _outermost, pack
from geraft.pb import kv_pb2
from geraft.sql import Database, Statement
from geraft.sql.statements import pack_statements, read_results
from geraft.structures import Structures
from geraft.testing.cluster import Cluster, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

PROGRAMS = str(Path(__file__).parent / "programs")
MEMORY = "--as=3000000000"
"""Limit of the address space of a node. Threads and libraries take some 1.3 GB of it."""
PATIENT_SECONDS = 3600.0
"""No limit of time is under test here. The commands need much processor time, and pause the nodes for seconds."""
PATIENT_SETTINGS = ("acceptable_pause_seconds", "apply_stuck_seconds", "storage_stall_seconds")
MODULUS = sys.hash_info.modulus
MIB = 1024 * 1024

Answer = bytes | Refused | AnswerForgotten


@contextmanager
def running(directory: Path, *options: str) -> Iterator[Cluster]:
    prefix = ("prlimit", MEMORY) if shutil.which("prlimit") else ()
    patience = [part for name in PATIENT_SETTINGS for part in ("--set", f"{name}={PATIENT_SECONDS}")]
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("PYTHONPATH", PROGRAMS)
        with Cluster(directory, options=[*patience, *options], prefix_of=lambda node: prefix) as cluster:
            yield cluster


def patient_client(cluster: Cluster) -> Client:
    """Return a client that repeats a write after a broken connection, as on a busy machine a node may be silent for
    seconds."""
    return Client([cluster.address(node) for node in cluster.members], PATIENT_SECONDS, exactly_once=True)


def answer_to(client: Client, command: bytes) -> Answer:
    try:
        return client.apply(command)
    except (Refused, AnswerForgotten) as error:  # forgotten: it was applied, and the connection broke with its answer
        return error


def assert_others_go_on(
    cluster: Cluster, write: Callable[[Client, int], object], costly: dict[str, bytes]
) -> dict[str, Answer]:
    """Send each command while another client writes. Then restart all nodes, which replay the commands from their
    logs. Return the answer to each command."""
    written, ended = [0], threading.Event()
    answers = {}

    def go_on(other: Client) -> None:
        while not ended.is_set():
            write(other, written[0])
            written[0] += 1

    with ThreadPoolExecutor(1) as pool, patient_client(cluster) as other, patient_client(cluster) as client:
        writer = pool.submit(go_on, other)
        for name, command in costly.items():
            answers[name] = answer_to(client, command)
            wanted = written[0] + 2
            wait_until(
                f"the other client writes after {name}",
                lambda wanted=wanted: written[0] >= wanted or writer.done(),
                PATIENT_SECONDS,
            )
        ended.set()
        writer.result()
    for node in cluster.members:
        cluster.kill(node)
    cluster.start()
    with patient_client(cluster) as client:
        write(client, written[0])
    cluster.wait_until_even(timeout_seconds=PATIENT_SECONDS)
    return answers


def call(name: str, *arguments: Any) -> bytes:
    return pack([seal_method("Structures", Structures._geraft_methods[name]), *arguments])


def dict_of_equal_hashes(count: int) -> bytes:
    """Return a dict with equal hashes as bytes. Creating it would take as long here as on the nodes."""
    packer = msgpack.Packer(default=_outermost._extend)
    return bytes(packer.pack_map_pairs([(number * MODULUS, 0) for number in range(1, count)]))


@pytest.mark.extended
def test_structures(tmp_path: Path) -> None:
    value = "x" * MIB
    numbers, slow = chosen_keys(2**19, 5000, 300_000)
    not_there = (b"\xdd" + (12 * MIB).to_bytes(4, "big")) * 500
    costly = {
        "keys with equal hashes": b"\x93" + call("dict_update", "d")[1:] + dict_of_equal_hashes(200_000),
        "an integer of millions of digits": call("list_insert", "l", [1 << 8_000_000], None),
        "and a number to compare it with": call("list_remove", "l", Decimal(5)),
        "lists within lists": b"\x91" * 1_000_000 + b"\xc0",
        "lists that are not there": not_there + bytes(12 * MIB),
        "millions of empty lists": call("list_insert", "l", [[] for _ in range(12 * MIB)], None),
        "a value": call("dict_set", "d", "large", value, 0),
        "many answers with it": pack_batch([call("dict_set_default", "d", "large", None)] * 20_000),
        "a long list": call("list_insert", "long", [0] * 1_000_000, None),
        "many searches in it": pack_batch([call("list_remove", "long", 1)] * 100_000),
        "a key that is none": call("dict_set", "d", [], 0, 0),
        "numbers": call("set_add", "numbers", numbers),
        "numbers that Python finds slowly beside them": pack_batch([call("set_remove", "numbers", slow)] * 100),
    }
    with running(tmp_path, "--app", "geraft.structures:Structures") as cluster:

        def write(client: Client, number: int) -> None:
            assert read_answer(client.apply(call("counter_add", "counter", 1))) >= 1

        answers = assert_others_go_on(cluster, write, costly)
    assert [name for name, answer in answers.items() if isinstance(answer, Refused)] == [
        "keys with equal hashes",
        "an integer of millions of digits",
        "lists within lists",
        "lists that are not there",
        "millions of empty lists",
        "a key that is none",
    ]


NUMBERS = "WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r {}) "
SORT = NUMBERS.format("LIMIT 300") + (
    "INSERT INTO t SELECT count(a) FROM (SELECT zeroblob(10000000) || i AS a FROM r ORDER BY a)"
)


def succeeded(answer: Answer) -> bool:
    assert isinstance(answer, bytes), answer
    try:
        read_results(answer)
    except Refused, sqlite3.Error:
        return False
    return True


@pytest.mark.extended
def test_sql(tmp_path: Path) -> None:
    long = "a" * 4_000_000
    statements = {
        "a value of 900 MB": [Statement("INSERT INTO t SELECT length(hex(zeroblob(450000000)))")],
        "a text that doubles": [
            Statement(
                "INSERT INTO t WITH RECURSIVE r(i, a) AS"
                " (VALUES (1, 'x') UNION ALL SELECT i + 1, a || a FROM r LIMIT 30) SELECT length(a) FROM r"
            )
        ],
        "a pattern that takes minutes": [Statement("INSERT INTO t SELECT ? LIKE ?", [long, f"%{long[:40000]}b%"])],
        "results of gigabytes": [Statement(f"{NUMBERS.format('LIMIT 5000')} SELECT hex(zeroblob(500000)) FROM r")],
        "a long text with a rare word": [
            Statement(f"INSERT INTO t VALUES (length('{'x' * 12 * MIB}')) -- initially deferred")
        ],
        "triggers that end the process": [
            Statement("CREATE VIRTUAL TABLE docs USING fts5 (body)"),
            *[
                Statement(
                    f"CREATE TRIGGER x{table} AFTER INSERT ON docs_{table} BEGIN SELECT raise(ABORT, '') WHERE 0; END"
                )
                for table in ("data", "docsize")
            ],
            Statement("INSERT INTO docs VALUES ('a')"),
        ],
        "a sort of gigabytes": [Statement(SORT)],
        "the tokenizer of the process": [Statement("INSERT INTO t SELECT length(fts3_tokenizer('simple'))")],
    }
    with running(tmp_path, "--app", "geraft.sql:Database") as cluster:
        with patient_client(cluster) as client:
            Database.over(client).execute("CREATE TABLE t (a)")

        def write(client: Client, number: int) -> None:
            read_results(client.apply(pack_statements([Statement("INSERT INTO t VALUES (?)", [number])])))

        answers = assert_others_go_on(cluster, write, {name: pack_statements(one) for name, one in statements.items()})
    # The leader's speed and memory decide whether these succeed.
    either = {"a long text with a rare word", "a value of 900 MB", "a text that doubles"}
    assert {name for name, answer in answers.items() if succeeded(answer)} <= either


@pytest.mark.extended
def test_key_value_store(tmp_path: Path) -> None:
    nested = b"\x0b" * 1_000_000  # nested groups
    key = "k" * 12 * MIB
    costly = {
        "groups within groups": nested,
        "a key of 12 MB": put(key, b""),
        "the same again": kv_pb2.Command(
            compare_and_set=kv_pb2.CompareAndSet(key=key, expected=b"", value=b"x")
        ).SerializeToString(),
        "a length that is not there": b"\x0a\xff\xff\xff\xff\x07",
        "no text": b"\x0a\x03\x0a\x01\xff",
    }
    with running(tmp_path) as cluster:

        def write(client: Client, number: int) -> None:
            client.apply(put("number", b"%d" % number))
            assert decode_value(client.read(get("number"))) == b"%d" % number

        assert_others_go_on(cluster, write, costly)


def wait_until_stuck(cluster: Cluster) -> str:
    """Block until the logs of all nodes name the same entry as one that they can't apply, and return its mark."""

    def mark_of(node: str) -> str:
        found = re.search(rf"{VARIABLE}=([0-9a-f-]+)", cluster.nodes[node].read_log())
        return found[1] if found else ""

    marks = {
        wait_until(f"{node} names the entry", lambda node=node: mark_of(node), PATIENT_SECONDS)
        for node in cluster.members
    }
    assert len(marks) == 1
    return marks.pop()


def leave_out(cluster: Cluster, mark: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Follow the instruction in the logs for the entry at which all nodes wait."""
    for node in cluster.members:
        cluster.kill(node)
    monkeypatch.setenv(VARIABLE, mark)
    cluster.start()


def test_command_without_memory_fails_and_stops_no_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROGRAMS)
    from heavy import Heavy

    with running(tmp_path, "--app", "heavy:Heavy") as cluster:
        with patient_client(cluster) as client:
            heavy = Heavy.over(client)
            assert heavy.add(1) == 1
            with pytest.raises(CommandFailed, match="MemoryError"):
                heavy.fill()
            assert heavy.add(2) == 3
        cluster.wait_until_even(timeout_seconds=PATIENT_SECONDS)


def limit_memory(pid: int, room_bytes: int) -> None:
    """Let the address space of a process grow by at most room_bytes."""
    size_bytes = int(Path(f"/proc/{pid}/statm").read_text().split()[0]) * resource.getpagesize()
    _, hard = resource.prlimit(pid, resource.RLIMIT_AS)
    resource.prlimit(pid, resource.RLIMIT_AS, (size_bytes + room_bytes, hard))


@pytest.mark.linux
def test_huge_value_of_feature_level_1_is_skipped_by_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The value needs one allocation, which fails at once. A statement that grows step by step, such as SORT, would
    first fill all memory of three nodes."""
    with running(tmp_path, "--app", "level_one:OneSql") as cluster:
        with cluster.client(PATIENT_SECONDS) as client:
            Database.over(client).execute("CREATE TABLE t (a)")
        for process in cluster.nodes.values():
            limit_memory(process.pid, room_bytes=500 * MIB)
        with cluster.client(PATIENT_SECONDS) as client:
            client.commit(pack_statements([Statement("INSERT INTO t SELECT length(zeroblob(900000000) || 'x')")]))
            mark = wait_until_stuck(cluster)
            stale = Database.over(client, consistency="stale")
            assert stale.query("SELECT count(*) AS n FROM t") == [{"n": 0}], (
                "the nodes wait, and still answer stale reads"
            )
        leave_out(cluster, mark, monkeypatch)
        with cluster.client(PATIENT_SECONDS) as client:
            database = Database.over(client)
            database.execute("INSERT INTO t VALUES (1)")
            assert database.query("SELECT a FROM t") == [{"a": 1}]
        cluster.wait_until_even(timeout_seconds=PATIENT_SECONDS)
