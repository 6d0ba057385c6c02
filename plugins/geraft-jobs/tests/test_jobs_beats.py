"""Two beats of docs/sites/celery.md, as processes: one is killed, and the other one goes on."""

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

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

PAGE = Path(__file__).resolve().parents[3] / "docs/sites/celery.md"
COMMAND = "celery -A mysite beat -S geraft"
FOLDERS = """
app.conf.broker_transport_options = {"data_folder_in": "sent", "data_folder_out": "sent", "control_folder": "control"}
"""


def test_another_beat_goes_on_when_the_active_one_is_killed(tmp_path: Path) -> None:
    page = PAGE.read_text()
    (site,) = re.findall(r"```python\n(# mysite\.py\n.*?)```", page, re.DOTALL)
    assert f"```sh\n{COMMAND}\n" in page
    (address,) = free_addresses(1)
    site = site.replace("geraft:///srv/mysite/n1", "filesystem://")  # the test counts the files of sent messages
    site = site.replace("/srv/mysite/", "").replace("127.0.0.1:7001", address)
    (tmp_path / "mysite.py").write_text(site + FOLDERS)
    for folder in ("sent", "control"):
        (tmp_path / folder).mkdir()
    beats = [
        subprocess.Popen([sys.executable, "-m", *COMMAND.split(), "--pidfile="], cwd=tmp_path, text=True)
        for _ in range(2)
    ]
    try:
        wait_until("a node runs", lambda: any((tmp_path / "n1").glob("*")), 3600)
        store = geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address})
        with store.with_options(timeout_seconds=60.0) as store:
            election, runs = store.election("celery beat"), store.dict("celery beat runs")

            def active() -> int:
                leader = election.leader
                return int(leader.candidate.partition(":")[2]) if leader is not None else 0

            def sent() -> int:
                return len(os.listdir(tmp_path / "sent"))

            killed = wait_until("one is active", active, 60)
            wait_until("it has sent some", lambda: sent() >= 2, 60)
            os.kill(killed, signal.SIGKILL)
            wait_until("the other one is active", lambda: active() not in (0, killed), 60)
            before = sent()
            wait_until("it sends", lambda: sent() >= before + 2, 60)
            (other,) = [one for one in beats if one.pid != killed]
            other.terminate()
            assert other.wait(60) == 0
            # Each run was sent once. The killed beat may have stored one run that it did not send.
            assert runs["clean up"][1] - sent() in (0, 1)
    finally:
        for one in beats:
            one.kill()
            one.wait()
