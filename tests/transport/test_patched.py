"""The transport tests in a monkey-patched process, where gRPC runs in its gevent mode on a hub of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended  # starts and ends real processes for each case, which takes minutes in total

ROOT = Path(__file__).resolve().parent.parent.parent


FILES = (
    "tests/transport/test_peers.py",
    "tests/client/test_client.py",
    "tests/client/test_channel.py",
    "tests/client/test_group.py",
)


def test_the_transport_tests_pass_in_a_patched_process() -> None:
    patched = [sys.executable, "-m", "gevent.monkey", "--module", "pytest"]
    done = subprocess.run(
        [*patched, "-q", "-p", "no:cacheprovider", "-m", "not (slow or extended or long)", *FILES],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=580,
    )
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]
    assert " passed" in done.stdout
