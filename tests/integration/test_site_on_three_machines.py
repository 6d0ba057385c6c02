"""The life of a site with the same settings on every machine, in network namespaces. Needs root."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing.namespaces import unavailable

pytestmark = [pytest.mark.slow]
if os.geteuid() == 0:
    pytestmark.append(pytest.mark.required)


@pytest.mark.linux
def test_site_grows_replaces_a_machine_and_rotates_its_secret_by_starts_and_stops(tmp_path: Path) -> None:
    pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
    if reason := unavailable():
        pytest.skip(f"there can be no network namespaces here: {reason}")
    story = Path(__file__).with_name("site_on_three_machines.py")
    command = ["unshare", "--net", sys.executable, str(story), str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=580, check=False)
    logs = "".join(f"\n{path.name}\n{path.read_text()[-3000:]}" for path in sorted(tmp_path.glob("*.log")))
    assert (done.returncode, done.stdout.splitlines()[-1:]) == (0, ["no write is lost"]), (
        done.stdout + done.stderr + logs
    )
