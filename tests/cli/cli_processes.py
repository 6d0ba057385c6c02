"""Helpers to run `geraft` in processes of its own, as users do, or in this process."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from click.testing import CliRunner

from geraft.admin.local_cluster import LocalCluster
from geraft.cli import main
from geraft.testing import fork_server
from geraft.testing.cluster import NodeProcess
from geraft.testing.fork_server import ForkedProcess

ROOT = Path(__file__).resolve().parent.parent.parent

Command = Callable[..., "subprocess.CompletedProcess[str]"]


def geraft_command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "geraft", *arguments]


def environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT)}


Process = subprocess.Popen[str] | ForkedProcess


def start(arguments: list[str], stderr: int, directory: Path | None = None) -> Process:
    """Start `geraft` with these arguments, in a fork of a process that has loaded it where the system allows that."""
    if fork_server.POSSIBLE:
        return fork_server.start_forked(arguments, environment(), stderr, directory=str(directory or ""))
    return subprocess.Popen(
        geraft_command(*arguments),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
        env=environment(),
        cwd=directory,
    )


class ForkedCluster(LocalCluster):
    """A LocalCluster for tests that do not depend on how its nodes are started."""

    node_kind = NodeProcess


@contextmanager
def serving(*arguments: str, directory: Path | None = None) -> Iterator[Process]:
    """Run a `geraft serve` process, and kill it at the end of the block."""
    process = start(["serve", *arguments], 2, directory)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            assert pipe is not None
            pipe.close()


def ready_line(process: Process) -> str:
    """Return the line that the process prints when the node is ready."""
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, "the process ended; see the stderr of the test"
    return line


def run_here(*arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run the command in this process, which saves a second of startup per command."""
    done = CliRunner().invoke(main, arguments, input=stdin, prog_name="geraft")
    return subprocess.CompletedProcess(arguments, done.exit_code, done.stdout, done.stderr)


def assert_one_line(stderr: str) -> None:
    assert stderr.startswith("geraft"), stderr
    assert stderr.count("\n") == 1, stderr
