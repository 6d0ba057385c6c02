"""geraft cluster-info, doctor, monitor, log dump and replay against real nodes and their stores."""

from __future__ import annotations

import base64
import json
import sqlite3
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cli_processes import Command, ForkedCluster, assert_one_line, geraft_command, run_here
from click.testing import CliRunner

from geraft.admin.local_cluster import LocalCluster
from geraft.cli import main
from geraft.client import Client
from geraft.kv import decode_value, get, put
from geraft.runtime.reports.status import ClusterInfo
from geraft.storage import LOG_NAMES
from geraft.testing.cluster import NodeProcess, free_addresses, wait_until, write_surely

pytestmark = pytest.mark.slow  # real nodes are started and asked from the command line


def are_even(client: Client, addresses: list[str]) -> bool:
    """Whether all nodes have the same log and have applied all of it."""
    ends = {(status.last_log_index, status.last_applied) for status in map(client.status, addresses)}
    return len(ends) == 1 and all(end == applied for end, applied in ends)


def stopped_after(writes: list[bytes], directory: Path, size: int, storage: str = "sqlite") -> LocalCluster:
    """Nodes that applied these writes, each of them once, and were then stopped."""
    with ForkedCluster(size, directory, storage=storage) as cluster, Client(cluster.addresses) as client:
        for write in writes:
            client.apply(write)
        wait_until("all have applied all", partial(are_even, client, cluster.addresses))
    return cluster


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> LocalCluster:
    """Three nodes that were stopped after 40 writes."""
    writes = [put(f"key-{number % 4}", b"value-%d" % number) for number in range(40)]
    return stopped_after(writes, tmp_path_factory.mktemp("stopped"), 3)


@pytest.fixture
def geraft() -> Command:
    """The command in this process, whose start would take longer than these verbs do."""

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        done = CliRunner().invoke(main, arguments, prog_name="geraft")
        return subprocess.CompletedProcess(arguments, done.exit_code, done.stdout, done.stderr)

    return run


def dumped(geraft: Command, place: Path, *arguments: str) -> tuple[dict[str, object], list[dict[str, object]]]:
    done = geraft("log", "dump", str(place), "--json", *arguments)
    assert done.returncode == 0, done.stderr
    store, *entries = [json.loads(line) for line in done.stdout.splitlines()]
    return store, entries


def put_surely(geraft: Command, address: str) -> None:
    command = ("kv", "put", "a", "b", "--timeout", "20", "--seeds", address)
    wait_until("a write", lambda: geraft(*command).returncode == 0)


def test_cluster_info_shows_leader_and_members(geraft: Command, cluster: LocalCluster) -> None:
    put_surely(geraft, cluster.members["n1"])

    def reported(node: str, *arguments: str) -> str:
        return geraft("cluster-info", "--seeds", cluster.members[node], "--timeout", "60", *arguments).stdout

    def reports_of_one_term() -> tuple[dict[str, Any], str] | None:
        as_json, table = reported("n3", "--json"), reported("n2")
        info = json.loads(as_json) if as_json else {}  # empty while that node is suspended
        agreed = info.get("leader_id") and f"term {info['term']}\n" in table and "(leader)" in table
        return (info, table) if agreed else None

    info, table = wait_until("n2 and n3 know the leader too", reports_of_one_term)
    assert {member["id"]: member["address"] for member in info["members"]} == cluster.members
    assert cluster.members[info["leader_id"]] == info["leader_address"]
    assert f"{info['leader_id']} at {info['leader_address']}  (leader)" in table
    nobody = geraft("cluster-info", "--seeds", "127.0.0.1:9", "--timeout", "1")
    assert nobody.returncode == 1
    assert_one_line(nobody.stderr)


def members_in(frame: str) -> dict[str, list[str]]:
    """Words in the row of each member."""
    rows = [line.split() for line in frame.splitlines() if line[:1] == "n"]
    return {row[0]: row for row in rows if ":" in row[1]}


def rates_in(frame: str) -> list[int]:
    return [int(row[7].replace(",", "")) for row in members_in(frame).values()]


def test_doctor_reports_only_unreachable_members(cluster: LocalCluster, tmp_path: Path) -> None:
    seeds = ",".join(cluster.addresses)

    def finds_nothing() -> bool:
        """Return False if a member has answered slowly, as it may on a busy machine. Other findings fail at once."""
        done = run_here("doctor", "--json", "--data-dir", str(tmp_path / "n1"), "--seeds", seeds, "--timeout", "20")
        findings = [one for one in json.loads(done.stdout)["findings"] if one["about"] not in ("clock", "disk")]
        assert [one for one in findings if " to answer," not in one["sentence"]] == []
        return not findings

    wait_until("the doctor finds nothing but the machine's clock and disk", finds_nothing, 60)

    (nobody,) = free_addresses(1)
    done = run_here("doctor", "--seeds", nobody, "--timeout", "1")
    assert f"cluster: no member answers ({nobody}: " in done.stdout and done.returncode == 1
    assert_one_line(done.stderr)


def test_monitor_frame_shows_members_indexes_lag_and_rates(geraft: Command, cluster: LocalCluster) -> None:
    command = geraft_command("monitor", "--once", "--seeds", cluster.members["n1"], "--timeout", "60")
    with Client(cluster.addresses, timeout_seconds=20) as client:
        write_surely(client, "m", b"1")

        def undisturbed() -> tuple[ClusterInfo, str] | None:
            """Return a frame and the leader; None if the leader changed or a node was suspended meanwhile."""
            before = client.cluster_info()
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watching:
                while watching.poll() is None:
                    write_surely(client, "m", b"2")
                assert watching.stdout is not None
                frame = watching.stdout.read()
            info = client.cluster_info()
            same = before.leader_id and (before.leader_id, before.term) == (info.leader_id, info.term)
            return (info, frame) if same and all(rate > 0 for rate in rates_in(frame)) else None

        info, frame = wait_until("a frame in which all nodes get on under one leader", undisturbed, 60)
    headline, _, heading, *rows = frame.splitlines()
    assert f"{info.leader_id} leads term {info.term}, 3 of 3 answer" in headline
    assert heading.split()[:8] == ["member", "address", "role", "term", "log", "committed", "applied", "commits/s"]
    shown = members_in(frame)
    assert {id: row[1] for id, row in shown.items()} == cluster.members
    assert [id for id, row in shown.items() if row[2] == "leader"] == [info.leader_id]
    assert all(rate > 0 for rate in rates_in(frame)), frame
    assert any(row.startswith(f"{info.leader_id}: leads") for row in rows)


def test_monitor_shows_unreachable_members_and_missing_leader(geraft: Command, tmp_path: Path) -> None:
    with ForkedCluster(2, tmp_path) as two:
        put_surely(geraft, two.members["n1"])
        two.nodes["n2"].kill()
        watch = ("monitor", "--once", "--seeds", two.members["n1"])

        def sure() -> str:
            frame = geraft(*watch, "--interval", "0.5", "--timeout", "60").stdout
            return frame if "1 of 2 voters answers" in frame else ""

        frame = wait_until("n1 is sure of it", sure, 60)
        assert "no leader, 1 of 2 answer" in frame
        assert "unreachable" in frame and "1 of 2 voters answers (n2 at" in frame
        two.nodes["n1"].kill()
        nobody = geraft(*watch, "--interval", "0.1")
        assert nobody.returncode == 1 and "no node answers" in nobody.stderr


def test_log_dump_prints_text_and_json(geraft: Command, stopped: LocalCluster) -> None:
    store, entries = dumped(geraft, stopped.directory / "n1")
    assert (store["node_id"], store["first_index"]) == ("n1", 1)
    assert store["last_index"] == len(entries) and [entry["index"] for entry in entries] == list(
        range(1, len(entries) + 1)
    )
    assert entries[0]["configuration"] == {"voters": stopped.members}
    commands = [base64.b64decode(str(entry["base64"])) for entry in entries if entry["kind"] == "command"]
    assert commands == [put(f"key-{number % 4}", b"value-%d" % number) for number in range(40)]
    _, part = dumped(geraft, stopped.directory / "n1" / "log.db", "--from", "5", "--to", "7")
    assert part == entries[4:7]
    text = geraft("log", "dump", str(stopped.directory / "n2"), "--to", "3").stdout
    assert text.startswith("node n2 of cluster ") and "voters n1=127.0.0.1:" in text
    assert [line.split()[2] for line in text.splitlines()[2:]][:2] == ["configuration", "noop"]


@pytest.mark.parametrize("storage", [name for name in LOG_NAMES if name != "sqlite"])
def test_logs_of_other_storages_are_dumped_and_replayed(geraft: Command, tmp_path: Path, storage: str) -> None:
    if storage == "rocksdb":
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    place = stopped_after([put("a", b"1"), put("a", b"2")], tmp_path, 1, storage).directory / "n1"
    store, entries = dumped(geraft, place)
    assert store["node_id"] == "n1"
    first, second = [entry for entry in entries if entry["kind"] == "command"]
    assert [base64.b64decode(str(entry["base64"])) for entry in (first, second)] == [put("a", b"1"), put("a", b"2")]
    ask = ("--to", str(first["index"]), "--read-base64", base64.b64encode(get("a")).decode())
    done = geraft("replay", str(place / LOG_NAMES[storage]), "geraft.kv:KeyValueApp", *ask)
    assert done.returncode == 0 and done.stdout.rstrip().endswith("1"), done


def test_missing_or_locked_store_is_a_one_line_error(geraft: Command, cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    for place, message in ((tmp_path / "empty", "holds no log store"), (cluster.directory / "n1", "process")):
        done = geraft("log", "dump", str(place))
        assert done.returncode == 1 and message in done.stderr
        assert_one_line(done.stderr)
    assert list((tmp_path / "empty").iterdir()) == [], "nothing was made there"


def test_sql_tools_read_log_entries_of_stopped_and_running_nodes(
    geraft: Command, cluster: LocalCluster, stopped: LocalCluster
) -> None:
    database = sqlite3.connect(f"file:{stopped.directory / 'n1' / 'log.db'}?mode=ro", uri=True)
    _, entries = dumped(geraft, stopped.directory / "n1")
    rows = database.execute("SELECT entry_index, term, kind, size_bytes, command FROM entries").fetchall()
    database.close()
    assert [row[:3] for row in rows] == [(entry["index"], entry["term"], entry["kind"]) for entry in entries]
    assert [row[4] for row in rows] == [base64.b64decode(str(entry.get("base64", ""))) for entry in entries]
    assert all(row[3] == len(row[4]) for row in rows)
    running = sqlite3.connect(f"file:{cluster.directory / 'n1' / 'log.db'}?mode=ro", uri=True)
    assert running.execute("SELECT sum(entry_count) = max(last_index) FROM batches").fetchone() == (1,)
    running.close()


def test_replay_applies_log_up_to_any_entry(geraft: Command, stopped: LocalCluster, tmp_path: Path) -> None:
    _, entries = dumped(geraft, stopped.directory / "n1")
    writes = [int(str(entry["index"])) for entry in entries if entry["kind"] == "command"]
    ask = ("--read-base64", base64.b64encode(get("key-1")).decode())

    def value_at(node: str, *to: str) -> bytes | None:
        done = CliRunner().invoke(main, ["replay", str(stopped.directory / node), "geraft.kv:KeyValueApp", *to, *ask])
        assert done.exit_code == 0, done.stderr
        return decode_value(done.stdout_bytes.removesuffix(b"\n"))

    assert value_at("n1", "--to", str(writes[0])) is None
    assert value_at("n1", "--to", str(writes[1])) == b"value-1"
    assert value_at("n2", "--to", str(writes[5])) == b"value-5"
    assert value_at("n3") == b"value-37"
    for node in ("n1", "n3"):
        state = geraft(
            "replay", str(stopped.directory / node), "geraft.kv:KeyValueApp", "--to", str(writes[20]),
            "--snapshot-to", str(tmp_path / node),
        )  # fmt: skip
        assert state.returncode == 0 and f"up to {writes[20]}" in state.stderr
        assert (tmp_path / node).stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "n1").read_bytes() == (tmp_path / "n3").read_bytes() != b""


def test_truncated_log_is_replayed_from_a_snapshot(geraft: Command, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    place = tmp_path / "n1"
    arguments = ["--id", "n1", "--bootstrap", f"n1={address}", "--data-dir", str(place), "--snapshot-every", "50"]
    node = NodeProcess("n1", arguments, tmp_path / "log")
    node.start()
    try:
        node.wait_until_ready()
        with Client(address, timeout_seconds=20) as client:
            for number in range(120):
                write_surely(client, "a", b"%d" % number)
            wait_until("a snapshot", lambda: client.status(address).snapshot_index > 0)
    finally:
        node.terminate()
        node.wait_until_ended()
    store, entries = dumped(geraft, place)
    assert store["snapshots"]
    wanted = base64.b64encode(put("a", b"117")).decode()
    index = [entry["index"] for entry in entries if entry.get("base64") == wanted][-1]
    ask = ("--to", str(index), "--read-base64", base64.b64encode(get("a")).decode())
    done = geraft("replay", str(place), "geraft.kv:KeyValueApp", *ask)
    assert done.returncode == 0 and "on the snapshot of entry" in done.stderr, done.stderr
    assert done.stdout.rstrip().endswith("117")


def test_invalid_replay_is_a_one_line_error(geraft: Command, stopped: LocalCluster) -> None:
    place = str(stopped.directory / "n1")
    for arguments, message in (
        (("geraft.kv:KeyValueApp", "--to", "9999"), "the log ends at entry"),
        (("geraft.kv:NoSuchApp",), "can't be found"),
        (("cli_broken_app:Broken",), "can't be found"),
        (("geraft.kv:KeyValueApp", "--read-base64", "?"), "--read-base64"),
    ):
        done = geraft("replay", place, *arguments)
        assert done.returncode in (1, 2) and message in done.stderr, done.stderr
        assert_one_line(done.stderr)
