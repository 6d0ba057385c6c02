"""The worker of a site never imports gRPC, unless it runs the node."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from geraft.opening import storage_in
from geraft.security.secret import new_secret
from geraft.storage.store_lock import holder_of, is_held
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("programs") / "worker_without_grpc.py"


@pytest.mark.parametrize(
    ("framework", "mode", "has_secret"),
    [
        ("django", "threads", True),
        ("flask", "gevent", False),
        pytest.param("django", "gevent", True, marks=pytest.mark.extended),
        pytest.param("flask", "threads", False, marks=pytest.mark.extended),
    ],
)
def test_worker_never_imports_grpc(tmp_path: Path, framework: str, mode: str, has_secret: bool) -> None:
    pytest.importorskip(f"geraft_{framework}", reason="make .venv/dev installs it")
    lock_path = storage_in(tmp_path / "n1").lock_path
    output = tmp_path / "output"
    try:
        with output.open("w") as file:  # the node's process would keep a pipe open
            done = subprocess.run(
                [sys.executable, PROGRAM, framework, mode, tmp_path / "n1", *free_addresses(1)],
                env={**os.environ, "GERAFT_SECRET": new_secret() if has_secret else ""},
                stdout=file,
                stderr=file,
                timeout=300,
                check=False,
            )
    finally:
        if is_held(lock_path) and (node := holder_of(lock_path)[0]):
            with suppress(ProcessLookupError):
                os.kill(node, signal.SIGKILL)
    assert done.returncode == 0, output.read_text()
