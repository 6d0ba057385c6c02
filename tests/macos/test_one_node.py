"""One node on the imitation of macOS."""

from __future__ import annotations

import json
import textwrap
from pathlib import Path

import pytest
from imitated import run_python

from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

PROGRAM = """
import json, sys
import geraft, sitecustomize
from geraft.kv import KeyValueApp, decode_value, get, put

directory, address, value = sys.argv[1:]
with geraft.open(directory, KeyValueApp, id="n1", members={"n1": address}, timeout_seconds=60) as node:
    found = decode_value(node.read(get("color")))
    before = sitecustomize.counts["F_FULLFSYNC"]
    node.apply(put("color", value.encode()))
    syncs = sitecustomize.counts["F_FULLFSYNC"] - before
print(json.dumps([sys.platform, found and found.decode(), syncs, sitecustomize.counts["fsync"]]))
"""


def test_a_node_keeps_its_writes_with_the_syncs_of_macos(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    earlier = None
    for value in ("green", "blue"):
        platform, found, full_syncs, fsyncs = json.loads(run_python("-c", PROGRAM, tmp_path / "n1", address, value))
        assert (platform, found) == ("darwin", earlier)
        assert full_syncs >= 1, "a power failure would remove the acknowledged write"
        assert fsyncs == 0, "fsync leaves data in the cache of the drive"
        earlier = value


def test_clock_of_leases_continues_while_a_mac_sleeps() -> None:
    """time.monotonic stops there, and CLOCK_MONOTONIC can go back."""
    program = """
        import time
        real, slept = time.clock_gettime, 1000.0
        time.clock_gettime = lambda clock: real(clock) + (slept if clock == time.CLOCK_MONOTONIC_RAW else 0.0)
        from geraft.common.platform import monotonic
        before = monotonic()
        slept += 3600.0
        assert 3600.0 <= monotonic() - before < 3700.0, monotonic() - before
    """
    run_python("-c", textwrap.dedent(program))


def test_socket_paths_around_the_longest_one_work() -> None:
    """The socket is bound under a temporary name, which is longer."""
    program = """
        import os, tempfile
        from geraft.transport.serving.unix_socket import connect_unix, listen_unix
        with tempfile.TemporaryDirectory(dir="/tmp") as top:
            for length in range(95, 110):
                path = f"{top}/".ljust(length - len("/log.db.sock"), "d") + "/log.db.sock"
                os.mkdir(os.path.dirname(path))
                listener = listen_unix(path)
                connect_unix(path).close()
                listener.close()
    """
    run_python("-c", textwrap.dedent(program))
