"""The life of a site with the same settings on every machine, in network namespaces. Needs root."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from geraft.testing.namespaces import unavailable

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def required_as_root(test: Callable[[Path], None]) -> Callable[[Path], None]:
    return pytest.mark.required(test) if os.geteuid() == 0 else test


def play(story: str, last_line: str, directory: Path, *arguments: str) -> None:
    """Run the script in a network namespace of its own, and expect that it ends with the line."""
    pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
    if reason := unavailable():
        pytest.skip(f"there can be no network namespaces here: {reason}")
    command = ["unshare", "--net", sys.executable, str(Path(__file__).with_name(story)), str(directory), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=580, check=False)
    logs = "".join(f"\n{path.name}\n{path.read_text()[-3000:]}" for path in sorted(directory.glob("*.log")))
    assert (done.returncode, done.stdout.splitlines()[-1:]) == (0, [last_line]), done.stdout + done.stderr + logs


@required_as_root
def test_site_grows_replaces_a_machine_and_rotates_its_secret_by_starts_and_stops(tmp_path: Path) -> None:
    play("site_on_three_machines.py", "no write is lost", tmp_path)


@pytest.mark.real_limits
def test_haproxy_sends_no_request_to_a_machine_while_it_is_cut_off(tmp_path: Path) -> None:
    haproxy = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
    if haproxy is None:
        pytest.skip("there is no haproxy: tools/install-test-programs installs Debian's package")
    play("site_behind_haproxy.py", "only ready machines get requests", tmp_path, haproxy)
