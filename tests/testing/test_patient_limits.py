"""The fixture patient_limits and the marker real_limits, in this process and in those that a test starts."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import asdict
from pathlib import Path

import pytest
from source_tree import ROOT

from geraft import Client
from geraft.common.time_limits import VARIABLE, TimeLimits, time_limits
from geraft.errors import ConfigError
from geraft.kv import decode_value, get, put
from geraft.testing.cluster import Cluster, free_addresses
from geraft.testing.fork_server import run_script
from geraft.testing.patience import PATIENT_SECONDS, patient_except, using_limits

pytestmark = [pytest.mark.slow, pytest.mark.real_limits(local_replay_seconds=61.0)]

REAL = asdict(TimeLimits())
OF_THIS_FILE = {**dict.fromkeys(REAL, PATIENT_SECONDS), "local_replay_seconds": 61.0}
PRINT_LIMITS = """
import dataclasses
from geraft.common.time_limits import time_limits
print(dataclasses.asdict(time_limits))
"""


@pytest.fixture(scope="module")
def limits_of_a_shared_fixture() -> dict[str, float]:
    return asdict(time_limits)


@pytest.mark.real_limits("slow", "client_probe_seconds", call_seconds=0.5)
def test_marker_names_the_limits_under_test(limits_of_a_shared_fixture: dict[str, float]) -> None:
    real = {name: REAL[name] for name in REAL if name.startswith("slow_") or name == "client_probe_seconds"}
    assert asdict(time_limits) == {**OF_THIS_FILE, **real, "call_seconds": 0.5}
    assert limits_of_a_shared_fixture == OF_THIS_FILE


@pytest.mark.real_limits
def test_marker_without_arguments_names_all_limits() -> None:
    assert asdict(time_limits) == REAL


def test_other_limits_are_patient() -> None:
    assert asdict(time_limits) == OF_THIS_FILE


def test_unknown_limit_is_refused() -> None:
    with pytest.raises(ConfigError, match="there is no time limit member, members: the groups are call, client"):
        patient_except("members", "slow", member=1.0)


def test_child_processes_get_the_limits_of_their_start() -> None:
    """The second program is forked from a process that has imported geraft with other limits."""
    for seconds in (7.0, 8.0):
        with using_limits({"call_seconds": seconds}):
            assert ast.literal_eval(run_script(PRINT_LIMITS, python_path=[ROOT]).stdout) == asdict(time_limits)
            assert asdict(time_limits) == {**REAL, "call_seconds": seconds}
    printed = subprocess.check_output([sys.executable, "-c", PRINT_LIMITS], text=True)
    assert ast.literal_eval(printed) == OF_THIS_FILE


def test_only_the_default_timeout_of_a_call_is_patient() -> None:
    address = free_addresses(1)
    with Client(address) as by_default, Client(address, 5.0) as explicit:
        assert (by_default._timeout_seconds, explicit._timeout_seconds) == (PATIENT_SECONDS, 5.0)
    with using_limits({}), Client(address) as outside_of_tests:
        assert outside_of_tests._timeout_seconds == 5.0


def test_no_module_reads_a_limit_at_its_import() -> None:
    """A constant or the default of an argument would keep the value that the limit had then."""

    def read_at_import(node: ast.AST) -> Iterator[ast.Attribute]:
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "time_limits" and node.attr in REAL:
            yield node
        is_function = isinstance(node, ast.FunctionDef | ast.Lambda)
        for child in [node.args] if is_function else ast.iter_child_nodes(node):
            yield from read_at_import(child)

    assert len(list(read_at_import(ast.parse("def wait(seconds=time_limits.call_seconds): pass")))) == 1
    sources = {path: text for path in ROOT.glob("geraft/**/*.py") if "time_limits." in (text := path.read_text())}
    assert [f"{path}:{node.lineno}" for path, text in sources.items() for node in read_at_import(ast.parse(text))] == []
    assert [name for name in REAL if not any(f"time_limits.{name}" in text for text in sources.values())] == []


def test_stall_of_the_leader_causes_no_election_and_fails_no_call(raft_cluster: Cluster) -> None:
    leader = raft_cluster.leader()
    with raft_cluster.client() as client, ThreadPoolExecutor() as pool:
        client.apply(put("key", b"before"))
        raft_cluster.wait_until_even()
        term = raft_cluster.status(leader).term
        with raft_cluster.nodes[leader].halted():
            write = pool.submit(client.apply, put("key", b"during"))
            assert not wait([write], 4.0).done  # longer than the real limits of elections and connections
            for follower in raft_cluster.members.keys() - {leader}:
                assert "silent" not in raft_cluster.status(follower).not_ready_reason
        write.result()
    assert {raft_cluster.status(node).term for node in raft_cluster.members} == {term}


@pytest.mark.real_limits("member", "client", "connection")
def test_frozen_leader_is_replaced_with_the_limits_that_the_manual_names(raft_cluster: Cluster) -> None:
    frozen = raft_cluster.leader()
    with raft_cluster.client() as client:
        client.apply(put("key", b"value"))
        raft_cluster.pause(frozen)
        assert decode_value(client.read(get("key"))) == b"value"
    assert raft_cluster.leader() != frozen


@pytest.mark.parametrize(("setting", "seconds"), [("", 5.0), ("usefixtures = patient_limits", PATIENT_SECONDS)])
def test_limits_are_patient_only_in_a_project_that_asks_for_it(setting: str, seconds: float, tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text(f"[pytest]\naddopts = --strict-markers\n{setting}\n")
    (tmp_path / "test_site.py").write_text(
        "import pytest\n"
        "from geraft.common.time_limits import time_limits\n"
        "@pytest.mark.real_limits('call')\n"
        "def test_marked(): assert time_limits.call_seconds == 5.0\n"
        f"def test_other(): assert time_limits.call_seconds == {seconds}\n"
    )
    environment = {**os.environ, VARIABLE: ""}
    done = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr


def test_plugin_does_not_disturb_a_test_outside_any_module(tmp_path: Path) -> None:
    (tmp_path / "check.case").touch()
    (tmp_path / "conftest.py").write_text(
        "import pytest\n"
        "class Cases(pytest.File):\n"
        "    def collect(self): yield pytest.Function.from_parent(self, name='case', callobj=lambda: None)\n"
        "def pytest_collect_file(parent, file_path):\n"
        "    if file_path.suffix == '.case': return Cases.from_parent(parent, path=file_path)\n"
    )
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0 and "1 passed" in done.stdout, done.stdout + done.stderr
