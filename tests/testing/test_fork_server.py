"""Forked processes behave like started ones, with their own arguments, environment and exit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing import fork_server
from geraft.testing.cluster import wait_until
from geraft.testing.fork_server import ForkedProcess, start_forked

ROOT = Path(__file__).resolve().parents[2]
APP = """
import os, sys
reported = [hash("a"), os.environ.get("COLOR"), os.getcwd(), sys.argv[1], "HOME" in os.environ]
print(*reported, flush=True)
"""
"""The module of an app without a class, so the command exits with code 2."""

pytestmark = pytest.mark.skipif(not fork_server.POSSIBLE, reason="this system can't wait for the end of any process")


def start(directory: Path, *arguments: str, **environment: str) -> ForkedProcess:
    path = os.pathsep.join([str(ROOT), str(directory)])
    with (directory / "errors").open("a") as errors:
        return start_forked(arguments, {"PYTHONPATH": path, **environment}, errors.fileno())


def test_forked_process_has_its_arguments_and_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "telling.py").write_text(APP)
    monkeypatch.chdir(tmp_path)
    node = ("serve", "--id", "n1", "--storage", "memory", "--bootstrap", "n1=127.0.0.1:1", "--app", "telling:App")
    processes = [start(tmp_path, *node, COLOR=color) for color in ("red", "green", "blue")]
    said = [process.stdout.read().split() for process in processes]
    assert [process.wait(60) for process in processes] == [2, 2, 2]
    assert [words[1:] for words in said] == [
        [color, str(tmp_path), "serve", "False"] for color in ("red", "green", "blue")
    ]
    assert len({words[0] for words in said}) == fork_server.HASH_SEEDS, "hash seeds"
    assert (tmp_path / "errors").read_text().count("has no attribute 'App'") == 3


def test_forked_process_lacks_the_python_path_of_an_earlier_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fork_server, "_servers", {})
    for directory in [tmp_path / "first"] * fork_server.HASH_SEEDS + [tmp_path / "second"]:
        done = fork_server.run_script("import sys; print(sys.path)", python_path=[ROOT, directory])
    assert str(tmp_path / "second") in done.stdout and str(tmp_path / "first") not in done.stdout


@pytest.mark.extended
def test_forked_process_ends_by_signals_and_with_its_stdin(tmp_path: Path) -> None:
    node = ("serve", "--id", "n1", "--storage", "memory", "--listen", "127.0.0.1:0", "--bootstrap", "n1=127.0.0.1:1")
    killed, ended, left = (start(tmp_path, *node, "--until-stdin-closes") for _ in range(3))
    for process in (killed, ended, left):
        assert "n1 is ready" in process.stdout.readline(), (tmp_path / "errors").read_text()
        assert process.poll() is None
    with pytest.raises(subprocess.TimeoutExpired):
        killed.wait(0.01)
    killed.kill()
    ended.terminate()
    left.stdin.close()
    assert [process.wait(60) for process in (killed, ended, left)] == [-signal.SIGKILL, 0, 0]
    killed.kill()  # repeating is no error


@pytest.mark.extended
def test_killed_fork_server_is_replaced(tmp_path: Path) -> None:
    start(tmp_path, "--version").wait(60)
    for server in fork_server._servers.values():
        server._process.kill()
        server._process.wait(60)
    again = start(tmp_path, "--version")
    assert again.wait(60) == 0 and "geraft" in again.stdout.read()


@pytest.mark.extended
def test_fork_server_ends_with_its_user() -> None:
    program = f"""
import os
from geraft.testing import fork_server
server = fork_server.ForkServer({str(ROOT)!r})
print(server._process.pid, flush=True)
os._exit(0)
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    directory = Path("/proc", done.stdout.decode().strip())

    def ended() -> bool:
        try:
            return "Z (" in (directory / "status").read_text()
        except OSError:
            return True

    wait_until("it has ended", ended, 100.0)  # it may have to load many modules first
