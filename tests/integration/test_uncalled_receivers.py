"""Warnings about receivers that a node in a process of its own never calls."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SHOP = """
from geraft import signals
from geraft.structures import Structures

class Shop(Structures):
    pass

@signals.leader_confirmed.connect
def called_in_the_node_process(node, **_): ...
"""
WORKER = """
import geraft, geraft_django.signals, shop
from django.conf import settings
from geraft import signals
from geraft.common.logs import recent
from geraft.storage.store_lock import holder_of
from geraft.testing.cluster import wait_until

def early(node, **_): ...
def late(sender, **_): ...

settings.configure()
for signal in (signals.leader_confirmed, signals.leader_changed, signals.lease_lost):
    signal.connect(early)
with geraft.open("n1", shop.Shop, id="n1", members={"n1": "127.0.0.1:0"}, role="spawn") as store:
    wait_until("the warning is logged", lambda: "early" in str(recent.copy()))
    signals.leader_confirmed.connect(early)
    geraft_django.signals.node_started.connect(late)
    wait_until("the warning is logged", lambda: "__main__.late" in str(recent.copy()))
    print(holder_of(store.node.lock_path)[0])
"""


def test_each_receiver_that_the_node_process_lacks_gets_one_warning(tmp_path: Path) -> None:
    pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
    (tmp_path / "shop.py").write_text(SHOP)
    done = subprocess.run([sys.executable, "-c", WORKER], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and int(done.stdout), done.stderr
    with suppress(ProcessLookupError):  # the node process may still linger
        os.kill(int(done.stdout), signal.SIGKILL)
    assert re.findall(r"the receiver (\S+) of the signal (\w+) is never called", done.stderr) == [
        ("__main__.early", "leader_confirmed"),
        ("__main__.late", "node_started"),
    ]
