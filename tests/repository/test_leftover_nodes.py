"""A failed test stops its own nodes and hosts, and no others. Each case runs pytest with the project's conftest.py."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from source_tree import CONFTEST_PATH

pytestmark = pytest.mark.slow

HEAD = """
import geraft, pytest
from geraft import MemoryStorage, RaftHost, RaftNode, to_raft_app
from geraft.kv import KeyValueApp

ALONE = {"id": "n1", "bootstrap": {"n1": "127.0.0.1:0"}}
started = {}

def start(name):
    started[name] = RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), **ALONE).start()
    return started[name]

def running():
    return {name for name, each in started.items() if each.running}
"""
FAILURES = """
@pytest.fixture(scope="session")
def of_session():
    with start("session"):
        yield

@pytest.fixture(scope="module")
def of_module():
    with start("module"):
        yield

@pytest.fixture
def of_test():
    with start("fixture") as node:
        yield
        assert node.running

@pytest.fixture(scope="module")
def broken_setup():
    start("setup")
    raise RuntimeError

@pytest.fixture
def broken_teardown():
    start("teardown")
    yield
    raise RuntimeError

def test_fails(of_session, of_test, request, tmp_path):
    request.getfixturevalue("of_module")
    start("test")
    host = RaftHost("127.0.0.1:0").start()
    app = to_raft_app(KeyValueApp())
    started["group"] = host.node("g", app, MemoryStorage(), id="n1", bootstrap={"n1": host.address}).start()
    for name in ("owner", "successor"):
        started[name] = geraft.open(tmp_path, KeyValueApp, id="n1", members=ALONE["bootstrap"])
    pytest.fail("on purpose")

def test_setup_fails(broken_setup):
    pass

def test_teardown_fails(broken_teardown):
    pass

def test_only_shared_nodes_run():
    assert len(started) == 9 and running() == {"session", "module"}
    with pytest.raises(geraft.errors.NodeStopped):
        started["successor"].status()

def test_last_one_fails():
    start("last")
    pytest.fail("on purpose")
"""
LEAK = """
import conftest, functools
conftest.wait_until = functools.partial(conftest.wait_until, timeout_seconds=0)

def test_leaks():
    start("leak")

def test_fails():
    pytest.fail("on purpose")

def test_last():
    assert running() == {"leak"}
"""


def run_pytest(directory: Path, tests: str) -> tuple[set[str], str]:
    """Return the failures and errors, such as "FAILED test_a", and the whole output."""
    (directory / "test_nodes.py").write_text(HEAD + tests)
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "conftest"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": CONFTEST_PATH},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    ).stdout
    return set(map(" ".join, re.findall(r"^(FAILED|ERROR) test_nodes\.py::(\w+)", output, re.M))), output


def test_only_the_guilty_tests_are_reported(tmp_path: Path) -> None:
    reported, output = run_pytest(tmp_path, FAILURES)
    guilty = {"FAILED test_fails", "ERROR test_setup_fails", "ERROR test_teardown_fails", "FAILED test_last_one_fails"}
    assert reported == guilty, output


def test_node_of_a_passing_test_is_still_reported(tmp_path: Path) -> None:
    reported, output = run_pytest(tmp_path, LEAK)
    assert reported == {"FAILED test_fails", "ERROR test_last"}, output
    assert "the nodes of this file have stopped" in output


def test_lock_of_an_earlier_file_is_no_longer_renewed(tmp_path: Path) -> None:
    (tmp_path / "test_earlier.py").write_text(
        "from geraft.structures.coordination.lease_renewer import Lease\n"
        "leases = []\n"
        "def test_takes(): leases.append(Lease('lock', 'import', 60, True, None))\n"
        "def test_keeps(): assert not leases[0].gone\n"
    )
    _, output = run_pytest(tmp_path, "\nfrom test_earlier import leases\ndef test_later(): assert leases[0].gone\n")
    assert "3 passed" in output, output
