"""Every command of the tutorials prints the documented output, in one shell. Each tutorial starts some servers."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("gunicorn")

from forked_commands import ForkedCommands

from geraft.testing import fork_server
from geraft.testing.cluster import free_addresses

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("curl") or not shutil.which("bash"), reason="the pages use curl and a shell"),
    pytest.mark.skipif(not fork_server.POSSIBLE, reason="this system can't wait for the end of any process"),
]

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted(page.stem for page in (ROOT / "docs").glob("*.md") if "```console" in page.read_text())

PREAMBLE = r"""
set -m                                   # jobs have numbers, and %1 is all of its processes
curl() { command curl -sSf --max-time 100 --retry 200 --retry-delay 1 --retry-all-errors --retry-max-time 200 "$@"; }
kill() { builtin kill "$@"; for job; do case $job in %*) wait "$job";; esac; done; }
again() { for turn in 1 2 3 4 5; do command "$@" && return; sleep 2; done; }
flask() { case "$*" in *" geraft "*) again flask "$@";; *) command flask "$@";; esac; }
python() { case "$*" in *" geraft "*) again python "$@";; *) command python "$@";; esac; }
feeds() { for turn in {1..60}; do all=$(command geraft feed list) && [ "$all" ] && break; sleep 1; done; echo "$all"; }
geraft() { case "$*" in "feed list") feeds;; *) again geraft "$@";; esac; }
"""
"""Readers see when a server is ready, and when a program has started or ended. The shell needs explicit waits."""

PATIENT = {
    "GERAFT_EXACTLY_ONCE": "true",
    "GERAFT_TIMEOUT_SECONDS": "60",
    "GERAFT_CONFIG": "acceptable_pause_seconds=3",
}
"""On a busy machine there may be elections and slow calls, which readers do not see."""
PATIENT_SCRIPT = "exactly_once=True, timeout_seconds=60"
PATIENT_DJANGO = '"EXACTLY_ONCE": True, "TIMEOUT_SECONDS": 60, "CONFIG": {"acceptable_pause_seconds": 3}'


def commands_of(page: str) -> list[tuple[str, str]]:
    """Return each command with its output."""
    found: list[tuple[str, str]] = []
    for block in re.findall(r"```console\n(.*?)```", page, re.DOTALL):
        for part in block.split("$ ", 1)[1].split("\n$ "):
            command, _, output = part.partition("\n")
            found.append((command, output.rstrip()))
    return found


@pytest.mark.parametrize("name", PAGES)
def test_tutorial_commands_print_the_documented_output(tmp_path: Path, name: str) -> None:
    framework = "flask" if name == "operating-a-site" else name.removeprefix("tutorial-")
    if framework in ("flask", "django"):
        pytest.importorskip(f"geraft_{framework}", reason="make .venv/dev installs it")
    page = (ROOT / "docs" / f"{name}.md").read_text()
    places = sorted(set(re.findall(r"127\.0\.0\.\d:\d+", page)))
    free = dict(zip(places, free_addresses(len(places)), strict=True))
    page = re.sub(r"127\.0\.0\.\d:\d+", lambda place: free[place[0]], page)
    if name == "tutorial-flask":
        page = page.replace("--port 8000", f"--port {free['127.0.0.1:8000'].partition(':')[2]}")
    page = page.replace('"MEMBERS": {', f'{PATIENT_DJANGO}, "MEMBERS": {{')
    page = page.replace('"geraft_django.db"}', '"geraft_django.db", "OPTIONS": {"timeout": 60}}')
    page = page.replace("exactly_once=True)", f"{PATIENT_SCRIPT})")
    for file, code in re.findall(r"```\w+\n# (\S+)\n(.*?)```", page, re.DOTALL):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_text(code)
    programs = tmp_path / "bin"
    programs.mkdir()
    if not shutil.which("nginx"):
        balancer = Path(__file__).with_name("programs") / "balancer.py"
        (programs / "nginx").write_text(f'#!/bin/sh\nexec {sys.executable} {balancer} "$@"\n')
        (programs / "nginx").chmod(0o755)

    commands = commands_of(page)
    assert len(commands) > 10
    path = f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    script = PREAMBLE
    for number, (command, _) in enumerate(commands):
        background = command.endswith("&")  # it is to be killed
        script += f"PATH={path if background else f'{tmp_path}/forked:{path}'}\nexec > {number}.out\n{command}\n"
        script += "echo $! >> pids\n" * background
    errors = tmp_path / "errors.log"
    try:
        with errors.open("w") as told, ForkedCommands(tmp_path / "forked"):
            subprocess.run(
                ["bash", "-c", script],
                cwd=tmp_path,
                env={**os.environ, **PATIENT, "PATH": path},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=told,
                timeout=540,
                check=False,
            )
    finally:
        for pids in (tmp_path / "pids", tmp_path / "nginx.pid"):
            for pid in pids.read_text().split() if pids.exists() else ():
                try:
                    os.killpg(int(pid), signal.SIGKILL)
                except ProcessLookupError:
                    pass
    logs = "\n".join(f"{log.name}: {log.read_text()[-1500:]}" for log in sorted(tmp_path.glob("*.log")))
    for number, (command, output) in enumerate(commands):
        printed = (tmp_path / f"{number}.out").read_text().rstrip()
        assert printed == output, f"$ {command}\n{printed}\n{logs}"
    if "status.txt" in page:
        assert "leader" in (tmp_path / "status.txt").read_text(), logs
        assert (tmp_path / "monday.geraft").exists(), logs
