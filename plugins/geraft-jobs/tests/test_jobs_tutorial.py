"""The page docs/tutorial-jobs.md: its files and commands, in one shell, print what stands behind them."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

from geraft.testing.cluster import free_addresses

PAGE = Path(__file__).resolve().parents[3] / "docs" / "tutorial-jobs.md"


@pytest.mark.slow  # starts processes
def test_every_command_prints_what_stands_behind_it(tmp_path: Path) -> None:
    page = PAGE.read_text().replace("127.0.0.1:7001", free_addresses(1)[0])
    for file, code in re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.DOTALL):
        (tmp_path / file).write_text(code)
    install, *blocks = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    (export,) = re.findall("^export .*", install, re.MULTILINE)
    expected = re.findall(r"    # (.*)", "".join(blocks))
    assert len(expected) == 4
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment.pop("GERAFT_PLUGINS_OFF", None)  # the command `geraft worker` is a plugin's
    shell = subprocess.Popen(
        ["bash", "-c", "\n".join([export, *blocks])],
        cwd=tmp_path,
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        assert shell.stdout is not None
        printed = [shell.stdout.readline().rstrip() for _ in expected]
    finally:
        os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
    assert printed == expected, "\n".join(log.read_text()[-2000:] for log in tmp_path.glob("*.log"))
