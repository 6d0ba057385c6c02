"""Containers that restart with another address behind the same host name."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = """
import subprocess, sys
from geraft import Client, MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.kv import KeyValueApp, commands
from geraft.testing.cluster import free_addresses

hosts = sys.argv[1]
subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)
port = free_addresses(1)[0].split(":")[1]
storage = MemoryStorage()

def started(address):
    open(hosts, "w").write(f"{address} node-that-moves\\n")
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    members = {"n1": f"node-that-moves:{port}"}
    return RaftNode(app, storage, id="n1", listen=f"{address}:{port}", bootstrap=members).start()

client = Client(f"node-that-moves:{port}")
with started("127.0.0.11"):
    client.apply(commands.put("k", b"1"))
node = started("127.0.0.12")
client.apply(commands.put("k", b"2"))
"""


def test_changed_host_name_is_resolved_again(tmp_path: Path) -> None:
    if subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root can give a process an /etc/hosts of its own")
    hosts = tmp_path / "hosts"
    hosts.touch()
    done = subprocess.run(
        ["unshare", "-m", sys.executable, "-c", SCRIPT, str(hosts)],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stderr
